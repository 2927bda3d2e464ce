"""The planner agrees with a simulation of the real scheduler, and both with published figures."""

from dataclasses import replace

import numpy as np
import pytest

from megadistill.inference.rollout.scheduler import Job
from megadistill.models.architectures.families import parse_spec
from megadistill.trainer.planning.estimate import (
    PlannedJob,
    cache_tokens,
    engine_model,
    step_seconds,
)
from megadistill.trainer.planning.lengths import Lengths
from megadistill.trainer.planning.sampling import EngineModel
from megadistill.trainer.planning.suggest import problems, quickest
from tools.bench.published_runs import lightning_runs, simopd_runs
from tools.bench.scale.idle import MODES
from tools.bench.scale.idle_engine import Response, SimulatedEngine
from tools.bench.scale.idle_jobs import CAMOPD_CONFIGS, LENGTHS, QWEN3_8B, medical_job
from tools.bench.scale.idle_simulation import simulate

TOLERANCE = 0.15
"""The planner's largest error in the step time, as results/simulations.md states it."""
SMALL = "steps=16 batch.size=128 cluster.nodes=2 cluster.rollout_nodes=1 rollout.engines=2"
LAYOUTS = {
    "two engines of four GPUs": SMALL,
    "single GPUs with an FP8 cache": f"{SMALL} rollout.engines=8 rollout.tp=1 rollout.kv_cache_dtype=fp8",
    "prompts that queue": f"{SMALL} rollout.max_num_seqs=32",
    "a small cache": f"{SMALL} rollout.memory_fraction=0.35",
    "slow trainers": f"{SMALL} rollout.placement=split rollout.engines=3",
}
ONE_GPU = "rollout.tp=1 rollout.memory_fraction=0.9"


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("layout", LAYOUTS)
def test_the_plan_is_close_to_the_simulation(layout: str, mode: str) -> None:
    job = medical_job("medical_dedicated", f"{LAYOUTS[layout]} {MODES[mode]}")
    planned_s = sum(step_seconds(job).values())
    assert planned_s == pytest.approx(simulate(job).step_s, rel=TOLERANCE)


def with_its_limit(job: PlannedJob) -> PlannedJob:
    return replace(job, lengths=job.lengths.with_limit(job.config.rollout.max_tokens))


@pytest.mark.parametrize("queued", ["", "rollout.max_num_seqs=16"])
def test_responses_that_end_together_at_the_limit_are_scored_after_sampling(queued: str) -> None:
    job = medical_job("medical_dedicated", f"steps=4 rollout.max_tokens=4096 {queued}")
    job = with_its_limit(job)
    assert sum(step_seconds(job).values()) == pytest.approx(simulate(job).step_s, rel=0.06)


@pytest.mark.parametrize(("nodes", "gpu_hours"), [(1, 31), (4, 43)])
def test_the_short_job_fits_and_costs_what_the_manual_says(nodes: int, gpu_hours: int) -> None:
    paper = medical_job("medical").config
    job = with_its_limit(medical_job("medical_short", f"cluster.nodes={nodes} steps=8"))
    for section in ("algorithm", "batch", "optimizer", "data", "student", "teachers"):
        assert getattr(job.config, section) == getattr(paper, section)
    longest_prompts = replace(job.lengths, prompt=paper.data.max_prompt_tokens)
    smaller = replace(job.hardware, memory=72e9)
    assert not problems(replace(job, lengths=longest_prompts, hardware=smaller))
    assert 8 * nodes * paper.steps * simulate(job).step_s / 3600 == pytest.approx(gpu_hours, abs=1)


def test_the_errors_on_other_peoples_runs_are_within_the_published_range() -> None:
    """The bounds are those of docs/benchmarks.md#planner-accuracy."""
    for runs, low, high in ((simopd_runs(), -27, 22), (lightning_runs(), -33, -31)):
        errors = [round(100 * (run.same_work_s() / run.step_s - 1)) for run in runs]
        assert (min(errors), max(errors)) == (low, high)


def test_the_asynchronous_variant_fits_and_trains_on_the_same_responses() -> None:
    paper = medical_job("medical")
    variant = medical_job("medical_async")
    assert (paper.config.rollout.max_staleness, paper.config.rollout.tail) == (0, "wait")
    for section in ("steps", "batch", "optimizer", "data", "teachers"):
        assert getattr(variant.config, section) == getattr(paper.config, section)
    longest_prompts = replace(LENGTHS, prompt=variant.config.data.max_prompt_tokens)
    assert not problems(replace(variant, lengths=longest_prompts))
    assert 32 * 120 * sum(step_seconds(variant).values()) / 3600 < 150

    slow, fast = (simulate(medical_job(name, "steps=6")) for name in ("medical", "medical_async"))
    assert (fast.responses, fast.tokens) == (6 * 512, slow.tokens)
    assert slow.max_age == 0 < fast.max_age


def worst_case(job: PlannedJob) -> PlannedJob:
    return replace(job, lengths=replace(LENGTHS, prompt=job.config.data.max_prompt_tokens))


@pytest.mark.parametrize("nodes", [1, 2, 3, 4, 8])
def test_the_default_layout_fits_on_gpus_with_a_tenth_less_memory(nodes: int) -> None:
    job = worst_case(medical_job("medical", f"cluster.nodes={nodes}"))
    assert not problems(replace(job, hardware=replace(job.hardware, memory=72e9)))


@pytest.mark.parametrize("variant", ["medical_dedicated", "medical_colocated"])
def test_another_layout_fits_but_is_slower_than_the_default(variant: str) -> None:
    job = medical_job(variant)
    assert not problems(worst_case(job))
    assert sum(step_seconds(job).values()) > sum(step_seconds(medical_job("medical")).values())


def test_no_layout_with_the_same_margin_is_faster_than_the_default() -> None:
    job = worst_case(medical_job("medical"))
    job = replace(job, hardware=replace(job.hardware, memory=72e9))
    assert sum(step_seconds(job).values()) <= 1.001 * sum(step_seconds(quickest(job)).values())


def test_every_variation_of_the_papers_run_fits() -> None:
    for file in (CAMOPD_CONFIGS.parent / "mopd").glob("*.yaml"):
        assert not problems(worst_case(medical_job(f"../mopd/{file.stem}"))), file.name


def finish_times(model: EngineModel, responses: list[Response]) -> list[float]:
    engine = SimulatedEngine(model)
    for index, response in enumerate(responses):
        engine.add(0.0, Job(step=0, index=index, pool="", branch=""), response)
    times = {}
    while len(times) < len(responses):
        now = engine.next_event()
        times |= {job.index: now for job in engine.advance()}
    return [times[index] for index in range(len(responses))]


def test_the_simulated_engine_matches_one_that_goes_token_by_token() -> None:
    model = replace(
        engine_model(medical_job("medical_dedicated")), cache_tokens=150, max_sequences=5
    )
    lengths = np.random.default_rng(0).integers(1, 90, 30).tolist()
    contexts = dict.fromkeys(range(30), 10)
    waiting = list(contexts)
    running = []
    expected = {}
    now = 0.0
    preempted = 0

    def needed(indices):
        return sum(contexts[index] + 1 for index in indices)

    while waiting or running:
        while needed(running) > 150:
            waiting.insert(0, running.pop())
            preempted += 1
        while waiting and len(running) < 5 and needed([*running, waiting[0]]) <= 150:
            running.append(waiting.pop(0))
            now += model.prefill_s(contexts[running[-1]])
        now += model.decode_s(len(running), needed(running) - len(running))
        for index in list(running):
            contexts[index] += 1
            if contexts[index] == 10 + lengths[index]:
                running.remove(index)
                expected[index] = now
    assert preempted
    found = finish_times(model, [Response(10, length) for length in lengths])
    assert found == pytest.approx([expected[index] for index in range(30)])


@pytest.mark.parametrize(
    ("requests", "prompt", "response", "tokens_per_s"),
    [(1, 128, 1024, 145.7), (40, 2048, 2048, 2815), (256, 2048, 2048, 3881), (32, 8192, 512, 951)],
)
def test_an_engine_is_somewhat_slower_than_vllm_was_measured_to_be(
    requests: int, prompt: int, response: int, tokens_per_s: float
) -> None:
    """Qwen3-8B in bf16 on one H100, from github.com/tgarg01/silybench-data (perf_points.csv)."""
    model = engine_model(medical_job("medical_dedicated", ONE_GPU))
    seconds = max(finish_times(model, [Response(prompt, response) for _ in range(requests)]))
    assert 0.7 < requests * response / seconds / tokens_per_s < 1


@pytest.mark.parametrize(("dtype", "measured_ms"), [("auto", 15.18), ("fp8", 12.93)])
def test_a_decoding_step_takes_what_the_vllm_blog_measured(dtype: str, measured_ms: float) -> None:
    """Llama-3.1-8B on one H100, for eight requests of 20,000 + 2,000 tokens."""
    shape = {"num_hidden_layers": 32, "intermediate_size": 14336, "vocab_size": 128256}
    job = medical_job("medical_dedicated", f"{ONE_GPU} rollout.kv_cache_dtype={dtype}")
    model = engine_model(replace(job, student=parse_spec(QWEN3_8B | shape)))
    assert 1 < 1000 * model.decode_s(8, 8 * 21000) / measured_ms < 1.05


def test_an_fp8_cache_holds_twice_the_tokens() -> None:
    fp8 = medical_job("medical_dedicated", "rollout.kv_cache_dtype=fp8")
    assert cache_tokens(fp8) == 2 * cache_tokens(medical_job("medical_dedicated"))


@pytest.mark.parametrize("mean", [1, 100, 8192, 32000, 32768])
def test_response_lengths_have_the_given_mean_and_limit(mean: int) -> None:
    lengths = Lengths(prompt=0, response=mean, longest=32768)
    assert lengths.quantiles.mean() == pytest.approx(mean)
    assert lengths.longest_of(1) == pytest.approx(mean)
    assert mean <= round(lengths.longest_of(512)) <= 32768
