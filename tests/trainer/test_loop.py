"""The training loop with fake engines and real everything else: order, metrics, stop, resume, end."""

import itertools
import json
import math
import re
import shutil
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, cast

import numpy as np
import pyarrow.parquet as pq
import pytest
import torch
from safetensors.torch import load_file, save_file

from megadistill.algorithms import Mopd, make_algorithm
from megadistill.common.metrics import MetricWriter, read_metrics
from megadistill.config.schema import OptimizerConfig
from megadistill.data.pools import PromptPool
from megadistill.evaluate.heldout import Heldout, teacher_texts
from megadistill.inference.weight_sync.checksum import checksum
from megadistill.launch.rundir import RunDir
from megadistill.models.megatron.trainer import MegatronTrainer
from megadistill.models.megatron.training import Accepts
from megadistill.trainer.draws import Draws
from megadistill.trainer.loop import learning_rate, train
from megadistill.trainer.parts import TrainerParts
from megadistill.trainer.pending import restore_pending
from megadistill.trainer.planning.utilisation import Utilisation
from megadistill.trainer.rollout_log import open_rollout_log
from megadistill.trainer.setup import replica_for
from megadistill.trainer.state import RunState, restore
from megadistill.trainer.weight_sync import send_student
from megadistill.types import FloatArray, Prompt, Rollout, Sample, StepResult, TokenSpan
from tests.helpers.fake_engines import FakeRolloutEngine, FakeTrainerRank
from tests.helpers.tiny import (
    Tree,
    camopd_tree,
    float32,
    make_config,
    make_prompt,
    make_tokenizer,
    vanilla_mopd,
    write_model_config,
)
from tests.tiers import in_tiers
from tests.trainer.collecting import connected

pytestmark = pytest.mark.megatron  # the loop names the real trainer's type


@dataclass
class FakeTrainer(FakeTrainerRank):
    """A trainer whose single weight follows the token weights that it is trained on."""

    rates: list[float] = field(default_factory=list)
    norms: dict[int, float] = field(default_factory=dict)
    """Call of `step` (from 0) -> gradient norm, where it is no ordinary one."""
    before_step: Callable[[], None] = lambda: None

    def step(
        self, samples: Sequence[Sample], loss: object, *, learning_rate: float, accepts: Accepts
    ) -> StepResult:
        self.before_step()
        usual = 2.0 if samples[0].span.token_ids_N[-1] % 2 else 0.5
        norm = self.norms.get(len(self.rates), usual)
        self.rates.append(learning_rate)
        tails = [sample.span.token_ids_N[-sample.span.num_scored :] for sample in samples]
        logprobs = [float32(self.weights - tail_R) for tail_R in tails]
        total = sum(float(sample.weights_R.sum()) for sample in samples)
        taken = accepts(total, norm)
        self.weights += learning_rate * total if taken else 0
        return StepResult(
            loss=total,
            grad_norm=norm,
            taken=taken,
            learning_rate=learning_rate,
            num_tokens=sum(len(sample.span.token_ids_N) for sample in samples),
            metrics={"train/entropy_sum": 6.0, "train/rows": 4.0},
            logprobs=logprobs,
        )

    def score(self, model: str, spans: Sequence[TokenSpan]) -> list[FloatArray]:
        scores = super().score(model, spans)
        return [one + np.float32(self.weights) for one in scores] if model == "student" else scores

    def sketch(self, samples: Sequence[Sample], loss: object, *, exact: bool = False) -> FloatArray:
        """A direction that follows samples and weight, so that any cosine occurs."""
        total = sum(float(sample.weights_R.sum()) for sample in samples)
        angle = 9 * total * (1 + 50 * self.weights)
        return float32([np.cos(angle), np.sin(angle)])

    def measure(self, samples: Sequence[Sample], loss: object) -> dict[str, float]:
        raise AssertionError("no algorithm here asks for sums before the step")

    def hf_tensors(self) -> Iterator[tuple[str, torch.Tensor]]:
        yield "model.weight", torch.tensor([self.weights], dtype=torch.float64)

    def memory_gib(self) -> float:
        return 1.5

    def weights_gib(self) -> tuple[float, float]:
        return 0.5, 1.0


class AgreeingEngine(FakeRolloutEngine):
    """Its log-probs are those of the trainer, so that nothing is masked."""

    def __init__(self, trainer: FakeTrainer) -> None:
        super().__init__()
        self.trainer = trainer
        self.weight = 0.0
        self.error = 0.0

    def respond(self, seed: int, cut: bool) -> tuple[list[int], list[float]]:
        ids, _ = super().respond(seed, cut)
        return ids, [self.weight - token + self.error for token in ids]

    def publish(self, version: int, files: Sequence[Path], checksum: str) -> None:
        super().publish(version, files, checksum)
        self.weight = self.trainer.weights


def make_pool(name: str) -> PromptPool:
    prompts = [make_prompt(f"{name}-{index}", pool=name) for index in range(10)]
    return PromptPool(name=name, train=prompts[2:], heldout=prompts[:2], num_dropped=0, seed=0)


POOLS = {name: make_pool(name) for name in ("general", "medical")}
OFFSETS = {"general": 0.5, "domain": 0.25}


@dataclass
class Stage:
    """One attempt at a run, with its fakes at hand."""

    parts: TrainerParts
    state: RunState
    trainer: FakeTrainer
    engines: AgreeingEngine

    @property
    def run(self) -> RunDir:
        return self.parts.run

    def train(self) -> Stage:
        train(self.parts, self.state)
        return self

    @property
    def rows(self) -> list[dict[str, Any]]:
        return read_metrics(self.run.metrics_file)


def attempt(folder: Path, **changes: Any) -> Stage:
    """Assemble a run in `folder` as `assemble` does, around fake engines."""
    return assemble(begin_attempt(folder, **changes), FakeTrainer(dict(OFFSETS)))


def begin_attempt(folder: Path, **changes: Any) -> RunDir:
    teachers: Tree = {name: {"path": str(folder / name)} for name in ("general", "domain")}
    for name in teachers:
        save_file({}, write_model_config(folder / name) / "model.safetensors")
    heldout = {"all": {"pool": "medical", "teacher": "domain", "prompts": 2}}
    settings: Tree = {
        "runs_dir": str(folder / "runs"),
        "student": teachers["domain"],
        "teachers": teachers,
        "evaluate": {"every": 2, "heldout": heldout},
        "checkpoint": {"every": 2, "keep": 1},
        "optimizer": {"lr": 0.01, "warmup_steps": 1},
        "steps": 5,
    }
    config = make_config(camopd_tree(**settings | changes))
    run = RunDir.of(config)
    run.create(config)
    run.begin_attempt()
    return run


def assemble(run: RunDir, trainer: FakeTrainer) -> Stage:
    """Assemble one rank of a run."""
    config = run.load_config()
    state = restore(run, trainer, config)
    engines = trainer.broadcast(AgreeingEngine(trainer))
    algorithm = make_algorithm(config, make_tokenizer([]), state.algorithm)
    assert isinstance(algorithm, Mopd)
    replica = replica_for(trainer, algorithm)
    metrics = None
    if trainer.is_writer:
        metrics = MetricWriter(run.metrics_file, config.log, config.name, state.step)
    parts = TrainerParts(
        run=run,
        config=config,
        trainer=cast(MegatronTrainer, trainer),
        algorithm=algorithm,
        **connected(Draws(algorithm, POOLS), trainer, replica, engines, config, state.cursors),
        metrics=metrics,
        rollout_log=open_rollout_log(run, replica),
    )
    restore_pending(parts, state)

    def sample(teacher: str, prompts: Sequence[Prompt], max_tokens: int) -> list[Rollout]:
        seeds = [0] * len(prompts)
        return trainer.broadcast(
            parts.sampler.generate(prompts, seeds, max_tokens) if parts.sampler else []
        )

    file = run.path / "state" / "heldout.json"
    texts = teacher_texts(config.evaluate.heldout, POOLS, file, sample, trainer)
    parts = replace(parts, heldout=Heldout(texts=texts, teachers={"all": "domain"}))
    if state.step:
        send_student(parts, state.step)
    return Stage(parts, state, trainer, engines)


def numbers(row: Mapping[str, Any]) -> dict[str, Any]:
    """A row of metrics without what depends on the clock."""
    return {
        key: value
        for key, value in row.items()
        if not key.startswith(("time/", "switch/")) and not key.endswith("per_s")
    }


def test_a_run_takes_all_steps_and_is_marked_done(tmp_path: Path) -> None:
    stage = attempt(tmp_path).train()
    assert len(stage.trainer.rates) == 5
    progress = stage.run.read_progress()
    assert (progress.step, progress.steps, progress.done) == (5, 5, True)


def test_a_run_is_marked_done_before_it_waits_for_wandb(tmp_path, monkeypatch):
    stage = attempt(tmp_path, steps=2)
    was_done = []
    monkeypatch.setattr(
        MetricWriter, "close", lambda _: was_done.append(stage.run.read_progress().done)
    )
    stage.train()
    assert was_done == [True]


def test_a_step_with_a_non_finite_gradient_is_skipped(tmp_path: Path) -> None:
    stage = attempt(tmp_path, checks={"max_skipped_steps": 1})
    stage.trainer.norms = {1: math.nan}
    rows = stage.train().rows
    assert [row.get("skipped") for row in rows] == [None, None, 1.0, None, None, None]
    first, second, third, *_ = [checksum for _, _, checksum in stage.engines.published]
    assert first == second != third


def test_a_run_stopped_by_bad_steps_saves_its_state_and_can_resume(
    tmp_path: Path,
) -> None:
    """Two of three may be left out; the run began to save every second step."""
    checks = {"max_skipped_steps": 1}
    stage = attempt(tmp_path, checks=checks)
    stage.trainer.norms = dict.fromkeys((2, 3), math.inf)
    with pytest.raises(FloatingPointError, match=r"gradient norm .* inf") as ended:
        stage.train()
    (note,) = ended.value.__notes__
    assert re.search(r"\b1 .*checks\.max_skipped_steps", note)
    weights, again = stage.trainer.weights, attempt(tmp_path, checks=checks)
    assert (again.state.step, again.trainer.weights) == (3, weights)
    assert again.state.guard == {"skipped": 1, "streaks": {"general": [[]]}}
    assert again.train().run.read_progress().done


def test_every_step_samples_from_the_latest_weights(tmp_path: Path) -> None:
    stage = attempt(tmp_path).train()
    for step in range(5):
        rows = pq.read_table(stage.run.rollout_file(step + 1)).to_pylist()
        assert {row["policy_version"] for row in rows} == {step}
    assert [version for version, _, _ in stage.engines.published] == [1, 2, 3, 4, 5]
    assert stage.engines.published[-1][2] == checksum(stage.trainer.hf_tensors())


def test_weights_are_published_as_files_when_configured(tmp_path: Path) -> None:
    stage = attempt(tmp_path, rollout={"weight_sync": "files"}).train()
    _, files, found = stage.engines.published[-1]
    assert float(load_file(files[0])["model.weight"]) == stage.trainer.weights
    assert found == checksum(stage.trainer.hf_tensors())
    assert stage.rows[-1]["publish/gb"] == files[0].stat().st_size / 1e9


def test_a_teacher_evicted_by_evaluation_is_prefetched_again(tmp_path: Path) -> None:
    stage = attempt(tmp_path, steps=4)
    stage.train()
    # For the step that would follow: while the last one trains, and after it was measured.
    assert stage.trainer.fetched == ["general", "general"]


def test_a_probe_shows_gradients_and_changes_nothing_else(tmp_path: Path) -> None:
    plain = attempt(tmp_path / "plain", steps=4).train().rows
    heldout = {"all": {"pool": "medical", "teacher": "domain", "prompts": 2}}
    probe = {"every": 2, "prompts": 3}
    evaluate = {"every": 2, "heldout": heldout, "gradients": probe}
    probed = attempt(tmp_path / "probed", steps=4, evaluate=evaluate).train().rows
    for row, expected in zip(probed, plain, strict=True):
        found = {key: value for key, value in numbers(row).items() if key.startswith("probe/")}
        assert numbers(row) == numbers(expected) | found
        assert bool(found) == (row["step"] in (2, 4))
    assert 0 < probed[4]["probe/general/coherence"] < 1.001
    assert probed[4]["probe/general_domain_conflict"] == 0.25


def test_fp8_scoring_is_disabled_permanently_when_over_budget(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    # All gaps of these models are alike, so that rounding alone decides on their order.
    checks = {"fp8_every": 2, "fp8_prompts": 3, "fp8_rank_flips": 1.0}
    stage = attempt(tmp_path, steps=8, checks=checks)
    stage.trainer.scores_fp8, stage.trainer.fp8_error = True, 0.015625
    stage.engines.before_generate = lambda: (
        setattr(stage.trainer, "fp8_error", -0.5) if stage.engines.version == 3 else None
    )
    stage.train()
    errors = {r["step"]: r["fp8/mean_gap_error"] for r in stage.rows if "fp8/mean_gap_error" in r}
    assert errors == pytest.approx({1: 0.015625, 3: 0.015625, 5: -0.5}, abs=1e-5)
    assert re.search(r"mean_gap_error.* -0\.5000.*fp8_mean_gap_error.* 0\.02", caplog.text)
    assert not stage.trainer.scores_fp8
    assert not attempt(tmp_path, steps=8, checks=checks).state.scores_fp8, "nor after a resume"


def test_exceeding_the_fp8_budget_can_stop_the_run(tmp_path: Path) -> None:
    stage = attempt(tmp_path, checks={"fp8_over_budget": "refuse"})
    stage.trainer.scores_fp8, stage.trainer.fp8_error = True, 0.5
    with pytest.raises(RuntimeError, match=r"0\.02.*checks\.fp8_over_budget=bf16"):
        stage.train()
    assert not stage.trainer.rates


def test_metrics_begin_before_training_and_have_a_line_for_every_step(tmp_path: Path) -> None:
    rows = attempt(tmp_path).train().rows
    assert [row["step"] for row in rows] == [0, 1, 2, 3, 4, 5]
    assert [row["branch"] for row in rows] == [
        "start", "general", "general", "general", "domain", "general",
    ]  # fmt: skip
    for row in rows[1:]:
        assert row["entropy"] == 1.5
        assert row["clipped"] == float(row["grad_norm"] > 1)
        assert row["memory/trainer_gib"] == 1.5
        assert {"time/step", "time/rollout", "time/score", "time/train", "time/publish"} <= set(row)
    assert {row["clipped"] for row in rows[1:]} == {0.0, 1.0}


def test_heldout_is_measured_at_the_start_at_intervals_and_at_the_end(tmp_path: Path) -> None:
    stage = attempt(tmp_path).train()
    measured = {row["step"]: row.get("heldout/all/forward_kl") for row in stage.rows}
    assert [step for step, value in measured.items() if value is not None] == [0, 2, 4, 5]
    assert measured[0] == 0.0
    assert measured[5] == pytest.approx(stage.trainer.weights)


def test_a_degraded_domain_is_logged_when_it_appears_and_again_at_the_end(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    stage = attempt(tmp_path)
    stage.trainer.before_step = lambda: setattr(stage.trainer, "weights", 0.5)
    rows = stage.train().rows
    assert (rows[0]["texts/all/tokens"], rows[0]["texts/all/truncated"]) == (3, 0)
    logged = [line for line in caplog.messages if "branch domain, step 2" in line]
    assert ["optimizer.lr" in line for line in logged] == [True, False]
    assert logged[-1] == caplog.messages[-1]


def test_a_resumed_run_repeats_its_kl_and_warnings_in_the_log_and_in_wandb(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    stopped = attempt(tmp_path)
    stopped.trainer.before_step = lambda: setattr(stopped.trainer, "weights", 0.5)
    stopped.engines.before_generate = lambda: (
        stopped.run.request_stop("time limit") if len(stopped.rows) == 2 else None
    )
    stopped.train()
    caplog.clear()
    caplog.set_level("INFO", "megadistill.trainer.loop")
    shown: list[Mapping[str, str]] = []
    monkeypatch.setattr(MetricWriter, "show_warnings", lambda _, warnings: shown.append(warnings))
    attempt(tmp_path).train()
    kl, warning = [r.message for r in caplog.records if r.name == "megadistill.trainer.loop"][:2]
    assert "step 2: all 0.000 -> " in kl
    assert "branch domain, step 2" in warning
    assert list(shown[0].values()) == [warning]


def test_checkpoints_are_saved_at_the_configured_interval_and_at_the_end(tmp_path: Path) -> None:
    stage = attempt(tmp_path, checkpoint={"every": 2, "keep": 9}).train()
    assert [step for step, _ in stage.run.whole_checkpoints()] == [2, 4, 5]


def test_a_stop_request_saves_a_checkpoint_and_exits(tmp_path: Path) -> None:
    stage = attempt(tmp_path, checkpoint={"every": 100})
    stage.engines.before_generate = lambda: (
        stage.run.request_stop("time limit") if len(stage.rows) == 3 else None
    )
    stage.train()
    assert [step for step, _ in stage.run.whole_checkpoints()] == [3]
    assert not stage.run.read_progress().done
    assert not stage.run.export.exists()


FAMILY: Tree = {
    "kind": "mopd",
    "branches": {
        "general": {"pool": "general", "teacher": "general"},
        "medical": {"pool": "medical", "teacher": "domain", "role": "preserve", "mass": 0.9},
    },
}
LEARNING: dict[str, Tree] = {
    "camopd": {},
    "velocity": {
        "algorithm": FAMILY
        | {"schedule": {"kind": "velocity", "every": 1, "first": 1, "jitter": 0.9}},
        "batch": {"size": 9},
    },
    "gap": {"algorithm": FAMILY | {"schedule": {"kind": "gap"}, "normalise": "share"}},
    "relaxed": {
        "algorithm": FAMILY
        | {"advantage": {"floor": 0.3}, "tokens": {"kind": "entropy", "explore": 0.6}}
    },
    "counteraction": {
        "algorithm": FAMILY | {"schedule": {"kind": "counteraction", "every": 1, "prompts": 3}}
    },
    "carry": {"rollout": {"tail": "carry", "carry": {"after": 0.5}}},
    "selectkd": {"algorithm": FAMILY | {"tokens": {"kind": "accepted", "rule": "sampled"}}},
}
"""What a run may remember from step to step."""
AHEAD: Tree = {"rollout": {"max_staleness": 1}, "checks": {"max_skipped_steps": 1}}


@pytest.mark.parametrize(
    ("learns", "max_staleness"),
    [*itertools.product(LEARNING, (0, 1)), ("camopd", 2), ("gap", 3)],
)
@pytest.mark.parametrize("stop_at", in_tiers([1, 2, 4, 5], extended=[1, 4]))
def test_a_stopped_and_resumed_run_matches_an_uninterrupted_run(
    tmp_path: Path, stop_at: int, max_staleness: int, learns: str
) -> None:
    stale: Tree = {"rollout": {"max_staleness": max_staleness}} | LEARNING[learns]
    whole = attempt(tmp_path / "whole", **stale).train()
    stopped = attempt(tmp_path / "stopped", **stale)
    stopped.trainer.before_step = lambda: (
        stopped.run.request_stop("asked") if len(stopped.rows) == stop_at else None
    )
    stopped.train()
    resumed = attempt(tmp_path / "stopped", **stale)
    assert resumed.state.step == stop_at
    resumed.train()
    assert [numbers(row) for row in resumed.rows] == [numbers(row) for row in whole.rows]
    assert resumed.trainer.weights == whole.trainer.weights
    assert resumed.run.read_progress().done


def test_weights_are_synced_at_the_staleness_interval(tmp_path: Path) -> None:
    stage = attempt(tmp_path, rollout={"max_staleness": 3}, steps=8).train()
    versions: list[int] = []
    for step in range(8):
        rows = pq.read_table(stage.run.rollout_file(step + 1)).to_pylist()
        versions += {row["policy_version"] for row in rows}
    assert versions == [0, 0, 0, 0, 3, 3, 3, 6]
    assert [version for version, _, _ in stage.engines.published] == [3, 6]


def test_a_run_resumed_between_weight_syncs_samples_from_the_restored_weights(
    tmp_path: Path,
) -> None:
    stale: Tree = {"rollout": {"max_staleness": 3}}
    attempt(tmp_path, **stale, steps=5).train()
    stage = attempt(tmp_path, **stale, steps=8).train()
    rows = [pq.read_table(stage.run.rollout_file(step)).to_pylist()[0] for step in (6, 7, 8)]
    assert [row["policy_version"] for row in rows] == [5, 6, 6]


@pytest.mark.parametrize("max_staleness", [0, 1])
def test_carried_responses_keep_their_branch_in_a_shared_pool(
    tmp_path: Path, max_staleness: int
) -> None:
    """The pool's eight prompts are drawn in two steps, with a resume between them."""
    branches = {name: {"pool": "general", "teacher": name} for name in OFFSETS}
    settings: Tree = {
        "algorithm": {"kind": "mopd", "branches": branches},
        "rollout": {
            "tail": "carry",
            "max_staleness": max_staleness,
            "carry": {"after": 0.5, "max_carries": 1},
        },
        "steps": 2,
    }
    stopped = attempt(tmp_path, **settings)
    stopped.run.request_stop("asked")
    assert stopped.train().rows[-1]["rollout/carried"] == 2
    run = attempt(tmp_path, **settings).train().run
    rows = [row for file in run.rollout_files() for row in pq.read_table(file).to_pylist()]
    drawn = [prompt.id for prompt in POOLS["general"].draw(0, 8)]
    expected = dict(zip(drawn, ["general", "general", "domain", "domain"] * 2, strict=True))
    assert {row["prompt_id"]: row["branch"] for row in rows} == expected


def test_responses_keep_their_branch_after_a_skipped_step(tmp_path: Path) -> None:
    """Prompts are drawn a step ahead, by shares that change with every step."""
    stage = attempt(tmp_path, **LEARNING["velocity"], **AHEAD, steps=12)
    stage.trainer.norms = {4: math.nan}
    stage.train()
    drawn = []
    for step in range(1, 13):
        rows = pq.read_table(stage.run.rollout_file(step)).to_pylist()
        assert {(row["branch"], row["pool"]) for row in rows} == {
            ("general",) * 2,
            ("medical",) * 2,
        }
        drawn.append(sum(row["branch"] == "general" for row in rows))
    assert len(set(drawn[5:])) > 1


def test_the_counteraction_schedule_reorders_branches_without_changing_prompts(
    tmp_path: Path,
) -> None:
    """What is sampled aside is the same prompts with other seeds, and moves no cursor."""
    counteraction = LEARNING["counteraction"] | {"steps": 24}
    rows = attempt(tmp_path / "follows", **counteraction).train().rows[1:]
    order = [row["branch"] for row in rows]
    assert len({row["schedule/repeats"] for row in rows}) > 2
    assert order != (["general"] * 3 + ["medical"]) * 6
    for row in rows:
        cosine = row["schedule/cosine"]
        assert row["probe/general_medical_cosine"] == cosine
        assert np.sign(row["probe/general_medical_dot"]) == np.sign(cosine)
        assert row["time/probe"] > 0
    stage = attempt(tmp_path / "asked", **counteraction).train()
    aside = [prompts for prompts, _, limit in stage.engines.asked if len(prompts) == 6]
    assert len(aside) == 24
    assert all(prompts == aside[0] for prompts in aside)
    cursors = stage.parts.collector.cursors
    size = stage.parts.config.batch.size
    counts = {name: size * order.count(name) for name in ("general", "medical")}
    assert cursors == counts


class Killed(BaseException):
    """Stands for SIGKILL: nothing may catch it."""


@pytest.mark.parametrize("learns", ["camopd", "counteraction"])
@pytest.mark.parametrize("kill_at", [1, 2, 3, 5])
def test_a_killed_run_repeats_its_unsaved_steps(tmp_path: Path, kill_at: int, learns: str) -> None:
    whole = attempt(tmp_path / "whole", **LEARNING[learns]).train()
    killed = attempt(tmp_path / "killed", **LEARNING[learns])

    def kill() -> None:
        if len(killed.rows) == kill_at:
            raise Killed

    killed.engines.before_generate = kill
    with pytest.raises(Killed):
        killed.train()
    resumed = attempt(tmp_path / "killed", **LEARNING[learns])
    assert resumed.state.step == (kill_at - 1) // 2 * 2
    resumed.train()
    assert [numbers(row) for row in resumed.rows] == [numbers(row) for row in whole.rows]


def test_the_final_student_is_exported_with_its_configuration(tmp_path: Path) -> None:
    stage = attempt(tmp_path).train()
    tensors = load_file(stage.run.export / "model.safetensors")
    assert float(tensors["model.weight"]) == stage.trainer.weights
    assert json.loads((stage.run.export / "config.json").read_text())["model_type"] == "llama"
    card = (stage.run.export / "README.md").read_text()
    assert "scaled recovery. 5 steps on 4 prompts each.\n" in card
    assert "| algorithm.general.scale | 2.0 |\n" in card
    (held_out,) = (line for line in card.splitlines() if line.startswith("| all | student"))
    assert len(held_out.split(" ± ")) == 3  # before and after, each with its error


def test_the_export_is_written_to_the_configured_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MEGADISTILL_CACHE", str(tmp_path / "cache"))
    stage = attempt(tmp_path, checkpoint={"export_dir": "cache:student"}).train()
    written = tmp_path / "cache" / "student" / "model.safetensors"
    assert written.exists()
    assert not stage.run.export.exists()
    # Killed before it could say that it is done, the run finds its own.
    attempt(tmp_path, checkpoint={"export_dir": "cache:student"}).train()
    # Another run that had begun before this one was done finds what is not its own.
    late = attempt(tmp_path, name="late", seed=1, checkpoint={"export_dir": "cache:student"})
    with pytest.raises(ValueError, match=r"checkpoint\.export_dir: .*student"):
        late.train()


def test_the_last_checkpoint_is_complete_before_the_export_can_fail(tmp_path, monkeypatch):
    stage = attempt(tmp_path)
    waits = []
    monkeypatch.setattr(type(stage.trainer), "await_save", lambda _, wait: waits.append(wait))
    monkeypatch.setattr("megadistill.trainer.loop.export_final", lambda parts: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        stage.train()
    assert waits[-1]


def test_a_run_may_leave_out_the_export(tmp_path: Path) -> None:
    stage = attempt(tmp_path, checkpoint={"export": False}).train()
    assert stage.run.read_progress().done
    assert not stage.run.export.exists()


def test_students_are_exported_during_training(tmp_path: Path) -> None:
    seen: dict[int, float] = {}
    stage = attempt(tmp_path, checkpoint={"every": 1, "export_every": 2})

    def look() -> None:
        seen[len(stage.rows) - 1] = stage.trainer.weights

    stage.engines.before_generate = look
    stage.train()
    exports = {path.name: path for path in stage.run.exports.iterdir()}
    assert sorted(exports) == ["step-000002", "step-000004"]
    for step in (2, 4):
        tensors = load_file(exports[f"step-{step:06d}"] / "model.safetensors")
        assert float(tensors["model.weight"]) == seen[step]
    assert (exports["step-000002"] / "config.json").exists()


def test_an_export_missed_due_to_a_kill_is_written_on_resume(tmp_path: Path) -> None:
    kept = {"every": 2, "export_every": 2}
    killed = attempt(tmp_path, checkpoint=kept)

    def kill() -> None:
        if len(killed.rows) == 3:
            raise Killed

    killed.engines.before_generate = kill
    with pytest.raises(Killed):
        killed.train()
    shutil.rmtree(killed.run.step_export(2))
    resumed = attempt(tmp_path, checkpoint=kept)
    weight = resumed.trainer.weights
    resumed.train()
    tensors = load_file(resumed.run.step_export(2) / "model.safetensors")
    assert float(tensors["model.weight"]) == weight


def test_a_run_without_export_every_exports_nothing_before_its_end(tmp_path: Path) -> None:
    assert not attempt(tmp_path).train().run.exports.exists()


def test_a_finished_run_started_again_changes_nothing(tmp_path: Path) -> None:
    first = attempt(tmp_path).train()
    before = (first.run.export / "model.safetensors").stat().st_mtime_ns
    again = attempt(tmp_path).train()
    assert again.trainer.rates == []
    assert [numbers(row) for row in again.rows] == [numbers(row) for row in first.rows]
    assert (again.run.export / "model.safetensors").stat().st_mtime_ns == before


def test_a_rollout_logprob_mismatch_stops_the_run_before_its_first_step(
    tmp_path: Path,
) -> None:
    stage = attempt(tmp_path)
    stage.engines.error = 0.5
    with pytest.raises(RuntimeError, match=r"log_ratio_absolute is 0\.5000"):
        stage.train()
    assert stage.trainer.rates == []
    assert stage.engines.published == []


VANILLA = vanilla_mopd()


def test_logprobs_from_the_training_pass_are_logged_and_stored(tmp_path: Path) -> None:
    """The rollout engine is off by 0.01, which neither gap nor store may show."""
    stage = attempt(tmp_path, algorithm=VANILLA, steps=2, optimizer={"lr": 1e-9})
    stage.engines.error = 0.01
    row = stage.train().rows[1]
    assert "student" not in [model for model, _ in stage.trainer.asked]
    assert row["general/gap"] == pytest.approx(0.5, abs=1e-6)
    assert row["domain/gap"] == pytest.approx(0.25, abs=1e-6)
    assert row["general/log_ratio_absolute"] == pytest.approx(0.01, abs=1e-6)
    for stored in pq.read_table(stage.run.rollout_file(1)).to_pylist():
        assert stored["student_logprobs"] == [-token for token in stored["response_ids"]]


class Counting(Utilisation):
    """Says of how many samples it is asked."""

    def __init__(self) -> None:
        """Measures nothing."""

    def metrics(self, samples: Sequence[Sample], seconds: float) -> dict[str, float]:
        return {"train/mfu": len(samples)}


def test_zero_weight_samples_are_excluded_from_the_step(tmp_path: Path) -> None:
    """The student starts as its domain teacher: what it wrote there has no gap."""
    stage = attempt(tmp_path, algorithm=VANILLA | {"importance": {"kind": "mis"}}, steps=2)
    stage.trainer.offsets["domain"] = 0.0
    stage.parts = replace(stage.parts, utilisation=Counting())
    trained = stage.train().rows[1]
    rows = pq.read_table(stage.run.rollout_file(1)).to_pylist()
    assert len({row["branch"] for row in rows}) == 2
    general = [row for row in rows if row["branch"] == "general"]
    assert trained["train/tokens"] == (3 + 3) * len(general)
    assert trained["train/mfu"] == len(general)


def test_a_rollout_logprob_mismatch_in_the_first_training_pass_stops_the_run(
    tmp_path: Path,
) -> None:
    stage = attempt(tmp_path, algorithm=VANILLA)
    stage.engines.error = 0.5
    with pytest.raises(RuntimeError, match=r"log_ratio_absolute is 0\.5000"):
        stage.train()
    assert stage.engines.published == []
    assert stage.run.checkpoints() == []


def rates(num_steps: int, **settings: Any) -> list[float]:
    config = OptimizerConfig(lr=1.0, **settings)
    return [learning_rate(config, step, num_steps) for step in range(num_steps)]


def test_the_learning_rate_is_constant_by_default() -> None:
    assert rates(4) == [1.0] * 4


def test_warm_up_is_linear_and_ends_at_the_peak() -> None:
    assert rates(6, warmup_steps=3) == pytest.approx([0.25, 0.5, 0.75, 1.0, 1.0, 1.0])


def test_linear_decay_would_reach_zero_one_step_after_the_last() -> None:
    assert rates(4, decay="linear") == pytest.approx([1.0, 0.75, 0.5, 0.25])


def test_cosine_decay_is_half_way_in_the_middle() -> None:
    found = rates(8, decay="cosine")
    assert found[0] == 1.0
    assert found[4] == pytest.approx(0.5)
    assert found[2] == pytest.approx(0.5 * (1 + np.sqrt(0.5)))
    assert 0 < found[7] < 0.05


@pytest.mark.parametrize("decay", ["linear", "cosine"])
def test_decay_begins_after_warm_up(decay: str) -> None:
    found = rates(10, warmup_steps=2, decay=decay)
    assert found[2] == max(found) == 1.0
    assert found == sorted(found[:3]) + sorted(found[3:], reverse=True)


def test_warm_up_longer_than_the_run_never_peaks() -> None:
    assert rates(2, warmup_steps=3, decay="cosine") == pytest.approx([0.25, 0.5])


def test_the_loop_applies_the_schedule(tmp_path: Path) -> None:
    stage = attempt(tmp_path).train()
    assert stage.trainer.rates == pytest.approx([0.005, 0.01, 0.01, 0.01, 0.01])
    assert [row["learning_rate"] for row in stage.rows[1:]] == stage.trainer.rates
