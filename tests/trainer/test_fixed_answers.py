"""Fixed answers in real runs of tiny models, against transformers in float64.

Only the sampled tokens are made up. Shape suffixes: R response tokens, V vocabulary.
"""

import json
from contextlib import closing
from dataclasses import replace
from unittest.mock import Mock

import numpy as np
import pyarrow.parquet as pq
import pytest
import torch
from transformers import AutoTokenizer, Qwen3Config, Qwen3ForCausalLM

from megadistill.common.metrics import read_metrics
from megadistill.config import RunConfig, load, read_tree
from megadistill.inference.rollout.pool.fetcher import Fetcher
from megadistill.inference.rollout.store import read_rollouts
from megadistill.launch.rundir import RunDir
from megadistill.models.megatron import export
from megadistill.trainer import early_checks, setup
from megadistill.trainer.loop import train
from megadistill.trainer.planning.estimate import step_seconds
from megadistill.trainer.planning.host import batch_memory
from megadistill.trainer.planning.plan import make_job
from megadistill.trainer.pools import read_pools
from megadistill.trainer.preflight import machine_problems
from megadistill.trainer.timing import Clock
from tests.helpers.tiny import make_config, make_tokenizer
from tests.tiers import in_tiers
from tests.trainer.test_loop import numbers
from tests.trainer.test_methods import CONFIGS, HonestEngine

pytestmark = pytest.mark.megatron

WORDS = [f"w{number}" for number in range(40)]
CROSS_ENTROPY = {"loss": {"kind": "cross_entropy"}}
DOMAIN = {"pool": "domain", "fixed": CROSS_ENTROPY}
GENERAL = {"pool": "general", "teacher": "base"}


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    root = tmp_path_factory.mktemp("fixed")
    for seed, name in enumerate(("student", "base")):
        torch.manual_seed(seed)
        config = Qwen3Config(
            vocab_size=128,
            hidden_size=32,
            intermediate_size=48,
            num_attention_heads=2,
            num_key_value_heads=1,
            head_dim=16,
            num_hidden_layers=2,
            initializer_range=0.2,
            max_position_embeddings=256 if name == "student" else 96,
        )
        tokenizer = make_tokenizer([" ".join(WORDS)])
        config.eos_token_id = tokenizer.eos_token_id
        Qwen3ForCausalLM(config).save_pretrained(root / name)
        tokenizer.save_pretrained(root / name)
    rng = np.random.default_rng(0)
    for pool in ("domain", "general"):
        rows = [
            {
                "prompt": " ".join(rng.choice(WORDS, 4)),
                "answer": " ".join(rng.choice(WORDS, rng.integers(1, 9))),
            }
            for _ in range(30)
        ]
        write_rows(root / f"{pool}.jsonl", rows)
    return root


def write_rows(file, rows):
    file.write_text("".join(json.dumps(row) + "\n" for row in rows))


def config_of(files, folder, algorithm, **changes):
    branches = algorithm["branches"].values()
    samples = any(branch.get("fixed", {"share": 0}).get("share", 1) < 1 for branch in branches)
    pools = {
        name: {"sources": [{"kind": "file", "path": str(files / f"{name}.jsonl")}]}
        for name in ("domain", "general")
    }
    tree = {
        "name": "fixed",
        "runs_dir": str(folder),
        "steps": 1,
        "device": "cpu",
        "precision": "fp32",
        "student": {"path": str(files / "student")},
        "teachers": {"base": {"path": str(files / "base")}},
        "algorithm": {"kind": "mopd", **algorithm},
        "data": {"max_prompt_tokens": 32, "pools": pools},
        "batch": {"size": 8, "micro_batch_tokens": 64},
        "optimizer": {"lr": 1e-3, "clip_grad": 0},
        "rollout": {"max_tokens": 8} if samples else None,
        "checkpoint": {"export": False},
        "log": {"wandb": "off"},
    }
    return make_config(tree | changes)


@pytest.fixture
def start(files, monkeypatch):
    """Return a function that starts or resumes a run, with made-up samples if it needs any."""

    def start(config):
        engines = HonestEngine(files / "student")
        monkeypatch.setattr(setup.EnginePool, "connect", lambda *_: engines)
        monkeypatch.setattr(Fetcher, "connect", lambda *_: engines.fetcher)
        run = RunDir.of(config)
        run.create(config)
        run.begin_attempt()
        return setup.assemble(run)

    return start


class Dense:
    """Both models' distributions at the tokens of one logged response."""

    def __init__(self, row, student, teacher):
        ids = torch.tensor(row["prompt_ids"] + row["response_ids"])
        rows = slice(len(row["prompt_ids"]) - 1, -1)
        self.student_RV = student(ids[None]).logits[0, rows].log_softmax(-1)
        self.teacher_RV = teacher(ids[None]).logits[0, rows].log_softmax(-1).detach()
        targets = torch.tensor(row["response_ids"])[:, None]
        self.nll_R = -self.student_RV.gather(1, targets)[:, 0]
        self.teacher_nll_R = -self.teacher_RV.gather(1, targets)[:, 0]
        self.row = row


def kl(left_RV, right_RV):
    return (left_RV.exp() * (left_RV - right_RV)).sum(-1)


def nll(one):
    return one.nll_R


def forward_kl(one):
    return kl(one.teacher_RV, one.student_RV)


def jsd(one):
    mixture_RV = ((one.teacher_RV.exp() + one.student_RV.exp()) / 2).log()
    return (kl(one.teacher_RV, mixture_RV) + kl(one.student_RV, mixture_RV)) / 2


def anchored(one):
    """LLaMA-Factory's `asft_loss_func`, before its mean over tokens."""
    return (-one.nll_R).exp().detach() * one.nll_R + 0.1 * forward_kl(one)


def policy_gradient(one):
    return (one.nll_R - one.teacher_nll_R).detach() * one.nll_R


def top_k(size, side):
    def loss(one):
        ids = getattr(one, f"{side}_RV").topk(size).indices
        pair = (
            values.gather(1, ids).log_softmax(-1) for values in (one.student_RV, one.teacher_RV)
        )
        return kl(*pair)

    return loss


def mean(loss, group):
    return sum(loss(one).mean() for one in group) / len(group)


def token_mean(loss, group):
    return torch.cat([loss(one) for one in group]).mean()


def selected(group):
    kept = [one for one in group if one.row["selected"]]
    assert 0 < len(kept) < len(group)
    return kept


def with_fixed(share=1.0, **loss):
    return GENERAL | {"fixed": {"share": share, "loss": loss or None}}


def shipped(name):
    """Return the algorithm of a shipped file, with its branches on the pools of the same names."""
    algorithm = read_tree(CONFIGS / "sft" / f"{name}.yaml")["algorithm"]
    branches = {key: branch | {"pool": key} for key, branch in algorithm["branches"].items()}
    return algorithm | {"branches": branches}


CASES = {
    "replay": (
        {"branches": {"d": DOMAIN | {"scale": 3.0}, "g": {"pool": "general", "fixed": {}}}},
        lambda rows: 3 * mean(nll, rows["d", True]) + mean(nll, rows["g", True]),
    ),
    "replay with forward KL": (
        {"branches": {"d": DOMAIN, "g": with_fixed(kind="forward_kl")}},
        lambda rows: mean(nll, rows["d", True]) + mean(forward_kl, rows["g", True]),
    ),
    "anchored SFT": (
        shipped("anchored_sft"),
        lambda rows: token_mean(anchored, rows["domain", True]),
    ),
    "shipped replay": (
        shipped("replay"),
        lambda rows: mean(nll, rows["domain", True] + rows["general", True]),
    ),
    "references beside JSD": (
        {"branches": {"d": DOMAIN, "g": GENERAL}, "loss": {"kind": "jsd"}},
        lambda rows: mean(nll, rows["d", True]) + mean(jsd, rows["g", False]),
    ),
    "GKD": (
        {"branches": {"g": with_fixed(0.25)}, "loss": {"kind": "jsd", "importance": True}},
        lambda rows: mean(jsd, rows["g", True]) / 4 + mean(jsd, rows["g", False]) * 3 / 4,
    ),
    "no scoring pass": (
        {"branches": {"g": with_fixed(0.5, kind="cross_entropy")}},
        lambda rows: (mean(nll, rows["g", True]) + mean(policy_gradient, rows["g", False])) / 2,
    ),
    "selection": (
        {"branches": {"g": with_fixed(0.5, kind="forward_kl") | {"mass": 0.5}}},
        lambda rows: (
            mean(forward_kl, rows["g", True]) / 2
            + mean(policy_gradient, selected(rows["g", False])) / 2
        ),
    ),
    "two sizes of top K": (
        {
            "branches": {"g": with_fixed(0.5, kind="top_k", size=3, side="student")},
            "loss": {"kind": "top_k", "size": 7},
        },
        lambda rows: (
            mean(top_k(3, "student"), rows["g", True]) / 2
            + mean(top_k(7, "teacher"), rows["g", False]) / 2
        ),
    ),
    "shares of tokens": (
        {
            "branches": {"d": DOMAIN, "g": GENERAL},
            "normalise": "share",
            "schedule": {"kind": "mixed", "shares": {"d": 3, "g": 1}},
        },
        lambda rows: (
            token_mean(nll, rows["d", True]) * 3 / 4
            + token_mean(policy_gradient, rows["g", False]) / 4
        ),
    ),
}


@pytest.mark.parametrize("name", CASES)
def test_loss_gradient_and_logs_match_transformers(name, files, start, tmp_path):
    algorithm, reference = CASES[name]
    # With several responses per prompt, an answer must still have its prompt's whole weight.
    responses = 2 if name in ("GKD", "selection", "shares of tokens") else 1
    batch = {"size": 8, "responses": responses, "micro_batch_tokens": 64}
    config = config_of(files, tmp_path, algorithm, batch=batch)
    assert not machine_problems(config)
    parts, state = start(config)
    assert (parts.sampler is None) == (config.rollout is None)
    with closing(parts):
        train(parts, state)
        trainer = parts.trainer
        gradients = export.hf_tensors(
            trainer._student.whole_gradients(), trainer._spec, trainer.world
        )
        gradients = {key: value.double() for key, value in gradients}

    student, teacher = (
        Qwen3ForCausalLM.from_pretrained(files / model, dtype=torch.float64)
        for model in ("student", "base")
    )
    rows = {}
    for row in pq.read_table(parts.run.rollout_file(1)).to_pylist():
        one = Dense(row, student, teacher)
        rows.setdefault((row["branch"], row["policy_version"] == -1), []).append(one)
        assert row["student_logprobs"] == pytest.approx((-one.nll_R).tolist(), abs=1e-4)
    assert sum(len(group) / (1 if fixed else responses) for (_, fixed), group in rows.items()) == 8
    loss = reference(rows)
    loss.backward()
    metrics = read_metrics(parts.run.metrics_file)[1]
    assert metrics["loss"] == pytest.approx(loss.item(), rel=1e-4)
    for key, parameter in student.named_parameters():
        assert (gradients[key] - parameter.grad).norm() < 1e-4 * parameter.grad.norm(), key

    tokenizer = AutoTokenizer.from_pretrained(files / "student")
    for (branch, is_fixed), group in rows.items():
        if not is_fixed:
            assert metrics[f"{branch}/log_ratio_absolute"] < 1e-4
            continue
        assert metrics[f"{branch}/fixed/nll"] == pytest.approx(token_mean(nll, group).item(), 1e-4)
        if branch in config.algorithm.fixed_teachers:
            expected = token_mean(lambda one: one.teacher_nll_R, group).item()
            assert metrics[f"{branch}/fixed/teacher_nll"] == pytest.approx(expected, 1e-4)
        for one in group:
            chat = [*one.row["messages"], {"role": "assistant", "content": one.row["answer"]}]
            ids = tokenizer.apply_chat_template(chat, return_dict=False)
            assert one.row["prompt_ids"] + one.row["response_ids"] == ids
            assert one.row["selected"]
            assert np.isnan(one.row["rollout_logprobs"]).all()
    assert all(np.isfinite(value) for key, value in metrics.items() if key != "branch")
    assert ("time/teacher/base" in metrics) == (not name.endswith("replay"))


def test_cross_entropy_on_one_pool_is_sft(files, start, tmp_path):
    config = config_of(files, tmp_path / "mopd", {"branches": {"d": DOMAIN}}, steps=3)
    tree = config.model_dump(mode="json") | {"runs_dir": str(tmp_path / "sft")}
    losses = []
    for one in (config, make_config(tree | {"algorithm": {"kind": "sft", "pool": "domain"}})):
        parts, state = start(one)
        with closing(parts):
            train(parts, state)
        losses.append([row["loss"] for row in read_metrics(parts.run.metrics_file)[1:]])
    assert losses[0] == pytest.approx(losses[1], rel=1e-5)


ALTERNATING = {
    "branches": {"d": DOMAIN, "g": with_fixed(0.3)},
    "schedule": {"kind": "cycle", "order": ["d", "g"]},
    "loss": {"kind": "jsd"},
}
RESUMED = {
    "no engines": (CASES["replay with forward KL"][0], {}),
    "measured rate": (CASES["replay with forward KL"][0], {"optimizer": {"lr": "auto"}}),
    "probed": (ALTERNATING, {"evaluate": {"gradients": {"every": 2, "prompts": 4}}}),
    "stale": (ALTERNATING, {"rollout": {"max_tokens": 8, "max_staleness": 2}}),
    "carried": (ALTERNATING, {"rollout": {"max_tokens": 8, "tail": "carry"}}),
    "continuous": (
        ALTERNATING,
        {"rollout": {"max_tokens": 8, "tail": "carry", "max_staleness": 1}},
    ),
}


@pytest.mark.parametrize("name", in_tiers(RESUMED, extended=["stale", "carried"]))
def test_a_resumed_run_repeats_an_uninterrupted_one(name, files, start, tmp_path):
    algorithm, changes = RESUMED[name]
    # The made-up engine keeps reporting the initial student's log-probs.
    changes = changes | {"steps": 4, "checks": {"max_mean_log_ratio": 9, "max_masked_fraction": 1}}
    runs = []
    for folder, stops in (("whole", [False]), ("resumed", [True, True, False])):
        for stop in stops:
            parts, state = start(config_of(files, tmp_path / folder, algorithm, **changes))
            if stop:
                parts.run.request_stop("asked")
            with closing(parts):
                train(parts, state)
        assert state.step == len(stops) - 1
        runs.append(parts.run)
    whole, resumed = ([numbers(row) for row in read_metrics(run.metrics_file)] for run in runs)
    for row in whole + resumed:
        for key in [key for key in row if key.startswith(("memory/", "train/"))]:
            del row[key]
    assert len(whole) == 5
    assert whole == resumed
    assert any(rollout.is_fixed for rollout in read_rollouts(runs[1].rollout_file(4)))
    assert whole[-1]["learning_rate"] == whole[0].get("measured_lr", 1e-3)
    assert ("measured_lr" in whole[0]) == (name == "measured rate")
    assert ("probe/d_g_cosine" in whole[2]) == (name == "probed")


def test_the_engines_are_checked_at_the_first_step_that_samples(files, start, tmp_path):
    """The made-up engine ignores weight syncs, so it is wrong after a step on fixed answers."""
    parts, state = start(config_of(files, tmp_path, ALTERNATING, steps=2, optimizer={"lr": 0.05}))
    with closing(parts), pytest.raises(RuntimeError, match=r"'g'.*checks\.max_"):
        train(parts, state)
    assert read_metrics(parts.run.metrics_file)[-1]["step"] == 1


@pytest.mark.parametrize(
    ("limits", "max_staleness", "versions", "synced"),
    [
        ({"steps": 4}, 0, [-1, -1, 2, 3], [2, 3, 4]),
        ({"steps": 99, "minutes": 6.5}, 1, [-1, -1, -1, -1, 3, 4], [3, 4, 5, 6]),
    ],
)
def test_a_run_turns_on_policy_after_its_warmup(
    limits, max_staleness, versions, synced, files, start, tmp_path, monkeypatch
):
    """Each step takes a minute, and the run is interrupted just before it first trains on-policy."""
    branch = GENERAL | {"fixed": {"warmup": 0.3, "share": 0}}
    config = config_of(
        files,
        tmp_path,
        {"branches": {"g": branch}, "loss": {"kind": "forward_kl"}},
        batch={"size": 2},
        rollout={"max_tokens": 8, "max_staleness": max_staleness},
        checks={"max_mean_log_ratio": 9, "max_masked_fraction": 1},
        **limits,
    )
    run = RunDir.of(config)
    trial = Mock(wraps=early_checks._try_sampling)
    monkeypatch.setattr(early_checks, "_try_sampling", trial)

    def attempt():
        parts, state = start(config)

        def now():
            return 60 * parts.algorithm.steps_taken

        observe = parts.algorithm.observe

        def observe_and_stop(result):
            if parts.algorithm.steps_taken + 1 == versions.count(-1):
                run.request_stop("asked")
            return observe(result)

        parts.algorithm.observe = observe_and_stop
        with closing(parts):
            train(replace(parts, clock=Clock(now=now)), state)
        return state.step

    assert [attempt(), attempt()] == [0, versions.count(-1)]
    assert trial.call_count == 1  # The resumed run is past its warmup.
    found = [{one.policy_version for one in read_rollouts(file)} for file in run.rollout_files()]
    assert found == [{version} for version in versions]
    assert [row["step"] for row in read_metrics(run.metrics_file) if "publish/gb" in row] == synced


@pytest.mark.parametrize("folder", ["long_answers/", "camopd/medical_"])
@pytest.mark.parametrize("method", ["anchored", "replayed"])
def test_a_shipped_run_generates_each_answer_once(method, folder, files, start, tmp_path):
    """The second run is stopped after its first step, and extended after its second."""
    algorithm = load(RunConfig, CONFIGS / f"{folder}{method}.yaml").algorithm.model_dump()
    for name, branch in algorithm["branches"].items():
        branch["pool"] = name
        if branch["teacher"]:
            branch["teacher"] = "base"
            branch["fixed"]["generate"]["max_tokens"] = None
    rows = [{"prompt": " ".join(WORDS[n : n + 4])} for n in range(36)]
    write_rows(tmp_path / "prompts.jsonl", rows)
    sources = {"general": tmp_path / "prompts.jsonl", "domain": files / "domain.jsonl"}
    pools = {name: {"sources": [{"kind": "file", "path": str(f)}]} for name, f in sources.items()}
    changes = {"rollout": {"max_tokens": 8}, "data": {"max_prompt_tokens": 32, "pools": pools}}

    def attempt(name, steps, *, stop=False):
        config = config_of(files, tmp_path / name, algorithm, steps=steps, **changes)
        parts, state = start(config)
        if stop:
            parts.run.request_stop("asked")
        with closing(parts):
            train(parts, state)
        asked = [id_ for ids, _, _ in parts.sampler._engines.asked for id_ in ids]
        return asked, [row["loss"] for row in read_metrics(parts.run.metrics_file)[1:]]

    asked, losses = attempt("whole", 7)
    first, _ = attempt("resumed", 2, stop=True)
    second, _ = attempt("resumed", 2)
    third, resumed_losses = attempt("resumed", 7)
    assert first
    assert not second
    assert third
    assert sorted(first + third) == sorted(asked)
    assert resumed_losses == losses
    assert len(losses) == 7


@pytest.mark.parametrize("change", ["teacher", "seed", "optimizer"])
def test_a_run_that_has_not_trained_keeps_only_answers_that_still_apply(
    change, files, start, tmp_path
):
    generating = GENERAL | {"fixed": {"generate": {}, "loss": {"kind": "forward_kl"}}}
    corrections = {
        "teacher": {"teachers": {"base": {"path": str(files / "student")}}},
        "seed": {"seed": 5},
        "optimizer": {"optimizer": {"lr": 1e-4}},
    }
    counts = []
    for changes in ({}, corrections[change]):
        changes = {"steps": 4, "rollout": {"max_tokens": 8}} | changes
        parts, _ = start(config_of(files, tmp_path, {"branches": {"g": generating}}, **changes))
        with closing(parts):
            counts.append(sum(len(ids) for ids, _, _ in parts.sampler._engines.asked))
    assert counts[0] > 0
    assert counts[1] == (0 if change == "optimizer" else counts[0])
    assert (parts.run.path / "answers").stat().st_mode & 0o777 == 0o700


def test_the_plan_counts_generated_answers(files, tmp_path):
    generating = GENERAL | {"fixed": {"generate": {}, "loss": {"kind": "forward_kl"}}}
    jobs = [
        make_job(
            config_of(
                files, tmp_path, {"branches": {"g": generating}}, rollout={"max_tokens": limit}
            )
        )
        for limit in (8, 32)
    ]
    # Each job times this CPU again, and on so small a model the rates differ severalfold.
    short, long = (step_seconds(replace(job, hardware=jobs[0].hardware)) for job in jobs)
    assert all(0 < short[phase] < long[phase] for phase in ("rollout", "score", "train"))
    assert short["publish"] == 0


def pools_of(files, folder, rows, branches):
    write_rows(folder / "domain.jsonl", rows)
    write_rows(folder / "general.jsonl", rows)
    for model in ("student", "base"):
        (folder / model).symlink_to(files / model)
    config = config_of(folder, folder, {"branches": branches})
    data = config.data.model_copy(update={"heldout_fraction": 0, "max_dropped_fraction": 0.5})
    config = config.model_copy(update={"data": data})
    return read_pools(config, AutoTokenizer.from_pretrained(files / "student"))


def test_a_row_without_an_answer_is_an_error(files, tmp_path):
    rows = [{"id": "full", "prompt": "w1", "answer": "w2"}, {"id": "bare", "prompt": "w3"}]
    with pytest.raises(ValueError, match=r"data\.pools\.domain: record '.*bare' has no answer"):
        pools_of(files, tmp_path, rows, {"d": DOMAIN, "g": GENERAL})


def test_answers_must_fit_the_teacher_only_in_pools_that_train_on_them(files, tmp_path):
    rows = [{"prompt": "w1", "answer": "w2"}, {"prompt": "w3", "answer": "w4 " * 120}]
    branches = {"d": with_fixed(kind="jsd") | {"pool": "domain"}, "g": GENERAL}
    pools = pools_of(files, tmp_path, rows, branches)
    assert {name: pool.num_dropped for name, pool in pools.items()} == {"domain": 1, "general": 0}


def test_the_plan_counts_only_the_passes_that_run(files, tmp_path):
    names = ("replay", "replay with forward KL", "references beside JSD")
    gpus = {"device": "cuda", "cluster": {"gpus_per_node": 2}}
    jobs = [make_job(config_of(files, tmp_path, CASES[name][0], **gpus)) for name in names]
    replay, with_kl, mixed = map(step_seconds, jobs)
    assert replay["score"] == replay["rollout"] == replay["publish"] == with_kl["rollout"] == 0
    assert with_kl["train"] == replay["train"] > with_kl["score"] > 0
    assert all(mixed.values())
    assert [batch_memory(job)["teacher states"] > 0 for job in jobs] == [False, True, True]


@pytest.mark.parametrize("is_cached", [True, False])
def test_the_kl_on_a_validation_file_matches_transformers(
    is_cached, files, start, tmp_path, monkeypatch
):
    """The cached case trains an adapter, and the other all weights."""
    rows = [
        {"prompt": f"w{n} w7", "teacher": f"w9 w8 w{n}", "answer": " ".join(WORDS[: n + 1])}
        for n in range(7)
    ]
    write_rows(tmp_path / "validation.jsonl", rows)
    pools = {
        name: {"sources": [{"kind": "file", "path": str(folder / f"{name}.jsonl")}]}
        for name, folder in (("domain", files), ("validation", tmp_path))
    }
    pools["validation"]["heldout"] = True
    plain = {"pool": "validation", "prompts": None}
    taught = plain | {"teacher": "base", "teacher_context": {"kind": "column", "name": "teacher"}}
    lora = {"rank": 2, "alpha": 4, "dropout": 0.5, "export": "merged"} if is_cached else None
    config = config_of(
        files,
        tmp_path,
        {"branches": {"domain": DOMAIN}},
        steps=2,
        student={"path": str(files / "student"), "lora": lora},
        data={"pools": pools},
        batch={"size": 4, "micro_batch_tokens": 64, "share_prefixes": True},
        evaluate={
            "every": 1,
            "answers": {"taught": taught, "plain": plain},
            "best": {"metrics": {"taught/forward_kl": 1, "plain/nll": 0.5}},
        },
        checkpoint={},
    )
    if not is_cached:
        monkeypatch.setattr(setup, "MAX_CACHED_TOKENS", 1)
    parts, state = start(config)
    passes = []
    parts.trainer._scorable("base").model.decoder.register_forward_hook(lambda *_: passes.append(1))
    with closing(parts):
        train(parts, state)
    assert bool(passes) != is_cached

    tokenizer = AutoTokenizer.from_pretrained(files / "student")

    def logprobs(model, question, answer):
        turns = [{"role": "user", "content": question}]
        prompt = tokenizer.apply_chat_template(turns, add_generation_prompt=True)["input_ids"]
        ids = torch.tensor([*prompt, *tokenizer.encode(answer, add_special_tokens=False)])
        return model(ids[None]).logits[0, len(prompt) - 1 :].log_softmax(-1)

    student, teacher = (
        Qwen3ForCausalLM.from_pretrained(path, dtype=torch.float64)
        for path in (parts.run.export, files / "base")
    )
    expected = []
    for row in rows:
        teacher_RV = logprobs(teacher, row["teacher"], row["answer"])
        gap_RV = teacher_RV - logprobs(student, row["prompt"], row["answer"])
        expected.append((teacher_RV.exp() * gap_RV).sum(-1).mean().item())
    best = parts.run.read_result().kept[0]
    by_row = json.loads(parts.run.heldout_file(best.step).read_text())
    assert by_row["taught/forward_kl"] == pytest.approx(expected, rel=1e-5)
    assert best.loss == pytest.approx(np.mean(expected) + np.mean(by_row["plain/nll"]) / 2, 1e-5)
