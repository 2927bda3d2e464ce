"""Models that are measured in one process get the results that they would get in their own."""

import json
import math
import os
from dataclasses import replace
from unittest import mock

import pytest
import torch

from megadistill.commands.verify.small_run import WORDS, make_model, make_tokenizer, save_model
from megadistill.common.utils.locks import held_lock
from megadistill.config.inference import ServedConfig
from megadistill.config.matching import MatchConfig
from megadistill.config.work import LimitsConfig
from megadistill.inference.backend.vllm_arguments import EngineSettings
from megadistill.inference.model_argument import ModelArgument
from megadistill.inference.offline_model import differ_only_in_weights
from megadistill.inference.staging import ShardMaker
from megadistill.launch.workflow.shards import KnownFile, Shard, ShardArguments, Upstream, Worker
from megadistill.launch.workflow.stages import ShardedStage
from megadistill.recipes.pipeline.choosing.comparison import measurements
from megadistill.recipes.pipeline.stages import general_kl, measuring
from megadistill.recipes.pipeline.stages.shard_groups import WAITING, grouped, run_group
from tests.emulator.environment import emulated_environment
from tests.recipes.pipeline.simulation import LARGE, StoppedError, make_inputs

ANSWER = list(range(20, 28))


def stage_of(root, *groups, workers):
    limits = LimitsConfig(concurrency=workers, tries=1)
    shards = grouped(*groups, workers=workers)
    return ShardedStage(name="measure", root=root, shards=shards, limits=limits)


def served(path):
    return ServedConfig(path=str(path), precision="fp32", max_model_len=256)


def stored_texts(root, prompts, answer):
    """Store prompts and the base model's answer to each, and return them as shard arguments."""
    file = root / "rows.jsonl"
    file.write_text("".join(json.dumps({"prompt": p, "answer": "word1"}) + "\n" for p in prompts))
    answers = Upstream(root=root / "answers", keys=("base",))
    answers.outputs[0].mkdir(parents=True)
    responses = [{"token_ids": answer, "text": "", "ended": False}] * len(prompts)
    (answers.outputs[0] / measuring.RESULT).write_text(json.dumps({"test": responses}))
    rows = measuring.Prompts(file=KnownFile.of(file), count=len(prompts), max_tokens=len(answer))
    return {"general": rows, "base_answers": answers, "split": "test", "date": None}


@torch.no_grad()
def answer_logprobs(model, prompt):
    ids = make_tokenizer(WORDS).encode(f"<|user|> {prompt} <|end|> <|assistant|>")
    return model(torch.tensor([ids + ANSWER])).logits[0, len(ids) - 1 : -1].double().log_softmax(-1)


@pytest.mark.vllm
@pytest.mark.megatron
@pytest.mark.emulated
@pytest.mark.slow
@pytest.mark.timeout(1200)
def test_a_reloaded_engine_answers_like_a_new_one(tmp_path):
    # Only engines on GPUs cache prefixes, and only those that fill a block of 128 tokens.
    prompts = [" ".join(WORDS[n : n + 130]) for n in range(2)]
    seeds = {"base": 0, "fresh": 1, "diverged": 2, "reloaded": 1}
    shape = {"num_hidden_layers": 2, "initializer_range": 0.2}
    models = {name: make_model(seed=seed, **shape) for name, seed in seeds.items()}
    models["diverged"].model.layers[0].self_attn.v_proj.weight.data.fill_(math.nan)
    stored = {}
    for name, model in models.items():
        config = served(save_model(model, tmp_path / name))
        stored[name] = ModelArgument(name=name, identity={"model": name}, config=config)
    common = stored_texts(tmp_path, prompts, ANSWER) | {"gpu": True}
    domain = {"domain": common["general"], "metric": MatchConfig(kind="token_f1")}
    make = ShardMaker(gpu=True, threads=1)
    shards = []
    kl_shards = []
    for name, model in stored.items():
        arguments = measuring.MeasureArguments(
            model=model, references=None, samples=2, **common, **domain
        )
        shards.append(make(name, measuring.measure, arguments, 1))
        if name != "base":
            arguments = general_kl.GeneralKlArguments(model=model, base=stored["base"], **common)
            kl_shards.append(make(f"KL {name}", general_kl.measure_kl, arguments, 1))
    stage = stage_of(tmp_path / "stage", shards, kl_shards, workers=1)
    with mock.patch.dict(os.environ, emulated_environment(tmp_path / "gpus", 1)):
        stage.run_here()
    stage.check()

    logs = "".join(file.read_text() for file in stage.root.glob("shards/*/try-*.log"))
    assert "Traceback" not in logs
    continued = {shard.label for shard in stage.shards if f"with {shard.name}" in logs}
    assert continued == {"reloaded", "diverged", "KL reloaded", "KL diverged"}
    results = measurements(stage, stored)
    assert results["reloaded"] == results["fresh"]
    assert results["reloaded"].domain != results["base"].domain
    assert math.isnan(results["diverged"].general_kl(results["base"]))
    kls = results["reloaded"].general_kls(results["base"])
    for prompt, kl, nll in zip(prompts, kls, results["reloaded"].general_nll, strict=True):
        base_RV, own_RV = (answer_logprobs(models[name], prompt) for name in ("base", "reloaded"))
        expected = (base_RV.exp() * (base_RV - own_RV)).sum(-1).mean()
        assert kl == pytest.approx(expected.item(), abs=2e-5)
        assert nll == pytest.approx(-own_RV[range(len(ANSWER)), ANSWER].mean().item(), abs=1e-4)


@pytest.mark.parametrize(
    ("changes", "words", "is_shared"),
    [
        ({"dtype": "bfloat16", "use_cache": False, "pad_token_id": 0}, WORDS, True),
        ({"rms_norm_eps": 0.1}, WORDS, False),
        ({"rope_parameters": {"rope_type": "default", "rope_theta": 500.0}}, WORDS, False),
        ({"tie_word_embeddings": False}, WORDS, False),
        ({"eos_token_id": [1, 2]}, WORDS, False),
        ({}, ["other", *WORDS[1:]], False),
    ],
)
def test_only_models_that_differ_in_their_weights_share_an_engine(
    tmp_path, changes, words, is_shared
):
    first, second = (
        EngineSettings.of(served(save_model(make_model(seed=n), tmp_path / str(n))), gpu=False)
        for n in range(2)
    )
    file = second.model / "config.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | changes))
    make_tokenizer(words).save_pretrained(second.model)
    assert differ_only_in_weights(first, second) == is_shared
    assert not differ_only_in_weights(first, replace(second, max_model_len=64))


class Numbered(ShardArguments):
    number: int


def test_a_process_leaves_other_workers_their_shards_and_keeps_what_it_finished(tmp_path):
    calls = []

    def run(directory, arguments):
        calls.append(arguments.number)
        if arguments.number == 3:
            raise StoppedError

    shards = [Shard(function=run, arguments=Numbered(number=n)) for n in range(7)]
    stage = stage_of(tmp_path, shards, workers=2)
    assert list(stage.folders) == [shard.key for shard in shards]
    stage.prepare(afresh=True)
    stage.folders[shards[5].key].next_log().touch()  # A worker has just started it.
    with mock.patch.dict(os.environ, stage.shards[0].environment):
        with pytest.raises(StoppedError):
            run_group(stage.outputs[0], shards[0].arguments, run)
        assert calls == [0, 6, 4, 3]
        run_group(stage.outputs[1], shards[1].arguments, run)
    assert calls[4:] == [1, 2]
    assert [n for n, state in enumerate(stage.states()) if state.status != "done"] == [3, 5]


def test_a_finished_shard_is_neither_running_nor_started_again(tmp_path):
    running = []

    def run(directory, arguments):
        running.append([state.is_running for state in stage.states()])

    def start(folder):
        environment = mock.patch.dict(os.environ, folder.read()["environment"])
        with environment, held_lock(folder.running_file):
            run_group(folder.output, Numbered(number=0), run)

    shards = [Shard(function=run, arguments=Numbered(number=n)) for n in range(2)]
    stage = stage_of(tmp_path, shards, workers=1)
    with mock.patch.object(Worker, "start", side_effect=start):
        stage.run_here()
    assert running == [[True, False], [False, True]]


def on_gpus(gigabytes, gpus=8):
    return {"cluster": {"gpus_per_node": gpus, "gpu_memory_gb": gigabytes}, "slurm": True}


@pytest.mark.parametrize(("vocab_size", "is_shared"), [(128256, True), (151936, False)])
def test_an_engine_is_shared_only_if_the_largest_layer_fits_beside_it(
    simulate_recover, tmp_path, bpe_tokenizer, vocab_size, is_shared
):
    # The engine leaves 1.2 GB free, and the embeddings take 1.05 and 1.24 GB.
    settings = make_inputs(tmp_path, bpe_tokenizer, LARGE | {"vocab_size": vocab_size})
    stages = []
    simulate_recover(settings | on_gpus(24, gpus=1), on_stage=stages.append)
    sharded = [one for one in stages if one.name != "conversations"]
    shared = {one.name for one in sharded if one.shards[0].environment.get(WAITING)}
    assert shared == ({"lengths", "measure", "measure-models", "test"} if is_shared else set())


@pytest.mark.parametrize(("before", "after"), [(80, 80), (80, 24), (24, 80)])
def test_a_resumed_pipeline_uses_one_estimator_for_all_models(
    simulate_recover, large, monkeypatch, before, after
):
    read_kls = general_kl.read_kls
    monkeypatch.setattr(general_kl, "read_kls", lambda path: tuple(2 * x for x in read_kls(path)))
    settings = large | {"method": "fit"}
    with pytest.raises(StoppedError):
        simulate_recover(settings | on_gpus(before), stop="fit")
    simulation, findings = simulate_recover(settings | on_gpus(after))
    assert "measure" not in simulation.started
    kls = {one.name: one.general_kl for one in findings.candidates}
    factor = 2 if before == after else 1  # Two 8B models do not fit in 24 GB.
    expected = [0.0, factor * 1.0, factor * 0.1]
    assert [kls["base"], kls["specialist"], kls["fit"]] == pytest.approx(expected)
