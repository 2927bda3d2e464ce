"""The program of `specialize`, with made-up exports, fits and measurements, and a scripted rewriter."""

import json
import logging
import shutil
from dataclasses import replace
from pathlib import Path

import pytest
from huggingface_hub import ModelCard
from pydantic import TypeAdapter

from megadistill.api.checks import check_run
from megadistill.config import RunConfig, SpecializeConfig, load, parse
from megadistill.data.sources import read_pool
from megadistill.data.tokens.tokenizer import load_tokenizer
from megadistill.fitting.calibration import Calibration, default_tokens
from megadistill.fitting.summary import SUMMARY_FILE, FitSummary, TeacherSummary
from megadistill.launch.workflow.run_stage import Gang
from megadistill.pipelines import candidates, final_test, fits
from megadistill.pipelines.budget import DELIVERY_S
from megadistill.pipelines.delivery import deliver
from megadistill.pipelines.machine import DetectedHardware, detect_hardware, spec_of
from megadistill.pipelines.mixture import answers as mixture_answers
from megadistill.pipelines.preparation.domain import prepare_general
from megadistill.pipelines.report.figures import all_series
from megadistill.pipelines.specialize import pipeline as specialize
from megadistill.pipelines.specialize import refining as specialize_refining
from megadistill.pipelines.workspace import Workspace
from megadistill.planning.hardware import CPU_SHARES, GPUS, Hardware
from tests.launch.in_process import shards_in_process
from tests.pipelines.findings import measurement
from tests.pipelines.simulation import LARGE, SMALL, drive, write_base_answers, write_length_sample
from tests.pipelines.test_knowledge import rows as fact_rows
from tests.pipelines.test_mixed_teaching import FACTS, write_answers
from tests.refine.world import make_world
from tests.tiny import write_model, write_model_config

CPU = Hardware(
    name="cpu", memory=24e9, flops=5e10, bandwidth=1e10, node_link=1e9, network=1e9,
    cores=2, decode_s=0.06, **CPU_SHARES,
)  # fmt: skip
WORDS = "is a plain thing that grows on a tree in the garden and is ripe when the summer ends"
ROWS = [
    {"id": f"q{n}", "question": f"what is f{n} ?", "answer": f"f{n} {WORDS}"} for n in range(60)
]
LONG_ROWS = [{"prompt": f"{n} {4 * WORDS}", "answer": f"label_{n % 7}"} for n in range(1500)]


class Bench:
    """Drives the program like `Driver`, but only runs the refinement's stages."""

    def __init__(self, folder, monkeypatch, base):
        self.folder = folder
        self.base = base
        self.write_rows(ROWS)
        self.slowdown = 1.0
        self.quality = {"base": (0.1, 0.0), "raft": (0.6, 0.1), "sft": (0.8, 0.6)}
        self.quality["fit"] = (0.8, 0.05)
        self.fallbacks = {}
        self.gpu = None
        self.failing = None
        self.thoughts = {}
        self.test_quality = {}
        monkeypatch.setattr(specialize, "detect_hardware", self._detect)
        monkeypatch.setattr(candidates, "measurements", self._measurements)
        monkeypatch.setattr(final_test, "measurements", self._measurements)
        monkeypatch.setattr(specialize_refining, "DEFAULT_ENCODER", str(self.base))

    def run(self, **changes):
        domain = {"source": {"kind": "file", "path": str(self.folder / "input.jsonl")}}
        tree = {"base": str(self.base), "output": str(self.folder / "out"), "domain": domain}
        tree |= {"ifeval": 0, "cluster": {"gpus_per_node": 0}, "date": "2026-01-01"}
        self.workspace = Workspace(parse(SpecializeConfig, tree | changes))
        self.phases = []
        self.fits = {}
        self._spent_s = 0.0
        return drive(specialize.specialize_program(self.workspace, self), self._carry_out)

    def write_rows(self, rows):
        (self.folder / "input.jsonl").write_text("".join(f"{json.dumps(row)}\n" for row in rows))

    def spent_s(self):
        return self._spent_s

    def use_shape(self, shape):
        """Plan for a larger base model, which has no real weights."""
        tokenizer = load_tokenizer(self.base)
        self.base = write_model_config(self.folder / "larger", **shape)
        tokenizer.save_pretrained(self.base)
        (self.base / "model.safetensors").write_text("weights")

    def stage_names(self):
        return [stage.name for phase in self.phases for stage in phase.stages]

    def file(self, name):
        return self.folder / "out" / "configs" / f"{name}.yaml"

    def config(self, name):
        return load(RunConfig, self.file(name))

    def plan(self):
        return json.loads((self.workspace.root / "decisions" / "plan.json").read_text())

    def records(self, name):
        return list(read_pool(self.config(name).data.pools["domain"]))

    def _carry_out(self, phase, modeled_s):
        self.phases.append(phase)
        self._spent_s += self.slowdown * modeled_s
        if failed := [stage.name for stage in phase.stages if stage.name == self.failing]:
            return failed
        for stage in phase.stages:
            if isinstance(stage, Gang):
                every = stage.config.checkpoint.export_every or stage.config.steps
                exports = map(stage.run.step_export, range(every, stage.config.steps, every))
                for export in (*exports, stage.run.export):
                    self._write_model(export)
                stage.run.metrics_file.touch()
            elif stage.name.startswith("refine"):
                with shards_in_process([]):
                    stage.run_here()
            elif stage.name in ("lengths", "mixture", "mixed-hints", "mixed-answers"):
                self._answer(stage)
            elif stage.shards[0].function is fits.fit_round:
                self._fit(stage)
            elif stage.name.startswith(("answers", "validate")):
                for folder in stage.folders.values():
                    folder.output.mkdir(parents=True, exist_ok=True)
                    folder.done_file.write_text("{}")
        return []

    def _answer(self, stage):
        write = write_answers if "mixed" in stage.name else write_length_sample
        for shard, output in zip(stage.shards, stage.outputs, strict=True):
            if shard.function is mixture_answers.answer:
                write_base_answers(shard.arguments, output)
            else:
                write(shard.arguments, output, self.thoughts)

    def _write_model(self, path):
        if not path.exists():
            shutil.copytree(self.base, path)
            (path / "model.safetensors").write_text(str(path))

    def _fit(self, stage):
        arguments = self.fits[stage.name] = stage.shards[0].arguments
        self._write_model(arguments.target)
        teacher = TeacherSummary(path="", rows=40, tokens=900, checked=0, wrong=0)
        summary = FitSummary(
            model=arguments.target,
            teachers=(teacher, teacher),
            fallbacks=self.fallbacks.get(stage.name, {}),
        )
        (output,) = stage.outputs
        output.mkdir(parents=True, exist_ok=True)
        (output / SUMMARY_FILE).write_bytes(TypeAdapter(FitSummary).dump_json(summary))

    def _detect(self, config, model):
        if self.gpu is not None:
            return DetectedHardware(hardware=self.gpu, bf16=True)
        return (
            detect_hardware(config, model)
            if config.on_gpu
            else DetectedHardware(hardware=CPU, bf16=False)
        )

    def _measurements(self, stage, models):
        quality = self.quality | (self.test_quality if stage.name == "test" else {})
        return {
            name: measurement(*quality.get(name, quality[name.partition("-")[0]]), count=40)
            for name in models
        }


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    folder = tmp_path_factory.mktemp("base")
    return write_model(folder, max_position_embeddings=2048, eos_token_id=1)


@pytest.fixture(scope="module")
def general(base, tmp_path_factory):
    return prepare_general(None, load_tokenizer(base), tmp_path_factory.mktemp("general"))


@pytest.fixture
def bench(tmp_path, monkeypatch, base, general):
    monkeypatch.setattr(specialize, "general_rows", lambda _: general)
    return Bench(tmp_path, monkeypatch, base)


@pytest.mark.parametrize(("nodes", "gpus"), [(1, 0), (1, 1), (1, 8), (4, 8)])
def test_both_runs_are_valid_and_train_alike(bench, nodes, gpus):
    bench.run(cluster={"nodes": nodes, "gpus_per_node": gpus}, slurm=nodes > 1)
    raft, sft = bench.config("raft"), bench.config("sft")
    for name in ("raft", "sft"):
        check_run(bench.file(name))
    assert (raft.algorithm.kind, sft.algorithm.kind) == ("raft", "sft")
    assert (raft.steps, raft.batch.size) == (sft.steps, sft.batch.size)
    assert (raft.optimizer, raft.data) == (sft.optimizer, sft.data)
    assert sft.data.keep_thinking
    assert (raft.cluster.nodes, raft.cluster.gpus_per_node) == (nodes, gpus)


def test_validation_chooses_the_model_and_the_test_rows_only_report(bench, monkeypatch):
    bench.quality |= {"raft-step-2": (0.8, 0.05), "fit": (0.75, 0.3)}
    bench.test_quality = {"raft": (0.1, 0.9), "fit": (0.9, 0.0)}
    findings = bench.run(steps=4, learning_rate=3e-5, max_tokens=9)
    raft = bench.config("raft")
    assert (raft.steps, raft.optimizer.lr, raft.rollout.max_tokens) == (4, 3e-5, 9)
    assert findings.returned == "raft"
    assert findings.tested["raft"].path.endswith("step-000002")
    chosen = next(one for one in findings.candidates if one.name == "raft-step-2")
    assert f"{chosen.domain_score:.1%}" in findings.verdict
    assert "--rewriter" in findings.choices[0].reason
    monkeypatch.setattr("megadistill.pipelines.delivery.results_page", lambda *_: "")
    (warning,) = deliver(bench.workspace, findings).warnings
    assert "test rows" in warning


def test_only_the_rows_that_training_sees_are_refined(bench, tmp_path, monkeypatch):
    unanswered = [{"id": f"u{n}", "question": f"why {n} ?", "answer": None} for n in range(20)]
    make_world(tmp_path, monkeypatch, ROWS + unanswered)
    rewriter = write_model_config(tmp_path / "model", vocab_size=1000)
    settings = {"rewriter": str(rewriter), "steps": 5}
    findings = bench.run(**settings)
    refined, original = bench.records("raft"), bench.records("sft")
    assert len(refined) == 5 * bench.config("raft").batch.size
    assert [(r.id, r.answer) for r in refined] == [(r.id, f"indeed {r.answer}") for r in original]
    assert [r.id for r in original] != sorted((r.id for r in original), key=lambda n: int(n[1:]))
    for split in ("validation", "test"):
        held_out = (tmp_path / "out" / "data" / f"domain_{split}.jsonl").read_text().splitlines()
        assert held_out
        assert not {json.loads(line)["id"] for line in held_out} & {r.id for r in refined}
    assert findings.choices[0].value.startswith(f"{len(refined)} of {len(refined)}")
    check_run(bench.file("raft"))
    assert bench.run(**settings) == findings
    file = bench.file("refine")
    file.write_text(file.read_text().replace("filter:\n", "filter:\n  tau: 1.0\n"))
    with pytest.raises(ValueError, match=r"refined\.jsonl.*runs/raft"):
        bench.run(**settings)


def test_a_rewriter_without_an_encoder_fails_before_any_measurement(bench, monkeypatch):
    monkeypatch.setattr(specialize_refining, "DEFAULT_ENCODER", "/missing/encoder")
    with pytest.raises(ValueError, match=r"(?s)filter\.encoder.*/missing/encoder.*refine\.yaml"):
        bench.run(rewriter=str(bench.base))
    assert bench.stage_names() == ["lengths"]


def test_by_default_the_best_sft_checkpoint_is_fitted_before_raft_trains(bench):
    bench.quality |= {"sft-step-2": (0.9, 0.6), "fit-1": (0.9, 0.2), "fit-2": (0.9, 0.05)}
    bench.fallbacks = {"fit-1": {"singular sums": 3}, "fit-2": {"too few tokens": 7}}
    findings = bench.run(steps=4)
    assert bench.stage_names() == [
        *("lengths", "answers", "measure", "sft", "validate-sft", "calibration", "fit-1", "fit-2"),
        *("validate-fit", "raft", "validate-raft", "test"),
    ]
    first, second = bench.fits.values()
    assert (first.adds_mistakes, second.adds_mistakes) == (False, True)
    calibration = Calibration.read(first.calibration.path)
    assert [one.path for one in calibration.teachers] == [
        findings.tested["sft"].path,
        str(bench.base),
    ]
    assert findings.tested["sft"].path.endswith("step-000002")
    assert calibration.tokens == default_tokens(spec_of(str(bench.base)))
    assert list(findings.tested) == ["base", "sft", "fit", "raft"]

    outcome = deliver(bench.workspace, findings)
    assert outcome.returned == "fit"
    assert (outcome.model_dir / "model.safetensors").read_text() == str(second.target)
    (caveat,) = [text for text in outcome.caveats if "weight matrices" in text]
    assert "7 of" in caveat
    card = ModelCard.load(outcome.model_dir / "README.md")
    assert "closed form" in card.text
    for text in (card.text, outcome.report.read_text()):
        assert "7 of the weight matrices" in text
        assert "Fit minus SFT" in text
        assert "RAFT minus SFT" in text
    kls = outcome.metrics["general_kl"].figures
    for key, method in (("fit_general_kl_difference", "fit"), ("general_kl_difference", "raft")):
        difference = kls[method].value - kls["sft"].value
        assert outcome.headlines[key].figure.value == pytest.approx(difference)
    assert bench.run(steps=4) == findings


@pytest.mark.parametrize(
    ("method", "runs", "tested"),
    [("fit", ["sft"], ["sft", "fit"]), ("raft", ["raft"], ["raft"]), ("sft", ["sft"], ["sft"])],
)
def test_a_single_method_does_only_its_own_work(bench, method, runs, tested):
    outcome = deliver(findings=bench.run(method=method), workspace=bench.workspace)
    assert outcome.returned == method
    assert list(outcome.models) == ["base", *tested]
    assert [path.name for path in bench.workspace.runs.iterdir()] == runs
    assert bool(bench.fits) == (method == "fit")
    assert ("RAFT" in outcome.summary) == (method == "raft")


@pytest.mark.parametrize(
    ("sft", "returned", "reason"), [((0.1, 0.6), None, "qualifies"), ((0.8, 0.0), "sft", "0.000")]
)
def test_an_sft_model_that_learned_or_lost_nothing_is_not_fitted(bench, sft, returned, reason):
    bench.quality["sft"] = sft
    findings = bench.run(method="fit")
    assert not bench.fits
    assert findings.returned == returned
    (choice,) = [one for one in findings.choices if one.setting == "Fit"]
    assert reason in choice.reason


def test_a_fit_that_loses_the_domain_is_repeated_with_a_lower_general_weight(bench):
    bench.quality |= {"fit": (0.5, 0.05), "fit-weight-0.3": (0.8, 0.1)}
    findings = bench.run(method="fit")
    assert [one.general_weight for one in bench.fits.values()] == [1, 1, 0.3]
    assert findings.returned == "fit"
    assert findings.tested["fit"].path == str(bench.fits["fit-weight-0.3"].target)


def test_a_fit_that_does_not_qualify_is_repeated_whatever_its_domain_score(bench, monkeypatch):
    def without_endings(stage, models):
        results = measure(stage, models)
        for name in results.keys() & {"fit-1", "fit-2"}:
            endless = tuple(replace(answer, ended=False) for answer in results[name].domain)
            results[name] = replace(results[name], domain=endless)
        return results

    measure = candidates.measurements
    monkeypatch.setattr(candidates, "measurements", without_endings)
    findings = bench.run(method="fit")
    assert findings.returned == "fit"
    assert findings.tested["fit"].path == str(bench.fits["fit-weight-0.3"].target)


def test_adapters_are_trained_and_fitted_if_nothing_else_fits_in_memory(bench):
    bench.use_shape(LARGE)
    bench.gpu = replace(GPUS["h100"], memory=28e9)
    findings = bench.run(cluster={"gpus_per_node": 1}, refine=False)
    sft = bench.config("sft")
    assert (sft.student.lora.export, sft.optimizer.lr) == ("merged", 5e-5)
    assert not any("edited" in choice.reason for choice in findings.choices)
    assert findings.returned == "fit"
    assert "raft" not in findings.tested
    assert any("RAFT" in text and "memory" in text for text in findings.caveats)
    with pytest.raises(ValueError, match=r"memory.*--gpus"):
        bench.run(cluster={"gpus_per_node": 1}, method="raft", output=str(bench.folder / "other"))


def test_most_of_a_budget_goes_to_sft_and_its_fit(bench):
    bench.use_shape(SMALL)
    bench.write_rows(LONG_ROWS)
    findings = bench.run(minutes=60)
    seconds = bench.plan()["seconds"]
    assert 42 * 60 < sum(seconds.values()) <= 60 * 60
    assert seconds["train sft"] + seconds["fit 1"] > seconds["train raft"]
    sft, raft = bench.config("sft"), bench.config("raft")
    assert raft.steps * bench.plan()["fits"]["raft"]["step_s"] <= 0.15 * 60 * 60
    assert any(f"is {raft.steps} for RAFT and {sft.steps}" in text for text in findings.caveats)
    bench.run(minutes=60, method="fit", output=str(bench.folder / "alone"))
    assert bench.plan()["steps"] > sft.steps


def test_a_slow_machine_shortens_the_work_and_a_rerun_repeats_that(bench):
    bench.use_shape(SMALL)
    bench.write_rows(LONG_ROWS)
    bench.slowdown = 2.0
    findings = bench.run(minutes=90)
    planned = bench.plan()
    assert planned["fit_rounds"] == 2
    assert list(bench.fits) == ["fit-1"]
    assert bench.config("sft").steps < planned["steps"]
    assert findings.minutes < 1.15 * 90
    bench.slowdown = 1.0
    bench.file("sft").unlink()
    assert replace(bench.run(minutes=90), minutes=findings.minutes) == findings


def test_work_that_version_0_3_planned_finishes_as_it_was_planned(bench):
    decisions = bench.folder / "out" / "decisions"
    decisions.mkdir(parents=True)
    shutil.copy(Path(__file__).with_name("specialize_plan_0.3.json"), decisions / "plan.json")
    (decisions / "steps.json").write_text('{"steps": 9}')
    findings = bench.run()
    assert bench.stage_names() == ["answers", "measure", "raft", "sft", "validate", "test"]
    assert [phase.title for phase in bench.phases] == [
        *("Measuring the base model", "Training with RAFT", "Training with SFT"),
        *("Validating the checkpoints", "Testing"),
    ]
    assert bench.config("raft").steps == bench.config("sft").steps == 9
    assert not bench.config("sft").data.keep_thinking
    assert list(findings.tested) == ["base", "sft", "raft"]
    assert findings.returned == "raft"


@pytest.mark.parametrize(("minutes", "slowdown"), [(30, 1), (30, 2), (45, 2)])
def test_the_work_ends_on_time(bench, minutes, slowdown):
    bench.use_shape(SMALL)
    bench.write_rows(LONG_ROWS)
    bench.slowdown = slowdown
    bench.quality["fit"] = (0.5, 0.05)  # It invites further fits.
    findings = bench.run(minutes=minutes)
    assert findings.minutes + slowdown * DELIVERY_S / 60 <= 1.2 * minutes
    assert findings.returned is not None


@pytest.mark.parametrize(
    ("stage", "returned"), [("fit-1", "raft"), ("fit-2", "fit"), ("raft", "fit"), ("test", "fit")]
)
def test_a_failed_stage_withholds_no_validated_model(bench, stage, returned):
    bench.failing = stage
    findings = bench.run()
    assert findings.returned == returned
    assert [failure.split()[1] for failure in findings.failures] == [stage]
    assert (findings.split == "validation") == (stage == "test")


def test_the_closest_model_is_named_if_none_qualifies(bench):
    bench.quality |= {"sft": (0.1, 0.6), "raft": (0.0, 0.1)}
    findings = bench.run()
    assert (findings.returned, findings.closest) == (None, "sft")


def test_a_tiny_budget_warns_and_gets_the_smallest_plan(bench, caplog):
    with caplog.at_level(logging.WARNING):
        findings = bench.run(minutes=0.5)
    (warning,) = [text for text in findings.caveats if "--minutes 0.5" in text]
    assert warning in caplog.text
    assert bench.config("sft").steps == bench.plan()["steps"] > 4
    assert list(bench.fits) == ["fit-1"]


def test_an_edit_that_makes_the_runs_differ_is_reported(bench):
    bench.run(steps=6)
    bench.file("sft").write_text(bench.file("sft").read_text().replace("\nsteps: 6", "\nsteps: 9"))
    assert any("`steps` is 6 for RAFT and 9" in text for text in bench.run(steps=6).caveats)


def test_rows_without_answers_fail_before_any_work(bench):
    bench.write_rows([{"prompt": row["question"]} for row in ROWS])
    with pytest.raises(ValueError, match=r"--data.*input\.jsonl.*domain\.source\.answer"):
        bench.run()
    assert not bench.phases


def test_a_response_that_leaves_no_room_for_the_prompt_is_rejected(bench):
    with pytest.raises(ValueError, match="max_tokens: found 2000"):
        bench.run(max_tokens=2000)


def test_a_thinking_base_model_has_room_when_it_is_measured_and_in_raft(bench):
    bench.thoughts = {"base": [100, 140]}
    bench.run()
    stages = {stage.name: stage for phase in bench.phases for stage in phase.stages}
    for name in ("measure", "test"):
        arguments = stages[name].shards[0].arguments
        assert min(arguments.domain.max_tokens, arguments.general.max_tokens) > 2 * 140 + 20
    assert bench.config("raft").rollout.max_tokens > 2 * 120 + 20
    check_run(bench.file("raft"))


def test_only_the_best_model_of_each_method_keeps_its_weights(bench):
    findings = bench.run()
    tested = {one.path for one in findings.tested.values()}
    kept = {one.path for one in findings.candidates if Path(one.path, "model.safetensors").exists()}
    assert len(findings.candidates) > len(tested)
    assert kept == tested
    assert bench.run().candidates == findings.candidates
    shutil.rmtree(bench.workspace.root / "stages" / "validate-sft")
    again = bench.run()
    assert again.tested == findings.tested
    assert sum(one.kind == "sft" for one in again.candidates) == 1


def test_a_deleted_model_does_not_win_by_another_estimate_of_the_kl(bench):
    first = bench.run()
    tested = {one.path for one in first.tested.values()}
    for one in first.candidates:
        if one.path not in tested:
            score, kl, *rest = bench.quality[one.kind]
            bench.quality = bench.quality | {one.name: (score, 0.9 * kl, *rest)}
    again = bench.run()
    assert again.candidates != first.candidates
    assert all(Path(path, "model.safetensors").exists() for path in tested)
    assert again.tested == first.tested


def test_a_gpu_that_cannot_train_may_fit_a_finished_run(bench):
    bench.use_shape(LARGE)
    first = bench.run(method="fit", cluster={"gpus_per_node": 8}, slurm=True)
    small = {"gpus_per_node": 1, "gpu_memory_gb": 24}
    assert bench.run(method="fit", cluster=small, slurm=True).tested == first.tested


def test_on_other_hardware_only_the_unfinished_run_is_planned_again(bench):
    bench.use_shape(SMALL)
    bench.run()
    sft = bench.file("sft").read_text()
    shutil.rmtree(bench.workspace.runs / "raft")
    bench.run(cluster={"nodes": 4, "gpus_per_node": 8}, slurm=True)
    assert bench.file("sft").read_text() == sft
    raft = bench.config("raft")
    assert (raft.device, raft.precision, raft.cluster.nodes) == ("cuda", "bf16", 4)
    assert raft.batch.size >= 32


def test_the_thoughts_that_the_references_teach_get_room(bench):
    bench.write_rows(
        [row | {"answer": f"<think> {15 * f'{WORDS} '} </think> {row['answer']}"} for row in ROWS]
    )
    bench.run(method="sft")
    (stage,) = bench.phases[-1].stages
    assert stage.shards[0].arguments.domain.thought_tokens > 15 * len(WORDS.split())


def test_all_facts_are_trained_ten_times_and_the_report_says_what_was_scored(bench):
    bench.write_rows(fact_rows())
    findings = bench.run(method="sft")
    assert bench.config("sft").steps * bench.config("sft").batch.size == 400
    assert "reworded training rows" in all_series(findings)["domain"].metric.scope
    assert any("recall of trained facts" in caveat for caveat in findings.caveats)


def test_mixed_use_is_taught_to_the_model_that_would_be_returned(bench, recover_settings):
    bench.base = Path(recover_settings["base"])
    bench.write_rows(FACTS)
    bench.quality["mixed"] = (0.8, 0.01)
    findings = bench.run(method="fit", mixed_use={"prompts": 144, "steps": 3})
    run = bench.config("mixed-fixed")
    assert list(run.algorithm.branches) == ["general", "domain", "safety", "mixed"]
    assert run.student.path == run.teachers["domain"].path == findings.tested["fit"].path
    assert findings.returned == "mixed"
    assert "mixed-use model is returned" in deliver(bench.workspace, findings).summary
