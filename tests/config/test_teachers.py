"""The settings of served teachers and of teachers with their own tokenizer."""

import pytest

from megadistill.config import ConfigError
from megadistill.launch.layout import describe, layout
from megadistill.launch.rundir import RunDir
from megadistill.trainer.planning.estimate import served_s, step_seconds
from megadistill.trainer.planning.plan import make_job, show_plan
from megadistill.trainer.preflight import model_problems
from tests.helpers.tiny import camopd_tree, make_config, write_model, write_model_config

SERVED = {"serve": {}}
OUTSIDE = {"endpoint": {"base_url": "http://node7:8000/v1", "model": "big"}}
OWN = {"tokenizer": "own"}
HELDOUT = {"evaluate": {"heldout": {"kl": {"pool": "general", "teacher": "general"}}}}


def tree_with(teacher, algorithm=None, **changes):
    tree = camopd_tree(**changes)
    tree["teachers"]["general"] |= teacher
    tree["algorithm"] |= algorithm or {}
    return tree


@pytest.mark.parametrize("teacher", [SERVED, OUTSIDE, OWN])
@pytest.mark.parametrize(
    ("algorithm", "changes", "key"),
    [
        ({"loss": {"kind": "jsd"}}, {}, "loss.kind"),
        ({"advantage": {"baseline": True}}, {}, "advantage.baseline"),
        ({"tokens": {"kind": "accepted", "rule": "sampled"}}, {}, "tokens.rule"),
        ({}, HELDOUT, "heldout.kl.teacher"),
    ],
)
def test_full_distributions_need_a_plain_teacher(teacher, algorithm, changes, key):
    make_config(tree_with({}, algorithm, **changes))
    with pytest.raises(ConfigError, match=f"{key}: .*'general'"):
        make_config(tree_with(teacher, algorithm, **changes))


@pytest.mark.parametrize("teacher", [SERVED, OUTSIDE])
@pytest.mark.parametrize(
    ("algorithm", "key"),
    [
        ({"loss": {"kind": "top_k", "temperature": 2}}, "loss.temperature"),
        ({"loss": {"kind": "top_k", "side": "student"}}, "loss.side"),
        ({"loss": {"kind": "entropy_aware"}}, "loss.kind"),
        ({"tokens": {"kind": "teacher_entropy"}}, "tokens.kind"),
    ],
)
def test_a_served_teacher_has_only_its_untempered_top_k(teacher, algorithm, key):
    make_config(tree_with(OWN, algorithm))
    make_config(tree_with(teacher, {"loss": {"kind": "top_k"}}))
    with pytest.raises(ConfigError, match=f"{key}: .*served"):
        make_config(tree_with(teacher, algorithm))


@pytest.mark.parametrize(
    ("teacher", "key"),
    [
        (SERVED | OUTSIDE, "general.endpoint"),
        (SERVED | {"precision": "fp8_current"}, "general.precision"),
        (SERVED | {"path": "cache:domain"}, "algorithm.general.mass"),
        (OWN | {"chat_template": "student"}, "general.chat_template"),
        ({"serve": {"vllm_options": {"speculative_config": {}}}}, "speculative_config"),
        ({"endpoint": {"base_url": "node7:8000", "model": "big"}}, "base_url"),
        ({"endpoint": {"base_url": "http://node7:80a0/v1", "model": "big"}}, "base_url"),
    ],
)
def test_conflicting_teacher_settings_are_rejected(teacher, key):
    with pytest.raises(ConfigError, match=key):
        make_config(tree_with(teacher))


def test_rafts_temperature_is_rejected_for_a_served_teacher():
    tree = tree_with(SERVED) | {
        "algorithm": {"kind": "raft", "pool": "medical", "teacher": "general"}
    }
    with pytest.raises(ConfigError, match=r"algorithm\.temperature: found 1\.5"):
        make_config(tree)


@pytest.mark.parametrize(
    ("nodes", "rollout", "expected"),
    [
        (
            1,
            {"engines": 2},
            ["trainer 0-1 on GPU 0-1, engine 0 on GPU 2, engine 1 on GPU 3, teacher 0 on GPU 4-7"],
        ),
        (
            1,
            {"engines": 2, "tp": 2, "placement": "colocated"},
            [
                "trainer 0-3 on GPU 0-3, engine 0 on GPU 0-1, engine 1 on GPU 2-3, teacher 0 on GPU 4-7"
            ],
        ),
        (
            3,
            {"engines": 3, "tp": 4},
            [
                "trainer 0-7 on GPU 0-7",
                "engine 0 on GPU 0-3, engine 1 on GPU 4-7",
                "engine 2 on GPU 0-3, teacher 0 on GPU 4-7",
            ],
        ),
    ],
)
def test_a_served_teacher_gets_gpus_of_its_own(nodes, rollout, expected):
    cluster = {"nodes": nodes, "gpus_per_node": 8, "rollout_nodes": nodes - 1}
    tree = tree_with({"serve": {"tp": 4}}, rollout=rollout, cluster=cluster, device="cuda")
    plan = layout(make_config(tree), nodes, 8)
    assert [node.describe() for node in plan.nodes] == expected
    assert "1 teacher server(s)" in describe(plan)


@pytest.mark.parametrize(
    ("serve", "message"),
    [({"tp": 16}, r"general\.serve: .*tp 16"), ({"tp": 4, "replicas": 2}, "teachers take 8")],
)
def test_a_layout_without_room_for_the_teachers_says_so(serve, message):
    with pytest.raises(ValueError, match=message):
        layout(make_config(tree_with({"serve": serve})), 1, 8)


def test_on_cpus_the_teachers_avoid_the_trainers_node():
    plan = layout(make_config(tree_with({"serve": {"replicas": 2}})), 2, 0)
    assert [[role.name for role in node.roles] for node in plan.nodes] == [
        ["trainer-0"],
        ["engine-0", "teacher-0", "teacher-1"],
    ]


def on_disk(tmp_path, teacher, **settings):
    student = str(write_model(tmp_path / "student"))
    write_model(tmp_path / "big")
    write_model_config(tmp_path / "big", **settings)
    teachers = {"general": {"path": str(tmp_path / "big"), **teacher}, "domain": {"path": student}}
    return camopd_tree(student={"path": student}, teachers=teachers, runs_dir=str(tmp_path))


def test_a_served_teacher_may_be_of_a_family_that_the_trainer_lacks(tmp_path):
    assert model_problems(make_config(on_disk(tmp_path, {}, model_type="gpt_neox")))
    assert not model_problems(make_config(on_disk(tmp_path, SERVED, model_type="gpt_neox")))


@pytest.mark.parametrize(
    ("serve", "settings", "message"),
    [
        ({}, {"max_position_embeddings": 80}, "at least 81"),
        ({"max_model_len": 80}, {}, "serve.max_model_len"),
        ({"max_model_len": 999}, {}, "serve.max_model_len: found 999"),
        ({"vllm_options": {"quantisation": "fp8"}}, {}, "serve.vllm_options.quantisation"),
        ({"tp": 3}, {}, "general.serve.tp: found 3"),
    ],
)
def test_a_server_that_could_not_score_the_run_is_reported(tmp_path, serve, settings, message):
    (problem,) = model_problems(make_config(on_disk(tmp_path, {"serve": serve}, **settings)))
    assert message in problem


def test_the_plan_moves_a_served_teachers_cost_to_its_servers(tmp_path, capsys):
    def job(**serve):
        tree = on_disk(tmp_path, {"serve": serve}, hidden_size=8192, num_hidden_layers=400)
        tree["data"]["max_prompt_tokens"] = 128
        return make_job(make_config(tree | {"device": "cuda", "cluster": {"gpus_per_node": 8}}))

    assert list(job().teachers) == ["domain"]
    assert step_seconds(job())["score"] == served_s(job(), "general")
    assert served_s(job(replicas=2), "general") == pytest.approx(served_s(job(), "general") / 2)
    show_plan(job())
    output = capsys.readouterr().out
    assert "Teacher general is served by 1 server(s)" in output
    assert "Raise teachers.general.serve.tp" in output


def test_a_started_run_may_move_its_endpoint_but_not_change_its_model(tmp_path):
    def config(**changes):
        teacher = {"endpoint": OUTSIDE["endpoint"] | changes}
        return make_config(tree_with(teacher, runs_dir=str(tmp_path)))

    run = RunDir.of(config())
    run.create(config())
    run.metrics_file.write_text('{"step": 1}\n')
    run.create(config(base_url="http://node9:8000/v1"))
    with pytest.raises(ValueError, match=r"endpoint\.model"):
        run.create(config(model="bigger"))
