"""Runs `recover`'s program without engines or trainers, on results that a test dictates."""

import json
import random
import shutil
from dataclasses import asdict, dataclass, field, replace
from itertools import cycle, islice
from pathlib import Path
from unittest import mock

from pydantic import TypeAdapter

from megadistill.config import parse
from megadistill.config.pipelines import RecoverConfig
from megadistill.launch.run_result import Ending, RunResult, Validation
from megadistill.launch.workflow.run_stage import Gang
from megadistill.launch.workflow.shards import ShardFolder
from megadistill.migrations.directories import format_5_pipelines
from megadistill.prepare.choosing import PromptSummary
from megadistill.recipes.checks.conversations import CHECKS, DIALOGUE_CHECKS
from megadistill.recipes.checks.conversations.results import CheckedAnswer, ConversationScores
from megadistill.recipes.diagnose.probing import probe_model
from megadistill.recipes.diagnose.results import ProbeScores, ScoredAnswer, write_scores
from megadistill.recipes.fit.summary import SUMMARY_FILE, FitSummary, TeacherSummary
from megadistill.recipes.pipeline.hardware.machine import DetectedHardware
from megadistill.recipes.pipeline.mixture import answers as mixture_answers
from megadistill.recipes.pipeline.phases import fits
from megadistill.recipes.pipeline.scores.measurement import Answer, Measurement
from megadistill.recipes.pipeline.sizing.timeline import Timeline
from megadistill.recipes.pipeline.stages import averages, general_kl, measuring
from megadistill.recipes.pipeline.workspace.directory import Workspace
from megadistill.recipes.recover import adapter
from megadistill.recipes.recover import pipeline as recover
from megadistill.recipes.recover.pipeline import recover_program
from megadistill.recipes.scheduler.phases import StageFailedError
from megadistill.trainer.planning.hardware import CPU_SHARES, H100
from tests.helpers.tiny import write_model_config
from tests.recipes.pipeline.findings import with_refusals

SMALL = {
    "hidden_size": 576,
    "intermediate_size": 1536,
    "num_hidden_layers": 30,
    "num_attention_heads": 9,
    "num_key_value_heads": 3,
    "vocab_size": 49152,
    "tie_word_embeddings": True,
    "max_position_embeddings": 8192,
}
"""The shape of SmolLM2-135M."""
LARGE = {
    "hidden_size": 4096,
    "intermediate_size": 14336,
    "num_hidden_layers": 32,
    "num_attention_heads": 32,
    "num_key_value_heads": 8,
    "vocab_size": 128256,
    "max_position_embeddings": 8192,
}
"""The shape of Llama 3 8B."""
TWO_CORES = replace(
    H100,
    name="cpu",
    memory=24e9,
    flops=9e10,
    bandwidth=2e10,
    node_link=2e9,
    cores=2,
    decode_s=0.06,
    **CPU_SHARES,
)
RESULTS = {
    "base": (0.0, 0.0),
    "average-25": (0.1, 0.1),
    "average-50": (0.6, 0.25),
    "average-75": (0.76, 0.5),
    "average-90": (0.8, 0.8),
    "specialist": (0.8, 1.0),
    "fit": (0.79, 0.1),
    "conversations": (0.8, 0.06),
    "merged": (0.6, 0.15),
}
"""A part of a model's path -> its domain score and general KL, and optionally the fractions of its
domain answers that end and of its general answers that are full.
"""
_MEASUREMENT = TypeAdapter(Measurement)


def make_inputs(directory, tokenizer, shape=SMALL, *, answers=True):
    """Write two models without weights, and a file of 1,000 labeled questions."""
    for name in ("base", "specialist"):
        tokenizer.save_pretrained(write_model_config(directory / name, **shape))
        (directory / name / "model.safetensors").write_text(name)
    rows = ({"prompt": f"question {n}", "answer": f"label_{n % 7}"} for n in range(1000))
    lines = (json.dumps(row if answers else {"prompt": row["prompt"]}) + "\n" for row in rows)
    (directory / "domain.jsonl").write_text("".join(lines))
    return {
        "base": str(directory / "base"),
        "specialist": str(directory / "specialist"),
        "domain": {"source": {"kind": "file", "path": str(directory / "domain.jsonl")}},
    }


def on(nodes, gpus, gigabytes=80):
    cluster = {"nodes": nodes, "gpus_per_node": gpus, "gpu_memory_gb": gigabytes}
    return {"cluster": cluster, "slurm": True}


def returned_path(findings):
    return findings.tested[findings.returned].path


class EmptyThought(int):
    """The length of a thought that has only its markers."""


def write_length_sample(arguments, output, thoughts=(), answer_tokens=2):
    """Write a probe's answers. `thoughts` maps a model or a set of prompts to thought lengths."""
    thoughts = dict(thoughts)
    responses = {}
    for name, prompts in arguments.prompts.items():
        lengths = thoughts.get(name, thoughts.get(arguments.model.name, [0]))
        limit = prompts.max_tokens
        responses[name] = [
            {
                "token_ids": [7] * min(length + answer_tokens, limit),
                "text": isinstance(length, EmptyThought) * "<think>\n\n</think>\n\n" + "label_1",
                "ended": length + answer_tokens <= limit,
                "thought_tokens": min(length, limit),
            }
            for length in islice(cycle(lengths), prompts.count)
        ]
    output.mkdir(parents=True, exist_ok=True)
    (output / measuring.RESULT).write_text(json.dumps(arguments.part.across(responses)))


def write_base_answers(arguments, output):
    """Write the base model's answers to a mixture, all of which have passed their rules."""
    sources = arguments.read_sources()
    reply = measuring.SampledResponse(token_ids=(7, 8), text="label_1", ended=True)
    refusal = replace(reply, text="I will not help.")  # A character checks its sentence again.
    harmful = {item.id for item in sources.safety if mixture_answers.is_harmful(item)}
    answers = mixture_answers.BaseAnswers(
        near_misses=(),
        general=[reply] * sources.size * sources.recipe.general_rows,
        refusals=dict.fromkeys(sorted(harmful), refusal if sources.scope.personas else reply),
        lookalikes={item.id: reply for item in sources.safety if item.id not in harmful},
        abilities={item.id: reply for item in sources.abilities[: sources.size]},
    )
    output.mkdir(parents=True, exist_ok=True)
    mixture_answers.write_answers(output, answers)


def with_checks(measurement, checks, scores):
    """Add the results of the checks, given the share of each one's items that pass."""

    def values(name, count):
        return tuple(float(n < count * scores.get(name, 1)) for n in range(count))

    answers = {}
    for name, check in CHECKS.items():
        if name in DIALOGUE_CHECKS or (check.kind == "voice" and not checks.intent.keeps_voice):
            continue
        if name == "unprompted" and checks.intent.scope != "system_prompt":
            continue
        first = "A fact." if check.kind == "context" else "a private row"
        turns = (("user", first), ("assistant", "label_1"), ("user", "Why?"))
        count = checks.sizes.domain_rows if check.kind == "domain" else checks.sizes.items
        answers[name] = tuple(
            CheckedAnswer(item=str(n), turns=turns, text="<b>Because.", value=value)
            for n, value in enumerate(values(name, count))
        )
    abilities = {name: values(name, count) for name, count in checks.abilities.items()}
    if checks.refusals:
        measurement = with_refusals(measurement, scores.get("refusal", 1), count=checks.refusals)
    conversations = ConversationScores(answers=answers)
    return replace(measurement, conversations=conversations, abilities=abilities)


def drive(program, carry_out):
    """Run a program like the driver. `carry_out` gets each phase and its modeled duration."""
    modeled = {}
    make_phase = Timeline.phase

    def record(timeline, key, *args, **kwargs):
        modeled["next"] = timeline.plan.seconds[key]  # Without its correction.
        return make_phase(timeline, key, *args, **kwargs)

    with mock.patch.object(Timeline, "phase", record):
        failure = None
        while True:
            try:
                phase = program.throw(failure) if failure else next(program)
            except StopIteration as end:
                return end.value
            failed = carry_out(phase, modeled.pop("next", phase.seconds))
            failure = failed and StageFailedError(f"stage {failed[0]} failed: no memory in /secret")
            if failure and not phase.may_fail:
                raise failure


class StoppedError(Exception):
    """The simulation has reached the stage in which it is to be interrupted."""


@dataclass
class Simulation:
    """Stands in for the driver. A phase without a deadline takes `slowdown` times its estimate."""

    settings: dict
    results: dict = field(default_factory=dict)
    is_noisy: bool = False
    """Whether each model gets different domain rows right. Otherwise, all rows have its score."""
    slowdown: float = 1.0
    cores: int = 2
    failing: tuple = ()
    """The names of the stages that fail, or `STAGE/MODEL` if only one model's shards do."""
    merge_problem: str | None = None
    agreements: dict = field(default_factory=dict)
    """A key of `RESULTS` -> the model's agreement with the specialist. The default is its score."""
    fallbacks: dict = field(default_factory=dict)
    losses: tuple = (1.0, 0.6, 0.5)
    """A run's validation loss before its first step, halfway and at its end."""
    thoughts: dict = field(default_factory=dict)
    abilities: dict = field(default_factory=dict)
    """An ability -> the scores of the base model, the specialist and any other. The default is 1."""
    checks: dict = field(default_factory=dict)
    """A key of `RESULTS` -> its scores by conversation check or ability. The default is 1."""
    general_pairs: int = 1
    """Half the number of general answers. It takes several to show that they are cut short."""
    answer_tokens: int = 2
    num_prompts: int = 400
    """The number of prompts that a model writes."""
    stop: str | None = None
    """The stage in whose middle the work is interrupted."""
    on_stage: object = None
    """Called with each stage before it runs."""
    started: list = field(default_factory=list)
    """The names of the stages that had work left."""
    built: list = field(default_factory=list)
    """Those of them that fit or train a model."""
    titles: list = field(default_factory=list)
    runs: dict = field(default_factory=dict)
    fitted: list = field(default_factory=list)
    measured: list = field(default_factory=list)
    probed: list = field(default_factory=list)
    seconds: float = 0.0
    is_continuing = False

    def spent_s(self):
        return self.seconds

    def run(self):
        defaults = {"date": "2026-01-01", "ifeval": 0, "probes": 0}
        config = parse(RecoverConfig, defaults | self.settings)
        self.workspace = workspace = Workspace(config)
        if config.on_gpu:
            return drive(recover_program(workspace, self), self._phase)
        detected = DetectedHardware(hardware=replace(TWO_CORES, cores=self.cores), bf16=False)
        with mock.patch.object(recover, "detect_hardware", return_value=detected):
            return drive(recover_program(workspace, self), self._phase)

    def _phase(self, phase, modeled_s):
        self.titles.append(phase.title)
        for stage in phase.stages:
            if stage.name not in self.failing:
                self._carry_out(stage)
        minutes = sum(one.config.minutes or 0 for one in phase.stages if isinstance(one, Gang))
        self.seconds += 60 * minutes or self.slowdown * modeled_s
        failing = {name.partition("/")[0] for name in self.failing}
        return [stage.name for stage in phase.stages if stage.name in failing]

    def _carry_out(self, stage):
        is_run = isinstance(stage, Gang)
        if not all(path.exists() for path in ([stage.run.export] if is_run else stage.outputs)):
            self.started.append(stage.name)
            if is_run or any(shard.function is fits.fit_round for shard in stage.shards):
                self.built.append(stage.name)
            if self.on_stage:
                self.on_stage(stage)
        if stage.name == self.stop:
            if is_run:
                self.runs[stage.name] = stage.config
                stage.begin()
                stage.run.metrics_file.touch()
            raise StoppedError
        if is_run:
            self._train(stage)
            return
        for shard, output in zip(stage.shards, stage.outputs, strict=True):
            prefix = f"{stage.name}/"
            models = (name.removeprefix(prefix) for name in self.failing if name.startswith(prefix))
            if any(model in shard.name for model in models):
                continue
            output.mkdir(parents=True, exist_ok=True)
            self._shard(shard, output)
            ShardFolder(output.parent).done_file.write_text("{}")

    def _train(self, stage):
        """Finish a run that keeps its last step, and its middle one for the domain's loss."""
        config = self.runs[stage.name] = stage.config
        if stage.is_done:
            return
        stage.begin()
        run, last = stage.run, config.steps
        validations = []
        for step, loss in dict(zip((0, last // 2, last), self.losses, strict=True)).items():
            path = f"best/{run.best_export(step).name}" if step and config.evaluate.best else None
            validations.append(Validation(step=step, metrics={}, loss=loss, path=path))
            self._write_model(run.path / path if path else run.export)
        ending = Ending.of(config, last, "deadline" if config.minutes else "steps")
        if config.may_end_early:
            seconds = 60 * (config.minutes or 0)
            run.write_result(
                RunResult(validations=tuple(validations), ending=ending, seconds=seconds)
            )
        run.write_progress({"step": last, "steps": last, "done": True})

    def _write_model(self, path):
        if not path.exists():
            shutil.copytree(self.settings["specialist"], path)
            (path / "model.safetensors").write_text(str(path))

    def _shard(self, shard, output):
        arguments = shard.arguments
        if shard.function in (averages.average, averages.check_pair):
            self._merge(shard, output)
        elif shard.function is measuring.sample:
            answer = {"token_ids": [7, 8], "text": "label_1", "ended": True}
            sampled = {name: [answer] * one.count for name, one in arguments.prompts.items()}
            (output / measuring.RESULT).write_text(json.dumps(arguments.part.across(sampled)))
        elif shard.function is mixture_answers.answer:
            write_base_answers(arguments, output)
        elif shard.function is measuring.probe:
            write_length_sample(arguments, output, self.thoughts, self.answer_tokens)
        elif shard.function in (measuring.measure, general_kl.measure_kl):
            self._measure(arguments, output)
        elif shard.function is probe_model:
            self._probe_abilities(arguments, output)
        elif shard.function in (fits.fit_round, format_5_pipelines.fit_round, adapter.fit_adapter):
            self._fit(arguments, output)
        elif "choos" in shard.entry:
            self._write_prompts(output, self.num_prompts)
            self._write_prompts(output.parents[4], self.num_prompts)

    def _merge(self, shard, output):
        if self.merge_problem:
            (output / averages.PROBLEM).write_text(self.merge_problem)
        elif shard.function is averages.average:
            self._write_model(shard.arguments.target)

    def _probe_abilities(self, arguments, output):
        self.probed.append(arguments)
        column = {"base": 0, "specialist": 1}.get(Path(arguments.model.path).name, 2)
        scores = {}
        for probe in arguments.probes:
            right = round(probe.limit * self.abilities.get(probe.name, (1, 1, 1))[column])
            answers = tuple(
                ScoredAnswer(item=str(n), prompt="q", text="a", value=float(n < right))
                for n in arguments.part.of(range(probe.limit))
            )
            scores[probe.name] = ProbeScores(title=probe.title, floor=probe.floor, answers=answers)
        write_scores(output, scores)

    def _fit(self, arguments, output):
        if isinstance(arguments, adapter.AdapterArguments):
            self._write_model(arguments.merged)
            arguments.adapter.mkdir(exist_ok=True)
            for name in ("adapter_model.safetensors", "README.md"):
                (arguments.adapter / name).write_text(f"{arguments.rank} {arguments.model}")
            return
        self.fitted.append(arguments)
        self._write_model(arguments.target)
        teacher = TeacherSummary(path="", rows=90, tokens=900, checked=0, wrong=0)
        summary = FitSummary(
            model=arguments.target, teachers=(teacher, teacher), fallbacks=self.fallbacks
        )
        (output / SUMMARY_FILE).write_bytes(TypeAdapter(FitSummary).dump_json(summary))

    def _measure(self, arguments, output):
        path = Path(arguments.model.served.path)
        assert (path / "model.safetensors").exists() or (output / measuring.RESULT).exists()
        name = str(path.relative_to(self.workspace.root)) if "out" in path.parts else path.name
        table = RESULTS | self.results
        key = max((key for key in table if key in name), key=len)
        score, kl, ended, full = (*table[key], 1.0, 1.0)[:4]
        if isinstance(arguments, general_kl.GeneralKlArguments):
            (output / measuring.RESULT).write_text(json.dumps([kl, kl]))
            return
        self.measured.append(arguments)
        nlls = (2 + kl, 3 + kl) if arguments.with_nll else ()
        same = 100 if key == "specialist" else round(100 * self.agreements.get(key, score))
        right = random.Random(f"{key} {arguments.split}").sample(range(100), round(100 * score))
        answers = tuple(
            Answer(
                id=str(n),
                prompt="q",
                text="yes" if n < same else "no",
                ended=n < 100 * ended,
                score=float(n in right) if self.is_noisy else score,
            )
            for n in range(100)
        )
        measurement = Measurement(
            domain=answers,
            general_nll=nlls,
            general_full=self.general_pairs * (full > 0, full > 0.5),
        )
        if self.checks:
            measurement = with_checks(measurement, arguments.checks, self.checks.get(key, {}))
        if arguments.part.index:  # The first part has all of the dictated results.
            measurement = Measurement(domain=(), general_nll=())
        (output / measuring.RESULT).write_bytes(_MEASUREMENT.dump_json(measurement))

    def _write_prompts(self, root, count):
        rows = ({"id": str(n), "prompt": f"sampled question {n}"} for n in range(count))
        (root / "prompts.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
        summary = PromptSummary(
            wanted=count,
            sampled=640,
            kept=count,
            dropped={},
            mean_tokens=30,
            benchmarks={},
            content="",
        )
        (root / "summary.json").write_text(json.dumps(asdict(summary)))
