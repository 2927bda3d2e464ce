"""The settings of fixed answers: what is rejected, and what stays as it was without them."""

import json

import pytest

from megadistill.algorithms.fixed import num_fixed
from megadistill.config import ConfigError
from megadistill.config.distillation import BranchConfig
from megadistill.launch.workflow.run_stage import computed
from tests.helpers.tiny import camopd_tree, make_config

ROLLOUT = {"rollout": {"max_tokens": 16}}
SERVED = {"teachers": {"general": {"path": "cache:general", "serve": {}}}}
OFFLOADED = {"path": "student", "lora": {"rank": 4, "alpha": 8}, "offload": True}
REWARDS = {"right": {"kind": "custom", "import_path": "rewards:right"}}


def config_of(branch, algorithm=None, **changes):
    settings = {"kind": "mopd", "branches": {"b": {"pool": "medical", **branch}}}
    return make_config(
        camopd_tree(algorithm=settings | (algorithm or {}), **{"rollout": None} | changes)
    )


def taught(share=1, **loss):
    return {"teacher": "general", "fixed": {"share": share, "loss": loss or None}}


def generating(**generate):
    return {"teacher": "general", "fixed": {"generate": generate, "loss": {"kind": "forward_kl"}}}


@pytest.mark.parametrize(
    ("branch", "algorithm", "changes", "message"),
    [
        (generating(), {}, {}, r"rollout: .*missing.*b\.fixed\.generate"),
        (generating(max_tokens=17), {}, ROLLOUT, r"generate\.max_tokens: found 17.* 16"),
        ({"fixed": {"generate": {}}}, {}, ROLLOUT, r"b\.fixed\.generate: needs a `teacher`"),
        (
            generating() | {"teacher_context": {"kind": "last_turn"}},
            {},
            ROLLOUT,
            r"b\.fixed\.generate: teacher 'general'",
        ),
        (taught(), {}, {}, r"branches\.b\.fixed\.loss: .*sampled"),
        (
            taught(0.5),
            {"loss": {"kind": "entropy_aware"}},
            ROLLOUT,
            r"fixed\.loss: .*entropy_aware",
        ),
        (taught(kind="sampled"), {}, {}, r"fixed\.loss\.kind: found sampled.*cross_entropy"),
        (taught(kind="jsd", importance=True), {}, {}, r"fixed\.loss\.importance: found true"),
        (taught(kind="cross_entropy"), {}, {}, r"b\.teacher: found 'general'"),
        ({"fixed": {"loss": {"kind": "jsd"}}}, {}, {}, r"b\.teacher: missing.*jsd"),
        (
            {"fixed": {"loss": {"kind": "cross_entropy", "kl": 0.1}}},
            {},
            {},
            r"b\.teacher: .*kl 0.1",
        ),
        ({"fixed": {"share": 0.5}}, {}, ROLLOUT, r"b\.teacher: missing"),
        ({"fixed": {"share": 0}}, {}, {}, r"fixed\.share"),
        ({"fixed": {"warmup": 0.5}}, {}, {}, r"fixed\.warmup.*0\.5"),
        (taught(kind="jsd") | {"mass": 0.8}, {}, {}, r"b\.mass: found 0.8"),
        ({"fixed": {}, "rewards": REWARDS}, {}, {}, r"b\.rewards: found right"),
        ({"fixed": {}}, {"tokens": {"kind": "prefix"}}, {}, r"algorithm\.tokens: "),
        ({"fixed": {}}, {"importance": {"kind": "truncate"}}, {}, r"algorithm\.importance: "),
        ({"fixed": {}}, {"advantage": {"future": True}}, {}, r"algorithm\.advantage: "),
        ({"fixed": {}}, {"loss": {"kind": "jsd"}}, {}, r"algorithm\.loss: "),
        ({"fixed": {}}, {"schedule": {"kind": "gap"}}, {}, r"schedule: found gap.*'b'"),
        ({"fixed": {}}, {}, ROLLOUT, r"rollout: .*remove"),
        ({"fixed": {}}, {}, {"batch": {"responses": 2}}, r"batch\.responses: found 2"),
        (taught(0.5, kind="jsd"), {}, {}, r"rollout: .*missing"),
        (taught(0.5, kind="jsd"), {}, ROLLOUT | SERVED, r"fixed\.loss\.kind: found jsd.*served"),
        (taught(kind="top_k"), {}, SERVED, r"teachers\.general: .*served"),
        ({"teacher": "general"}, {"max_tokens": 99}, ROLLOUT, r"max_tokens: found 99"),
        ({"teacher": "general"}, {}, ROLLOUT | {"student": OFFLOADED}, r"offload: .*rollout"),
    ],
)
def test_a_setting_that_cannot_work_is_rejected(branch, algorithm, changes, message):
    with pytest.raises(ConfigError, match=message):
        config_of(branch, algorithm, **changes)


def test_camopd_takes_a_share_below_one():
    tree = camopd_tree()
    tree["algorithm"]["domain"]["fixed"] = {"share": 0.25, "loss": {"kind": "cross_entropy"}}
    algorithm = make_config(tree).algorithm
    assert algorithm.all_branches()["domain"].fixed_share == 0.25
    assert (algorithm.answered_pools, algorithm.fixed_teachers) == ({"medical"}, {})
    tree["algorithm"]["domain"]["fixed"]["share"] = 1
    with pytest.raises(ConfigError, match=r"domain\.fixed\.share: found 1"):
        make_config(tree)


@pytest.mark.parametrize("branch", [{"fixed": {}}, taught(kind="cross_entropy", kl=0.1)])
def test_a_stored_config_reads_back(branch):
    config = config_of(branch)
    assert make_config(config.model_dump(mode="json")) == config
    assert "fixed" in computed(config)["algorithm"]["branches"]["b"]


def test_a_run_without_fixed_answers_serializes_none_of_their_settings():
    for config in (make_config(), config_of({"teacher": "general"}, **ROLLOUT)):
        for tree in (config.model_dump(mode="json"), computed(config)):
            text = json.dumps(tree["algorithm"])
            assert "fixed" not in text
            assert "max_tokens" not in text


@pytest.mark.parametrize(("count", "share"), [(30, 0.1), (1, 0.5), (5, 0.3), (7, 1)])
def test_the_share_holds_on_average_even_at_every_fourth_step(count, share):
    branch = BranchConfig(pool="p", **taught(share, kind="jsd"))
    counts = [num_fixed(branch, "b", count, seed=0, step=step) for step in range(0, 4000, 4)]
    assert max(counts) - min(counts) <= 1
    assert sum(counts) / len(counts) == pytest.approx(count * share, abs=0.05)
