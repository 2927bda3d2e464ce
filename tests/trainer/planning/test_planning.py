"""Estimates match independent counts, suggested layouts fit, and generated configs are valid."""

import json
import re
import shlex
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
import yaml
from safetensors.numpy import load_file, save_file
from torch.utils.flop_counter import FlopCounterMode
from transformers import AutoConfig, LlamaForCausalLM

from megadistill.commands.cli.check import problem_of
from megadistill.config import RunConfig, dump, parse
from megadistill.config.inference import EngineConfig
from megadistill.data.sources import read_pool
from megadistill.inference.backend import vllm_arguments
from megadistill.launch.layout import layout
from megadistill.models.architectures.families import parse_spec
from megadistill.models.architectures.model_spec import DeltaNetSpec, ModelSpec
from megadistill.trainer.planning import served, suggest, utilisation
from megadistill.trainer.planning.estimate import (
    GIB,
    PlannedJob,
    cache_bytes,
    cache_tokens,
    forward_flops,
    step_seconds,
    teacher_copies,
    trainer_memory,
)
from megadistill.trainer.planning.hardware import GPUS, product_rate
from megadistill.trainer.planning.host import engine_memory, host_memory
from megadistill.trainer.planning.lengths import Lengths
from megadistill.trainer.planning.plan import _phases, show_plan
from megadistill.trainer.planning.suggest import differences, problems, process_counts, quickest
from megadistill.trainer.planning.utilisation import Utilisation
from megadistill.types import Sample, TokenSpan
from tests.commands.test_cli import run_cli
from tests.helpers.tiny import CHAT_TEMPLATE, Tree, camopd_tree, write_model, write_model_config

pytestmark = pytest.mark.integration

LLAMA_8B: Tree = {
    "model_type": "llama",
    "num_hidden_layers": 32,
    "hidden_size": 4096,
    "num_attention_heads": 32,
    "num_key_value_heads": 8,
    "intermediate_size": 14336,
    "vocab_size": 128256,
    "max_position_embeddings": 131072,
}


def job(nodes: int, gpus: int, **changes: Tree) -> PlannedJob:
    """CaMOPD of an 8B model, as the paper's, on H100s."""
    placed: Tree = {"placement": "dedicated", "engines": nodes * gpus // 2, "max_tokens": 8192}
    if nodes == 1:
        placed |= {"placement": "split", "engines": max(1, gpus // 2)}
    cluster = {"nodes": nodes, "gpus_per_node": gpus, "rollout_nodes": nodes // 2}
    tree = camopd_tree(device="auto", batch={"size": 512}, rollout=placed, cluster=cluster)
    config = parse(RunConfig, tree | changes)
    spec = parse_spec(LLAMA_8B)
    return PlannedJob(
        config=config,
        student=spec,
        teachers={"general": spec, "domain": spec},
        lengths=Lengths(prompt=256, response=2048, longest=8192),
        hardware=GPUS["h100"],
        layout=layout(config, nodes, gpus),
    )


def test_only_colocated_engines_make_an_alternating_run_wait_for_its_teacher():
    dedicated = job(2, 8)
    rollout = {"placement": "colocated", "engines": 8, "max_tokens": 8192}
    colocated = job(1, 8, rollout=rollout)
    assert (teacher_copies(dedicated), teacher_copies(colocated)) == (0, 1)


def test_forward_flops_match_the_torch_flop_counter() -> None:
    shape = LLAMA_8B | {"num_hidden_layers": 3, "hidden_size": 256, "vocab_size": 1000}
    shape |= {"num_attention_heads": 8, "num_key_value_heads": 2, "intermediate_size": 512}
    spec: ModelSpec = parse_spec(shape)
    config = AutoConfig.for_model(**shape, attn_implementation="eager")
    model = LlamaForCausalLM(config)  # type: ignore[no-untyped-call]
    counter = FlopCounterMode(display=False)
    with counter, torch.no_grad():
        model(torch.zeros(1, 64, dtype=torch.int64))
    # It multiplies the whole square of which a causal model needs one half.
    unneeded = 2 * 3 * 256 * 64**2
    assert forward_flops(spec, 64, 64) == pytest.approx(counter.get_total_flops() - unneeded, 0.01)


def test_moe_flops_count_only_active_experts() -> None:
    """Qwen3-30B-A3B has 30.5B parameters, of which 3.3B are active, with the input embedding."""
    shape = LLAMA_8B | {"model_type": "qwen3_moe", "num_hidden_layers": 48, "hidden_size": 2048}
    shape |= {"num_key_value_heads": 4, "vocab_size": 151936, "num_experts": 128}
    shape |= {"num_experts_per_tok": 8, "moe_intermediate_size": 768, "head_dim": 128}
    spec = parse_spec(shape)
    assert spec.num_parameters == pytest.approx(30.5e9, rel=0.005)
    active = forward_flops(spec, 1, 1) / 2 + spec.vocab_size * spec.hidden_size
    assert active == pytest.approx(3.35e9, rel=0.02)


def test_memory_estimates_for_an_8b_model_match_known_values() -> None:
    """8.03 billion parameters of 18 bytes, 145 GB, and 131 KB a token in the cache."""
    alone = job(1, 2)
    parts = trainer_memory(alone)
    static = sum(parts[name] for name in ("weights", "gradients", "optimizer"))
    assert static == pytest.approx(18 * 8.03e9, rel=1e-3)
    assert cache_tokens(alone) == pytest.approx((0.85 * 80e9 - 4e9 - 16.06e9) / 131072, rel=1e-3)
    (problem,) = problems(alone)
    assert re.search(rf"trainer \D*{sum(parts.values()) / GIB:.1f} GiB\D*74\.5", problem)
    assert quickest(alone) is None


@pytest.mark.parametrize(("precision", "sizes"), [("bf16", {1, 2, 4}), ("fp8_current", {1, 2})])
def test_no_layout_splits_a_delta_net_too_finely_for_fp8(precision, sizes) -> None:
    """The input projection has 8,224 outputs, or 32 times 257."""
    net = DeltaNetSpec(
        num_key_heads=16, num_value_heads=16, key_dim=128, value_dim=128, conv_size=4
    )
    planned = job(1, 4, precision=precision, rollout={"placement": "colocated"})
    planned = replace(planned, student=replace(planned.student, delta_net=net))
    assert {one.config.parallel.tp for one in suggest._candidates(planned, [1], [1])} == sizes


def test_lora_memory_counts_only_adapter_gradients_and_shares_the_base_with_the_teacher() -> None:
    """Rank 32 on all seven products of a layer: 81920 numbers a rank and layer."""
    student: Tree = {"path": "cache:domain", "lora": {"rank": 32, "alpha": 64}}
    alike = {name: {"path": "cache:domain"} for name in ("general", "domain")}
    shared: Tree = {"placement": "colocated", "memory_fraction": 0.55, "max_tokens": 8192}
    parts, whole = (
        trainer_memory(job(1, 1, student=own, teachers=alike, rollout=shared))
        for own in (student, {"path": "cache:domain"})
    )
    assert parts["gradients"] == pytest.approx(4 * 32 * 32 * 81920)
    assert parts["optimizer"] == pytest.approx(12 * 32 * 32 * 81920)
    assert parts["teacher"] == 0
    assert parts["weights"] == pytest.approx(whole["teacher"] + 2 * 32 * 32 * 81920)
    adapted, full = (
        step_seconds(job(1, 2, student=own)) for own in (student, {"path": "cache:domain"})
    )
    assert adapted["train"] < 0.7 * full["train"]


@pytest.mark.parametrize("lora", [None, {"rank": 32, "alpha": 64}])
def test_a_moving_teacher_adds_a_sharded_fp32_average_and_a_rounded_copy(lora) -> None:
    """The other teacher has the same files, which it shares with a frozen one. There are 4 ranks."""
    model = {"path": "cache:domain"}
    frozen, moving = (
        job(
            1,
            8,
            student=model | {"lora": lora},
            teachers={"general": model, "domain": model | rate},
        )
        for rate in ({}, {"ema_rate": 0.01})
    )
    trained = 32 * 32 * 81920 if lora else 8.03e9
    on_gpu, on_host = (
        sum(memory(moving).values()) - sum(memory(frozen).values())
        for memory in (trainer_memory, host_memory)
    )
    average = 4 * trained / 4
    assert on_gpu == pytest.approx(average + (2 * trained if lora else 0), rel=1e-3)
    assert on_host == pytest.approx(average + (0 if lora else 2 * trained), rel=1e-3)


@pytest.mark.parametrize(("responses", "computed"), [(1, 40 + 8 * 60), (4, 40 + 2 * 40 + 8 * 20)])
def test_a_shared_prefix_counts_once_per_micro_batch(responses: int, computed: int) -> None:
    """Eight sequences of 100 tokens, of which 40 are a system prompt and 40 a question."""

    def scoring_s(*, shares: bool) -> float:
        batch = {"micro_batch_tokens": computed, "responses": responses, "share_prefixes": shares}
        lengths = Lengths(prompt=80, response=20, longest=20, prefix=40)
        return step_seconds(replace(job(1, 2, batch=batch), lengths=lengths))["score"]

    # The head stays.
    assert scoring_s(shares=True) / scoring_s(shares=False) == pytest.approx(
        computed / 800, abs=0.015
    )


def test_an_unplanned_phase_that_took_time_shows_an_estimation_error() -> None:
    planned = {"rollout": 0.0, "publish": 0.0, "train": 3.0}
    table = _phases(planned, {"rollout": 2.0, "publish": 1e-6, "train": 2.0})
    assert list(table.columns[-1].cells) == ["-100%", "", "+50%", "-25%"]


def test_the_layout_that_is_suggested_fits_and_is_no_slower() -> None:
    for nodes, recompute in ((1, "none"), (4, "full")):
        asked = job(nodes, 8, parallel={"recompute": recompute})
        best = quickest(asked)
        assert best is not None
        assert not problems(best)
        changed = parse(RunConfig, best.config.model_dump(mode="json"))  # as the command would
        assert layout(changed, nodes, 8) == best.layout
        if not problems(asked):
            assert sum(step_seconds(best).values()) <= sum(step_seconds(asked).values())
        assert bool(differences(asked, best)) == (asked.config != best.config)


def test_suggested_layouts_are_valid_configs() -> None:
    best = quickest(job(1, 8, batch={"size": 16}))
    assert best is not None
    assert not list(best.config.contradictions())


def test_the_suggested_engine_tp_size_divides_the_attention_heads() -> None:
    """Qwen2.5-7B has 28 heads, of which eight GPUs have no equal parts."""
    spec = parse_spec(
        LLAMA_8B | {"hidden_size": 3584, "num_attention_heads": 28, "num_key_value_heads": 4}
    )
    asked = replace(job(2, 8), student=spec, teachers={"general": spec, "domain": spec})
    best = quickest(asked)
    assert best is not None
    assert best.config.rollout is not None
    assert best.config.rollout.tp == 4
    placed = best.config.rollout.model_copy(update={"tp": 8, "engines": 1})
    (problem,) = problems(replace(best, config=best.config.model_copy(update={"rollout": placed})))
    assert re.match(r"rollout\.tp: \D*8\D+28 attention", problem)


def test_replicated_kv_heads_take_twice_the_cache_memory() -> None:
    """Eight heads of keys on sixteen GPUs."""
    placed: Tree = {"engines": 1, "max_tokens": 8192}
    eight, sixteen = (cache_bytes(job(2, 16, rollout=placed | {"tp": tp})) for tp in (8, 16))
    assert (eight, sixteen) == (131072, 2 * 131072)


def test_a_layout_is_suggested_for_a_machine_of_many_cores() -> None:
    """Every trainer count is tried with every engine count, and other settings are kept."""
    engine: Tree = {"kv_cache_gib": 8, "max_tokens": 8192, "placement": "split"}
    asked = job(1, 2, parallel={"keep_heap": False}, rollout=engine)
    machine = replace(GPUS["h100"], name="cpu", cores=256, memory=1e13)
    best = quickest(replace(asked, hardware=machine))
    assert best is not None
    assert best.config.parallel.keep_heap is False
    assert process_counts(256) == [1, 2, 4, 8, 32, 64, 96, 128, 160, 192, 224, 256]
    assert process_counts(6) == [1, 2, 3, 4, 5, 6]


def test_more_gpus_shorten_a_step_until_the_longest_response_dominates() -> None:
    seconds = []
    for nodes in (2, 4, 16):
        best = quickest(job(nodes, 8))
        assert best is not None
        seconds.append(step_seconds(best))
    assert seconds[0]["train"] > seconds[1]["train"] > seconds[2]["train"]
    assert seconds[2]["rollout"] > seconds[1]["rollout"] / 2  # on four times the GPUs
    faster = replace(job(4, 8), hardware=GPUS["h200"])
    assert step_seconds(faster)["rollout"] < step_seconds(job(4, 8))["rollout"]


def test_utilization_is_relative_to_the_measured_matmul_rate(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(utilisation, "product_rate", lambda *_, **__: 1e9)
    sizes = {"hidden_size": 512, "intermediate_size": 1024, "num_attention_heads": 8}
    path = str(write_model_config(tmp_path / "model", num_hidden_layers=8, **sizes))
    config = parse(RunConfig, camopd_tree(student={"path": path}, precision="fp32"))
    span = TokenSpan(token_ids_N=np.zeros(257, np.int32), num_scored=0)
    sample = Sample(span=span, weights_R=np.zeros(0, np.float32))
    found = Utilisation(config, 2, gpu=False).of([sample], 10.0)
    # Of a layer's weights those of the MLP are 3 x 512 x 1024, of the attention 2.5 x 512 x 512.
    products = 8 * 2 * 256 * 512 * (3 * 1024 + 1280) + 8 * 2 * 512 * 256**2
    assert found == pytest.approx(3 * products / (2e9 * torch.get_num_threads() * 10), rel=0.01)

    # Of three sequences one is all the same as the first, and one for 100 tokens.
    other = replace(span, token_ids_N=(np.arange(257) >= 100).astype(np.int32))
    samples = [sample, replace(sample, span=other), sample]
    assert Utilisation(config, 2, gpu=False).of(samples, 10.0) == pytest.approx(3 * found)
    batch = config.batch.model_copy(update={"share_prefixes": True})
    sharing = Utilisation(config.model_copy(update={"batch": batch}), 2, gpu=False)
    saved = 8 * 2 * (256 + 100) * 512 * (3 * 1024 + 1280) / products
    assert sharing.of(samples, 10.0) == pytest.approx((3 - saved) * found, rel=1e-3)


@pytest.fixture
def files(tmp_path: Path) -> Path:
    """A folder with a small specialist, its base, and questions with answers."""
    for name in ("specialist", "base"):
        write_model(tmp_path / name, max_position_embeddings=512, vocab_size=600)
    rows = ({"id": f"r{n}", "question": f"a b {n}", "answer": "c"} for n in range(200))
    (tmp_path / "mine.jsonl").write_text("\n".join(map(json.dumps, rows)))
    return tmp_path


@pytest.mark.parametrize(
    ("kind", "place"),
    [
        *((kind, "") for kind in ("camopd", "raft", "sft", "anchored", "replayed")),
        *((kind, "--nodes 2 --gpus 4") for kind in ("camopd", "sft", "anchored", "replayed")),
        ("mopd", "--gpus 8 --hardware h200"),
        ("camopd", "--gpus 1"),
    ],
)
def test_a_generated_config_is_runnable_without_edits(
    files: Path, kind: str, place: str, capsys: pytest.CaptureFixture[str]
) -> None:
    models = [f"--student={files / 'specialist'}", f"--general={files / 'base'}"]
    data = f"--domain-prompts={files / 'mine.jsonl'}"
    assert run_cli("new", kind, *models, data, *place.split()) == 0
    text = capsys.readouterr().out
    assert "# assumed" in text
    (files / "mine.yaml").write_text(text)
    assert problem_of(str(files / "mine.yaml"), with_models=True) is None
    tree = yaml.safe_load(text)
    replays = kind in ("anchored", "replayed")
    assert tree["algorithm"]["kind"] == ("mopd" if replays else kind)
    assert bool(parse(RunConfig, tree).algorithm.generating_branches) == replays
    assert not (replays and place) or tree["rollout"]["placement"] == "colocated"
    assert tree["data"]["pools"]["domain"]["sources"][0]["answer"] == "answer"
    assert run_cli("plan", str(files / "mine.yaml")) == 0
    printed = capsys.readouterr().out
    assert "tokens/s" in printed
    assert "does not fit" not in printed.lower()


def written_run(files, kind, capsys):
    models = [f"--student={files / 'specialist'}", f"--general={files / 'base'}"]
    assert run_cli("new", kind, *models, f"--domain-prompts={files / 'mine.jsonl'}") == 0
    return parse(RunConfig, yaml.safe_load(capsys.readouterr().out))


@pytest.mark.parametrize("thinks", [False, True])
def test_a_new_run_neither_drops_a_models_thoughts_nor_samples_them_greedily(files, capsys, thinks):
    if thinks:
        switch = " {% if enable_thinking is false %}<think> </think>{% endif %}"
        template = CHAT_TEMPLATE + "{% if add_generation_prompt %}" + switch + "{% endif %}"
        (files / "specialist" / "chat_template.jinja").write_text(template)
    assert written_run(files, "anchored", capsys).data.keeps_thinking
    domain = written_run(files, "replayed", capsys).algorithm.branches["domain"]
    assert domain.fixed.generate.temperature == (0.6 if thinks else 0)


@pytest.mark.parametrize("kind", ["sft", "raft"])
def test_a_new_supervised_run_trains_for_three_epochs(files, capsys, kind):
    config = written_run(files, kind, capsys)
    answers = 200 * (1 - config.data.heldout_fraction)
    assert config.steps * config.batch.size == pytest.approx(3 * answers, rel=0.1)
    assert config.optimizer.lr == 1e-4


@pytest.mark.parametrize(("scale", "rate"), [(0.18, 3e-4), (0.018, 3e-5), (1.8, 3e-4)])
def test_a_model_with_smaller_weights_gets_a_lower_rate(files, capsys, scale, rate):
    file = files / "specialist" / "model.safetensors"
    rng = np.random.default_rng(0)
    weights = {name: rng.normal(0, scale, one.shape) for name, one in load_file(file).items()}
    save_file({name: one.astype(np.float16) for name, one in weights.items()}, file)
    assert written_run(files, "anchored", capsys).optimizer.lr == rate


def test_a_new_replayed_run_takes_fewer_rows_from_a_small_pool(files, capsys):
    rows = (files / "mine.jsonl").read_text().splitlines()
    (files / "mine.jsonl").write_text("\n".join(rows[:40]))
    config = written_run(files, "replayed", capsys)
    shares = config.algorithm.schedule.shares
    assert (shares["general"], config.batch.size) == (12, sum(shares.values()))
    assert 40 <= config.steps * shares["domain"] <= 5 * 40 * (1 - config.data.heldout_fraction)


def test_plan_says_that_it_does_not_take_a_campaign(tmp_path, capsys):
    (tmp_path / "mine.yaml").write_text("name: mine\nstages: {model: {command: download}}")
    assert run_cli("plan", str(tmp_path / "mine.yaml")) == 2
    assert "found a config of `campaign`" in capsys.readouterr().err


def test_a_file_with_a_non_ascii_name_and_partial_answers_gives_a_valid_config(
    files: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Runs have names of ASCII; what is measured on answers needs all of them."""
    rows = [{"question": f"a b {n}", "answer": "c" if n == 0 else None} for n in range(200)]
    (files / "médecine.jsonl").write_text("\n".join(map(json.dumps, rows)))
    arguments = [f"--student={files / 'base'}", f"--domain-prompts={files / 'médecine.jsonl'}"]
    assert run_cli("new", "camopd", *arguments, f"--general={files / 'specialist'}") == 0
    tree = yaml.safe_load(capsys.readouterr().out)
    assert tree["name"] == "camopd_m_decine"
    assert "answers" not in tree["evaluate"]


def test_every_file_of_a_repeated_option_is_trained_on(files, capsys, monkeypatch):
    monkeypatch.chdir(files)
    (files / "law.csv").write_text("instruction,output\nb a,c\n")
    for name in ("one", "two"):
        (files / f"{name}.jsonl").write_text(json.dumps({"prompt": name}))
    words = (
        "new camopd --student specialist --general base --domain-prompts mine.jsonl "
        "--domain-prompts law.csv --general-prompts one.jsonl --general-prompts two.jsonl"
    )
    assert run_cli(*words.split()) == 0
    pools = parse(RunConfig, yaml.safe_load(capsys.readouterr().out)).data.pools
    prompts = {name: [r.messages[-1]["content"] for r in read_pool(pools[name])] for name in pools}
    assert prompts == {
        "general": ["one", "two"],
        "domain": [*(f"a b {n}" for n in range(200)), "b a"],
    }


@pytest.mark.parametrize(
    ("words", "problem"),
    [
        ("camopd", "--general: camopd"),
        ("mopd --general ./base/", "--general: mopd"),
        ("replayed", "--general: replayed"),
        ("anchored --domain-prompts asked.jsonl", "--domain-prompts: asked.jsonl"),
        ("sft --campaign", "--campaign: only raft"),
        ("raft --fuser base", "--fuser: .*--campaign"),
        ("raft --campaign --general specialist", "--general: a campaign"),
        ("raft --campaign --domain-prompts asked.jsonl", "--domain-prompts: .*one file"),
        ("sft --general-prompts mine.jsonl", "--general-prompts: sft"),
        ("sft --domain-prompts asked.jsonl", "--domain-prompts: asked.jsonl"),
    ],
)
def test_new_refuses_a_run_that_would_not_use_its_inputs(
    files, words, problem, capsys, monkeypatch
):
    monkeypatch.chdir(files)
    (files / "asked.jsonl").write_text('{"prompt": "a"}')
    assert run_cli("new", "--student=base", "--domain-prompts=mine.jsonl", *words.split()) == 2
    assert re.search(problem, capsys.readouterr().err)


@pytest.fixture
def plan_8b(tmp_path, capsys, monkeypatch):
    """Plans the config of `job(2, 8)` with overrides, and returns the exit code and the output."""
    monkeypatch.setattr("megadistill.trainer.planning.suggest.RECOMPUTE", ("full",))
    monkeypatch.setattr("megadistill.trainer.planning.suggest.MICRO_BATCHES", (8192,))
    model = {"path": str(write_model_config(tmp_path / "model", **LLAMA_8B))}
    models = {"student": model, "teachers": {"general": model, "domain": model}}
    (tmp_path / "run.yaml").write_text(dump(job(2, 8, **models).config))

    def plan(*words):
        return run_cli("plan", str(tmp_path / "run.yaml"), *words), capsys.readouterr().out

    return plan


def test_the_suggestion_lowers_the_engines_memory_if_only_that_fits(plan_8b):
    words = ["cluster.nodes=1", "cluster.rollout_nodes=0", "rollout.placement=colocated"]
    code, text = plan_8b(*words)
    assert code == 1
    assert "Increase cluster.nodes" not in text
    suggested = shlex.split(text.partition("per step): ")[2].splitlines()[0])
    assert any(word.startswith("rollout.memory_fraction=") for word in suggested)
    code, text = plan_8b(*words, *suggested)
    assert code == 0
    assert "Does not fit" not in text


def test_plan_fails_if_nothing_fits(plan_8b):
    code, text = plan_8b("cluster.gpus_per_node=1", "rollout.engines=1", "--hardware=l4")
    assert code == 1
    assert "cluster.nodes" in text
    assert "Suggested" not in text


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("steps=10", None),
        ("steps=11", r" 2 jobs.*requeues"),
        ("steps=30 cluster.requeue=false", r" 3 jobs.*successor"),
        ("steps=31 cluster.max_attempts=2", r" 4 jobs.*cluster\.max_attempts\D+3"),
        ("steps=1000 minutes=600", None),
        ("cluster.time_minutes=70", r"cluster\.time_minutes \(70\)\. Raise"),
    ],
)
def test_plan_counts_the_jobs_that_the_time_limit_needs(plan_8b, monkeypatch, words, expected):
    """A job of 12 hours is stopped 15 minutes early, so it has time for ten steps of 70 minutes."""
    monkeypatch.setattr(
        "megadistill.trainer.planning.plan.step_seconds", lambda _: {"train": 4200.0}
    )
    monkeypatch.setattr("megadistill.trainer.planning.plan.best_fit", lambda _: None)
    monkeypatch.setattr("megadistill.trainer.planning.plan.cost_advice", lambda *_: ())
    _, text = plan_8b(*words.split())
    assert re.search(expected, text) if expected else "time_minutes" not in text


def test_a_file_without_prompts_is_reported(
    files: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (files / "other.jsonl").write_text('{"name": "x"}')
    arguments = [f"--student={files / 'base'}", f"--domain-prompts={files / 'other.jsonl'}"]
    assert run_cli("new", "sft", *arguments) == 2
    assert re.search(r"other\.jsonl: .*\['name'\].*messages", capsys.readouterr().err)


def test_a_file_of_one_prompt_makes_batches_of_one(
    files: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (files / "one.jsonl").write_text('{"question": "a b", "answer": "c"}')
    arguments = [f"--student={files / 'base'}", f"--domain-prompts={files / 'one.jsonl'}"]
    assert run_cli("new", "sft", *arguments) == 0
    assert yaml.safe_load(capsys.readouterr().out)["batch"]["size"] == 1


def test_the_matmul_rate_is_measured_for_a_moe_without_a_shared_expert() -> None:
    experts = {"num_experts": 8, "num_experts_per_tok": 2, "moe_intermediate_size": 64}
    small = {"hidden_size": 64, "head_dim": 16, "num_attention_heads": 4, "num_key_value_heads": 4}
    spec = parse_spec(LLAMA_8B | small | experts | {"model_type": "qwen3_moe"})
    assert spec.ffn_size == 0
    assert product_rate(spec, "fp32", 64) > 0


@pytest.mark.parametrize("given", ["input", "context"])
def test_instruction_rows_keep_their_input_field(
    files: Path, capsys: pytest.CaptureFixture[str], given: str
) -> None:
    """Also if the first row has none, and if the file's name is outside the Basic Multilingual
    Plane.
    """
    rows = [{"instruction": f"a {n}", given: "b", "output": "c"} for n in range(9)]
    rows.insert(0, {"instruction": "a", "output": "c"})
    (files / "😀.jsonl").write_text("\n".join(map(json.dumps, rows)))
    arguments = [f"--student={files / 'base'}", f"--domain-prompts={files / '😀.jsonl'}"]
    assert run_cli("new", "sft", *arguments) == 0
    tree = yaml.safe_load(capsys.readouterr().out)
    _, second, *_ = read_pool(parse(RunConfig, tree).data.pools["domain"])
    assert (second.messages[-1]["content"], second.answer) == ("a 0\n\nb", "c")


@pytest.mark.parametrize(
    ("words", "problem"),
    [
        ("--domain-prompts=", "--domain-prompts: .*''.*file"),
        ("--student=", "--student: .*''.*path"),
        ("--domain-prompts=head.csv", "head.csv has no records"),
        ("--hardware=h100", r"--gpus: \D*0\D+1 .*h100"),
        ("--gpus=8 --hardware=cpu", r"--gpus: \D*8\D+0 .*cpu"),
        ("--general=other", r"--general: other\D* 900 .*student"),
    ],
)
def test_invalid_options_give_a_one_line_error_naming_the_option(
    files: Path,
    words: str,
    problem: str,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.chdir(files)
    write_model_config(files / "other", vocab_size=900)
    (files / "head.csv").write_text("question,answer\n")
    options = {"--student": "base", "--general": "specialist", "--domain-prompts": "mine.jsonl"}
    options |= dict(word.split("=") for word in words.split())
    arguments = [f"{name}={value}" for name, value in options.items()]
    assert run_cli("new", "camopd", *arguments) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert re.search(problem, line), line


def test_plan_names_a_layout_that_the_model_does_not_support(capsys):
    show_plan(job(1, 8, parallel={"tp": 2}))
    assert "Not supported" not in capsys.readouterr().out
    unsupported = job(1, 8, parallel={"tp": 2})
    show_plan(replace(unsupported, student=replace(unsupported.student, num_kv_heads=1)))
    assert "Not supported: parallel.tp: found 2" in capsys.readouterr().out


@pytest.mark.parametrize("has_bf16", [False, True])
def test_a_cpu_engine_is_planned_in_the_dtype_that_vllm_gets(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_bf16: bool
) -> None:
    monkeypatch.setattr(vllm_arguments, "multiplies_bf16", lambda: has_bf16)
    (tmp_path / "config.json").write_text(json.dumps(LLAMA_8B))
    settings = vllm_arguments.EngineSettings(
        model=tmp_path, precision="bf16", max_model_len=128, gpu=False, limits=EngineConfig()
    )
    value_bytes = getattr(torch, vllm_arguments.vllm_arguments(settings)["dtype"]).itemsize
    cpu = replace(GPUS["h100"], name="cpu", cores=2, has_bf16=has_bf16)
    planned = replace(job(1, 2), hardware=cpu, served={"general": parse_spec(LLAMA_8B)})
    weights = served.weight_bytes(planned, "general")
    assert planned.weight_bytes == 2
    assert (
        1.1 < weights / (planned.student.num_parameters * value_bytes) < 1.2
    )  # With packed copies.
    assert 0 < engine_memory(planned) - weights - cpu.process_bytes <= 2 * GIB  # The KV cache.
    assert cache_bytes(planned) == 64 * 1024 * value_bytes
