"""Real vLLM engines in processes of their own, against transformers."""

import itertools
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import peft
import pytest
import torch
from transformers import DynamicCache, PreTrainedModel

from megadistill.config.lora import LoraConfig
from megadistill.inference.rollout import wire
from megadistill.inference.rollout.pool.client import EnginePool
from megadistill.inference.rollout.pool.connection import EngineError
from megadistill.inference.rollout.pool.known_lengths import KnownLengths
from megadistill.inference.rollout.pool.responses import rollout_of, start_of
from megadistill.inference.rollout.protocol import Order, Ticket
from megadistill.inference.weight_sync.checksum import checksum
from megadistill.inference.weight_sync.files import publish_adapter, publish_files
from megadistill.launch.rundir import RunDir
from megadistill.types import Prompt, Rollout
from tests.helpers.tiny import camopd_tree, make_config
from tests.inference.rollout.fakes import OpenBatch, prompt, trainers_store, wait_until
from tests.inference.rollout.tiny_models import (
    EOS,
    llama,
    oracle_logits,
    oracle_logprobs,
    published_tensors,
    qwen2,
    sampled,
    save,
)

pytestmark = [pytest.mark.vllm, pytest.mark.slow, pytest.mark.timeout(1200)]

CONTEXT = 96
MAX_TOKENS = 60
PROMPTS = [prompt(*range(5, 10 + index)) for index in range(24)]
SEEDS = [1000 + index for index in range(24)]


@dataclass(frozen=True)
class Running:
    """Engines that are up, the run they belong to, and the weights they hold."""

    pool: EnginePool
    run: RunDir
    model: PreTrainedModel
    processes: list[subprocess.Popen[bytes]]

    def generate(self, version: int = 0, prompts: Sequence[Prompt] = PROMPTS) -> list[Rollout]:
        return self.pool.generate(prompts, SEEDS[: len(prompts)], expected_version=version)

    def publish(self, model: PreTrainedModel, version: int) -> None:
        published = publish_files(published_tensors(model), self.run.weights, version)
        self.pool.publish(version, published.files, published.checksum)
        for engine in self.pool.engines:
            health = engine.health()
            assert (health.version, health.checksum) == (version, published.checksum)


@contextmanager
def running(directory: Path, model: PreTrainedModel, **changes: Any) -> Iterator[Running]:
    """Start the engines of a run on `model`; `changes` go into the run's configuration.

    A student among them lies on disk already; otherwise `model` is saved to be it.
    """
    rollout = {"max_tokens": MAX_TOKENS, "max_model_len": CONTEXT, "max_num_seqs": 32}
    student = changes.pop("student", None) or {"path": str(save(model, directory / "model"))}
    tree = camopd_tree(
        runs_dir=str(directory),
        student=student,
        teachers={key: {"path": student["path"]} for key in ("general", "domain")},
        rollout=rollout | changes.pop("rollout", {}),
        **changes,
    )
    config = make_config(tree)
    assert config.rollout is not None
    run = RunDir.of(config)
    run.create(config)
    run.begin_attempt()
    processes = []
    try:
        for index in range(config.rollout.engines):
            command = [
                sys.executable,
                "-m",
                "megadistill.inference.rollout.vllm_server",
                str(run.path),
            ]
            with run.log_file(f"engine-{index}", 0).open("wb") as log:
                processes.append(
                    subprocess.Popen([*command, "--index", str(index)], stdout=log, stderr=log)
                )
        pool = EnginePool.connect(run, config.rollout)
        yield Running(pool, run, model, processes)
        for process in processes:
            process.terminate()
        assert [process.wait(60) for process in processes] == [143] * len(processes)
        assert not run.engine_file(0).exists()
    finally:
        for process in processes:
            process.kill()
            process.wait()


@pytest.fixture(scope="module")
def engines(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Running]:
    """Two engines of an untied Llama in fp32, weights version 0."""
    directory = tmp_path_factory.mktemp("llama")
    with (
        trainers_store(),
        running(directory, llama(0), precision="fp32", rollout={"engines": 2}) as started,
    ):
        yield started


@pytest.fixture(scope="module")
def rollouts(engines: Running) -> list[Rollout]:
    """What they sample with the weights and seeds of the beginning, every time."""
    return engines.generate()


def differences(model: PreTrainedModel, rollouts: Sequence[Rollout]) -> torch.Tensor:
    """|log mu - log pi| of every sampled token."""
    return torch.cat(
        [
            (torch.from_numpy(rollout.logprobs_R) - oracle_logprobs(model, rollout)).abs()
            for rollout in rollouts
        ]
    )


def contents(rollouts: Sequence[Rollout]) -> list[tuple[list[int], list[float], str]]:
    return [
        (rollout.response_ids_R.tolist(), rollout.logprobs_R.tolist(), rollout.finish_reason)
        for rollout in rollouts
    ]


def starts(prompts, first_id=0):
    return [
        start_of(item, request_id=index, seed=SEEDS[index], max_tokens=30)
        for index, item in enumerate(prompts, first_id)
    ]


def fetched(link, headers):
    """Fetch rollouts in the order of their IDs."""
    keys = [header.key for header in sorted(headers, key=lambda header: header.id)]
    return [
        rollout_of(prompt(*held.prompt_ids_P.tolist()), held)
        for held in link.fetch(keys, timeout_s=60)
    ]


def across_syncs(link, syncs, prompts=PROMPTS[:4], version=0):
    """Sample with weight syncs in flight, five steps apart. Each adds the first prompt again."""

    def five_steps(index):
        timer = start_of(prompt(5, 6), request_id=-1 - index, seed=0, max_tokens=5)
        return timer, wire.Until(ids=[timer.id])

    timer, until = five_steps(0)
    batch = OpenBatch(link, [*starts(prompts), timer], until=until, version=version)
    headers = batch.headers(wire.Paused)
    for index, sync in enumerate(syncs):
        sync()
        timer, until = five_steps(index + 1)
        batch.add(requests=[*starts(prompts[:1], len(prompts) + index), timer], until=until)
        headers += batch.headers(wire.Paused)
    batch.add(last=True)
    return fetched(link, [header for header in headers + batch.headers(wire.End) if header.id >= 0])


def versions(rollout):
    if rollout.versions_R is None:
        return [rollout.policy_version] * len(rollout.response_ids_R)
    return rollout.versions_R.tolist()


@torch.inference_mode()
def mixed_difference(models, rollout, *, prefilled_at=()):
    """Return the largest error against transformers with one KV cache across all versions.

    The cache is rebuilt at the first token of each version in `prefilled_at`.
    """
    ids_1N = torch.from_numpy(rollout.span.token_ids_N).long()[None]
    cache = DynamicCache()
    end = len(rollout.prompt.token_ids) - 1
    logits = []
    for version, tokens in itertools.groupby(versions(rollout)):
        count = len(list(tokens))
        end += count
        if version in prefilled_at:
            cache = DynamicCache()
        new_1N = ids_1N[:, cache.get_seq_length() : end]
        logits.append(models[version](new_1N, past_key_values=cache).logits[0, -count:])
    expected_R = sampled(torch.cat(logits).log_softmax(-1), rollout)
    return (expected_R - torch.from_numpy(rollout.logprobs_R)).abs().max()


def test_sampled_logprobs_match_transformers(engines: Running, rollouts: list[Rollout]) -> None:
    assert [rollout.prompt for rollout in rollouts] == PROMPTS
    found = differences(engines.model, rollouts)
    assert len(found) > 500
    assert found.mean() < 1e-5
    assert found.max() < 1e-4


def test_rollouts_are_determined_by_their_seeds(engines: Running, rollouts: list[Rollout]) -> None:
    first = contents(rollouts)
    assert contents(engines.generate()) == first
    others = engines.pool.generate(PROMPTS, [seed + 1 for seed in SEEDS], expected_version=0)
    assert all(one != other for one, other in zip(contents(others), first, strict=True))


def test_engines_in_different_processes_give_the_same_rollouts(engines: Running) -> None:
    each = [
        EnginePool((engine,), engines.pool.config).generate(PROMPTS, SEEDS, expected_version=0)
        for engine in engines.pool.engines
    ]
    assert contents(each[0]) == contents(each[1])


def test_fp32_sampling_is_batch_invariant(engines: Running, rollouts: list[Rollout]) -> None:
    settings = engines.pool.config.model_copy(update={"dispatch": "queue", "max_num_seqs": 3})
    lengths = {one.id: 1 + index % 7 for index, one in enumerate(PROMPTS)}
    pool = EnginePool(engines.pool.engines, settings, KnownLengths(lengths))
    found = pool.generate(PROMPTS, SEEDS, expected_version=0)
    assert contents(found) == contents(rollouts)
    assert pool.lengths == {one.prompt.id: len(one.response_ids_R) for one in found}


def test_a_partial_rollout_continues_with_new_weights(engines: Running) -> None:
    """Each token keeps the log-probability of the weights that sampled it."""
    settings = {"tail": "carry", "dispatch": "queue", "max_num_seqs": 3}
    pool = EnginePool(engines.pool.engines, engines.pool.config.model_copy(update=settings))
    whole: list[int] = []

    def finished(index: int, _: Ticket) -> bool:
        whole.append(index)
        return len(whole) >= 8

    def orders(sources):
        return [
            Order(source=source, seed=seed) for source, seed in zip(sources, SEEDS, strict=False)
        ]

    tickets = pool.sample(orders(PROMPTS), 0, finished)
    unfinished = [ticket for ticket in tickets.values() if ticket.finish_reason == "cut"]
    assert len(unfinished) == len(tickets) - len(whole)
    assert len(PROMPTS) - len(whole) > 8
    cut = pool.fetcher.fetch(unfinished, release=False)
    assert any(len(rollout.response_ids_R) for rollout in cut)
    changed = llama(1)
    engines.publish(changed, 1)
    continued = pool.sample(orders(unfinished), 1, lambda *_: False)
    for index, begun in enumerate(cut):
        (rollout,) = pool.fetcher.fetch([continued[index]])
        old, ids = len(begun.response_ids_R), rollout.response_ids_R
        assert ids[:old].tolist() == begun.response_ids_R.tolist()
        assert old < len(ids) <= MAX_TOKENS
        if old:
            assert rollout.versions_R is not None
            assert rollout.versions_R.tolist() == [0] * old + [1] * (len(ids) - old)
        expected_R = oracle_logprobs(changed, rollout)
        expected_R[:old] = oracle_logprobs(engines.model, rollout)[:old]
        found_R = torch.from_numpy(rollout.logprobs_R)
        torch.testing.assert_close(found_R, expected_R, atol=1e-4, rtol=0)
    engines.publish(engines.model, 0)


def test_sequences_keep_their_kv_cache_across_weight_syncs(engines: Running) -> None:
    models = [engines.model, llama(1), llama(2)]
    syncs = [
        lambda: engines.pool.stream(1, published_tensors(models[1])),
        lambda: engines.publish(models[2], 2),
    ]
    runs = []
    for link in engines.pool.engines:
        runs.append(across_syncs(link, syncs))
        engines.publish(engines.model, 0)
    assert contents(runs[0]) == contents(runs[1]), "bit for bit"
    assert [versions(rollout)[:11] for rollout in runs[0][-3:]] == [
        [0] * 5 + [1] * 5 + [2],
        [1] * 5 + [2] * 6,
        [2] * 11,
    ]
    assert max(mixed_difference(models, rollout) for rollout in runs[0]) < 1e-4
    assert mixed_difference(models, runs[0][-3], prefilled_at=(1, 2)) > 0.1


def test_a_response_ends_at_eos_or_max_tokens(rollouts: list[Rollout]) -> None:
    assert {rollout.finish_reason for rollout in rollouts} == {"stop", "length"}
    for rollout in rollouts:
        ids = rollout.response_ids_R.tolist()
        stopped = rollout.finish_reason == "stop"
        assert ids.count(EOS) == int(stopped)
        assert (ids[-1] == EOS) if stopped else (len(ids) == MAX_TOKENS)


def test_the_response_to_a_long_prompt_is_limited_to_the_remaining_context(
    engines: Running,
) -> None:
    prompts = [prompt(*[7] * (CONTEXT - 1)), prompt(*[7] * (CONTEXT - 3))]
    rollouts = engines.generate(prompts=prompts)
    assert [len(rollout.response_ids_R) for rollout in rollouts] == [1, 3]
    assert {rollout.finish_reason for rollout in rollouts} == {"length"}
    assert differences(engines.model, rollouts).max() < 1e-4


@pytest.mark.parametrize(
    ("bad", "message"),
    [
        (prompt(*[7] * CONTEXT), r"96 tokens.*rollout\.max_model_len"),
        (prompt(5, 512), "token id 512.* 511"),
        (prompt(5, -1), "found token id -1"),
    ],
)
def test_invalid_prompts_are_rejected_and_the_engine_stays_usable(
    engines: Running, bad: Prompt, message: str
) -> None:
    with pytest.raises(EngineError, match=message):
        engines.generate(prompts=[PROMPTS[0], bad])
    assert len(engines.generate(prompts=PROMPTS[:2])) == 2


def test_logprobs_match_the_sampling_distribution(engines: Running) -> None:
    settings = engines.pool.config.model_copy(
        update={"temperature": 0.7, "top_p": 0.9, "top_k": 20}
    )
    pool = EnginePool(engines.pool.engines, settings)
    for rollout in pool.generate(PROMPTS[:4], SEEDS[:4], expected_version=0):
        logits_RV = oracle_logits(engines.model, rollout) / 0.7
        ordered_RV, order_RV = logits_RV.sort(descending=True)
        ordered_RV[:, 20:] = -torch.inf
        above_RV = ordered_RV.softmax(-1).cumsum(-1) - ordered_RV.softmax(-1)
        ordered_RV[above_RV > 0.9] = -torch.inf
        expected_RV = torch.empty_like(logits_RV).scatter(1, order_RV, ordered_RV.log_softmax(-1))
        found_R = torch.from_numpy(rollout.logprobs_R)
        torch.testing.assert_close(found_R, sampled(expected_RV, rollout), atol=1e-4, rtol=0)


def test_an_abandoned_batch_does_not_affect_the_next(
    engines: Running, rollouts: list[Rollout]
) -> None:
    for engine in engines.pool.engines:
        batch = OpenBatch(engine, starts(PROMPTS), session=engines.pool.session)
        assert isinstance(next(batch.lines), wire.Header)
        batch.lines.close()
        wait_until(lambda engine=engine: not engine.health().busy, 60)
    assert contents(engines.generate()) == contents(rollouts)


def test_a_missing_weight_file_is_rejected_and_weights_are_unchanged(
    engines: Running, rollouts: list[Rollout]
) -> None:
    with pytest.raises(EngineError, match=r"version 7: no such file: /nowhere\.safetensors"):
        engines.pool.publish(7, [Path("/nowhere.safetensors")], "0")
    assert contents(engines.generate()) == contents(rollouts)


def test_published_weights_replace_the_old_ones_completely(
    engines: Running, rollouts: list[Rollout]
) -> None:
    changed = llama(1)
    engines.publish(changed, 1)
    others = engines.generate(version=1)
    assert {rollout.policy_version for rollout in others} == {1}
    assert differences(changed, others).max() < 1e-4
    engines.publish(engines.model, 0)
    assert contents(engines.generate()) == contents(rollouts)


def test_weights_from_memory_replace_the_old_ones_completely(
    engines: Running, rollouts: list[Rollout]
) -> None:
    changed = llama(1)
    sent = engines.pool.stream(1, published_tensors(changed))
    assert sent.checksum == checksum(published_tensors(changed))
    assert differences(changed, engines.generate(version=1)).max() < 1e-4
    engines.pool.stream(0, published_tensors(engines.model))
    assert contents(engines.generate()) == contents(rollouts)


STOP_LOOPS = {"stop_loops": True, "loops": {"max_period": 2, "repeats": 3}}


def check_loops_stop_at_once(engine):
    """Sample almost greedily, which makes a random model repeat itself."""
    cold = engine.pool.config.model_copy(update={"temperature": 0.05})
    rollouts = EnginePool(engine.pool.engines, cold).generate(PROMPTS, SEEDS, expected_version=0)
    assert any(rollout.finish_reason == "loop" for rollout in rollouts)
    for rollout in rollouts:
        ids = rollout.response_ids_R.tolist()
        last = min(len(ids), MAX_TOKENS - 1)  # The length limit takes precedence.
        ends = [end for end in range(6, last + 1) if ids[end - 6 : end] == ids[end - 2 : end] * 3]
        assert ends == ([len(ids)] if rollout.finish_reason == "loop" else [])


def test_a_tied_bf16_head_is_updated_and_incomplete_weights_stop_the_engine(
    tmp_path: Path,
) -> None:
    with pytest.raises(EngineError, match=r"lack 1 parameters.*norm"):  # noqa: PT012, SIM117
        with running(tmp_path, qwen2(0), precision="bf16", rollout=STOP_LOOPS) as engine:
            check_loops_stop_at_once(engine)
            found = engine.generate()
            assert contents(found) == contents(engine.generate()), "bit for bit"
            assert differences(engine.model, found).mean() < 0.05
            changed = qwen2(1)
            engine.publish(changed, 1)
            found = engine.generate(version=1)
            assert differences(changed, found).mean() < 0.05
            assert contents(found) == contents(engine.generate(version=1))
            tensors = dict(published_tensors(changed))
            del tensors["model.norm.weight"]
            published = publish_files(tensors.items(), engine.run.weights, 2)
            try:
                engine.pool.publish(2, published.files, published.checksum)
            finally:
                wait_until(lambda: engine.processes[0].poll() is not None, 60)
                assert engine.processes[0].returncode == 1
                assert not engine.run.engine_file(0).exists()


def random_adapter(lora, seed):
    """Return the tensors of an adapter for `qwen2(0)`, and that model with the adapter merged."""
    settings = peft.LoraConfig(r=3, lora_alpha=6, target_modules=[*lora.modules])
    adapted = peft.get_peft_model(qwen2(0), settings)
    torch.manual_seed(seed)
    tensors = {
        name.replace(".default", ""): parameter.data.normal_(std=0.1).clone()
        for name, parameter in adapted.named_parameters()
        if parameter.requires_grad
    }
    return tensors, adapted.merge_and_unload()


def check_syncs_in_flight_with_adapters_and_cached_prefixes(engine, lora):
    """The engine is at version 0. The prompt fills a cache block, which each new request shares."""
    student = engine.run.load_config().student
    models = [engine.model, qwen2(1), qwen2(0)]

    def sync_adapter(version):
        tensors, merged = random_adapter(lora, version)
        models.append(merged)
        published = publish_adapter(iter(tensors.items()), engine.run.weights, version, student)
        engine.pool.publish(version, published.files, published.checksum)

    syncs = [
        lambda: engine.publish(models[1], 1),
        lambda: engine.publish(models[2], 2),
        lambda: sync_adapter(3),
        lambda: sync_adapter(4),
    ]
    found = across_syncs(engine.pool.engines[0], syncs, [prompt(*range(5, 155))])
    assert [versions(rollout)[0] for rollout in found] == [0, 1, 2, 3, 4]
    assert versions(found[0])[::5] == [0, 1, 2, 3, 4, 4]
    # Only the first adapter makes the engine prefill again.
    errors = [mixed_difference(models, rollout, prefilled_at=[3]) for rollout in found]
    assert max(errors) < 1e-4


def test_an_adapter_can_be_published_without_the_base_weights(tmp_path: Path) -> None:
    """And whole weights, as a teacher's for held-out texts, go into the same engine."""
    model, other = qwen2(0), qwen2(1)
    lora = LoraConfig(rank=3, alpha=6, weight_sync="adapter")
    path = str(save(model, tmp_path / "base"))
    student = {"path": path, "lora": lora.model_dump()}
    tensors, merged = random_adapter(lora, 0)
    rollout = {"prefix_caching": True, "max_model_len": 256}
    with running(tmp_path, model, student=student, precision="fp32", rollout=rollout) as engine:
        base = contents(engine.generate())
        weights, config = engine.run.weights, engine.run.load_config()
        published = publish_adapter(iter(tensors.items()), weights, 1, config.student)
        engine.pool.publish(1, published.files, published.checksum)
        rollouts = engine.generate(version=1)
        assert differences(merged, rollouts).max() < 1e-4
        assert differences(model, rollouts).max() > 0.1
        engine.publish(other, 2)
        assert differences(other, engine.generate(version=2)).max() < 1e-4
        engine.publish(model, 0)
        assert contents(engine.generate()) == base
        check_syncs_in_flight_with_adapters_and_cached_prefixes(engine, lora)
