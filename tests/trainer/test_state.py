"""Saving and restoring a run with a fake trainer, on one rank and on two."""

import json
import logging
import re
import threading
from pathlib import Path
from typing import Any

import pytest

from megadistill.config import RunConfig
from megadistill.launch.rundir import WHOLE, RunDir, is_whole
from megadistill.trainer.state import RunState, fingerprint, restore, save
from tests.helpers.fake_engines import FakeTrainerRank
from tests.helpers.tiny import camopd_tree, make_config


@pytest.fixture
def config(tmp_path: Path) -> RunConfig:
    """A run whose student and teachers are files below `tmp_path`."""
    for name in ("general", "domain"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "config.json").write_text(json.dumps({"name": name}))
        (tmp_path / name / "model.safetensors").write_bytes(name.encode() * 10)
    teachers = {name: {"path": str(tmp_path / name)} for name in ("general", "domain")}
    return make_config(camopd_tree(student=teachers["domain"], teachers=teachers))


@pytest.fixture
def run(tmp_path: Path, config: RunConfig) -> RunDir:
    """The directory of that run, before its first attempt."""
    run = RunDir(tmp_path / "run")
    run.create(config)
    return run


def train_to(run: RunDir, config: RunConfig, steps: int, keep: int = 9) -> RunState:
    """Pretend to train: weights equal the step; a checkpoint after each."""
    trainer = FakeTrainerRank()
    state = restore(run, trainer, config)
    for step in range(state.step, steps):
        trainer.weights = step + 1
        state = state.after(step, {"general": 4 * (step + 1)}, {})
        save(run, trainer, state, keep)
    return state


def test_a_new_run_starts_at_step_zero_and_fingerprints_its_models(
    run: RunDir, config: RunConfig
) -> None:
    state = restore(run, FakeTrainerRank(), config)
    assert (state.step, dict(state.cursors)) == (0, {})
    assert set(state.models) == {"student", "teachers.general", "teachers.domain"}
    assert state.models["student"] == state.models["teachers.domain"]
    assert state.models["student"] != state.models["teachers.general"]


def test_a_saved_state_is_restored_with_the_weights(run: RunDir, config: RunConfig) -> None:
    saved = train_to(run, config, steps=3)
    trainer = FakeTrainerRank()
    assert restore(run, trainer, config) == saved
    assert trainer.weights == 3
    assert saved.cursors == {"general": 12}


def test_an_incomplete_checkpoint_falls_back_to_the_previous_one(
    run: RunDir, config: RunConfig, caplog: pytest.LogCaptureFixture
) -> None:
    train_to(run, config, steps=3)
    (run.checkpoint(3) / "rank-0.txt").unlink()
    trainer = FakeTrainerRank()
    with caplog.at_level(logging.WARNING):
        state = restore(run, trainer, config)
    assert (state.step, trainer.weights) == (2, 2)
    assert re.search(r"step-000003 .*damaged", caplog.text)


def test_several_incomplete_checkpoints_are_skipped(run: RunDir, config: RunConfig) -> None:
    train_to(run, config, steps=4)
    for step in (2, 3, 4):
        (run.checkpoint(step) / "extra.json").write_text("{")
    (run.checkpoint(3) / WHOLE).write_bytes(b"\xff")
    assert restore(run, FakeTrainerRank(), config).step == 1


def test_a_corrupt_checkpoint_with_the_right_file_sizes_is_skipped(
    run: RunDir, config: RunConfig, caplog: pytest.LogCaptureFixture
) -> None:
    """As a crash leaves it when the disk had the new size but not yet the data."""
    train_to(run, config, steps=3)
    (run.checkpoint(3) / "rank-0.txt").write_text("\0")
    assert is_whole(run.checkpoint(3))
    assert restore(run, FakeTrainerRank(), config).step == 2
    assert re.search(r"step-000003 .*: rank-0\.txt", caplog.text)


def test_a_new_checkpoint_replaces_corrupt_ones(run: RunDir, config: RunConfig) -> None:
    """They count as whole by their sizes, and as newer."""
    train_to(run, config, steps=3)
    for step in (2, 3):
        (run.checkpoint(step) / "rank-0.txt").write_text("\0")
    train_to(run, config, steps=2, keep=1)
    assert restore(run, FakeTrainerRank(), config).step == 2
    assert run.checkpoints() == [run.checkpoint(2)]


def test_a_run_killed_during_its_first_save_restarts_from_step_zero(
    run: RunDir, config: RunConfig
) -> None:
    train_to(run, config, steps=1)
    run.write_progress({"step": 1})  # logged before the checkpoint that a kill left unfinished
    (run.checkpoint(1) / WHOLE).unlink()
    assert restore(run, FakeTrainerRank(), config).step == 0


@pytest.mark.parametrize("damage", ["content", "mark"])
def test_a_run_with_only_corrupt_checkpoints_requires_start_over(
    run: RunDir, config: RunConfig, damage: str
) -> None:
    train_to(run, config, steps=3)
    run.write_progress({"step": 4})
    for directory in run.checkpoints():
        (directory / (WHOLE if damage == "mark" else "rank-0.txt")).unlink()
    with pytest.raises(ValueError, match=r"checkpoint\.start_over=true") as caught:
        restore(run, FakeTrainerRank(), config)
    assert re.search(r"step-000002 .*: not finished", str(caught.value))
    assert re.search(r"step-000003 .*: not finished", str(caught.value))
    text = run.config_file.read_text()
    run.config_file.write_text(text.replace("start_over: false", "start_over: true"))
    assert restore(run, FakeTrainerRank(), config).step == 0


def test_a_save_that_fails_leaves_the_last_checkpoint(run: RunDir, config: RunConfig) -> None:
    class FullDisk(FakeTrainerRank):
        def save(self, *_: Any) -> None:
            raise OSError("no space left")

    state = train_to(run, config, steps=2)
    with pytest.raises(OSError, match="no space left"):
        save(run, FullDisk(), state.after(2, {}, {}), keep=1)
    assert restore(run, FakeTrainerRank(), config).step == 2


def test_only_the_newest_checkpoints_are_kept(run: RunDir, config: RunConfig) -> None:
    train_to(run, config, steps=5, keep=2)
    assert [step for step, _ in run.whole_checkpoints()] == [4, 5]


@pytest.mark.parametrize(
    ("model", "keys"),
    [("general", "teachers.general"), ("domain", "student, teachers.domain")],
)
def test_a_changed_model_is_rejected_with_its_config_keys(
    run: RunDir, config: RunConfig, tmp_path: Path, model: str, keys: str
) -> None:
    train_to(run, config, steps=2)
    (tmp_path / model / "model.safetensors").write_bytes(b"other weights")
    with pytest.raises(ValueError, match=f"^{keys}: .*changed"):
        restore(run, FakeTrainerRank(), config)


def test_fingerprints_notice_content_size_and_name(tmp_path: Path) -> None:
    marks = []
    for content, name in ((b"abc", "a"), (b"abd", "a"), (b"abcd", "a"), (b"abc", "b")):
        file = tmp_path / f"{name}.safetensors"
        file.write_bytes(content)
        marks.append(fingerprint(str(tmp_path)))
        file.unlink()
    assert len(set(marks)) == 4


def test_fingerprints_look_beyond_the_beginning_of_a_file(tmp_path: Path) -> None:
    file = tmp_path / "model.safetensors"
    content = bytearray(6 << 20)
    marks = []
    for place in (None, 3 << 20, (6 << 20) - 1):
        if place is not None:
            content[place] += 1
        file.write_bytes(content)
        marks.append(fingerprint(str(tmp_path)))
    assert len(set(marks)) == 3


def test_a_hub_name_has_the_fingerprint_of_its_cached_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "model.safetensors").write_bytes(b"weights")
    monkeypatch.setattr("huggingface_hub.snapshot_download", lambda *_, **__: tmp_path)
    assert fingerprint("org/name") == fingerprint(str(tmp_path))


def test_a_model_without_weights_has_no_fingerprint(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match=r"\*\.safetensors"):
        fingerprint(str(tmp_path))
    with pytest.raises(ValueError, match=r"gone.*not exist"):
        fingerprint(str(tmp_path / "gone"))


def test_fingerprints_do_not_depend_on_the_model_path(tmp_path: Path) -> None:
    for name in ("here", "there"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "model.safetensors").write_bytes(b"weights")
    assert fingerprint(str(tmp_path / "here")) == fingerprint(str(tmp_path / "there"))


def test_a_checkpoint_is_complete_only_after_both_ranks_have_written(
    run: RunDir, config: RunConfig
) -> None:
    """Rank 1 holds its part back until it has seen what rank 0 calls whole meanwhile."""
    seen: list[bool] = []

    class Slow(FakeTrainerRank):
        def save(self, directory: Path, *rest: Any) -> None:
            assert directory.is_dir()
            seen.append(is_whole(directory))
            super().save(directory, *rest)

    first, second = two_ranks(7, 8)
    slow = Slow(**vars(second))
    ranks = [first, slow]
    state = RunState(step=5, models={})
    on_both(ranks, lambda trainer: save(run, trainer, state, 2))
    assert seen == [False]
    assert is_whole(run.checkpoint(5))
    loaded = two_ranks(0, 0)
    with pytest.raises(ValueError, match=r"files.*changed"):
        restore(run, FakeTrainerRank(), config)  # this state names no models
    on_both(loaded, lambda trainer: trainer.load(run.checkpoint(5)))
    assert [trainer.weights for trainer in loaded] == [7, 8]


def test_two_ranks_restore_the_checkpoint_that_rank_zero_names(
    run: RunDir, config: RunConfig
) -> None:
    ranks = two_ranks(1, 2)
    states: dict[int, RunState] = {}

    def save_and_restore(trainer: FakeTrainerRank) -> None:
        state = restore(run, trainer, config)
        save(run, trainer, state.after(0, {}, {}), 2)
        states[trainer.rank] = restore(run, trainer, config)

    on_both(ranks, save_and_restore)
    assert states[0] == states[1]
    assert states[0].step == 1


def two_ranks(*weights: int) -> list[FakeTrainerRank]:
    """Two ranks that meet."""
    meeting, board = threading.Barrier(2), [None]
    return [
        FakeTrainerRank(weights=value, rank=rank, meeting=meeting, board=board)
        for rank, value in enumerate(weights)
    ]


def on_both(ranks: list[FakeTrainerRank], work: Any) -> None:
    """Run `work` on both ranks at once; what goes wrong on either is raised."""
    errors: list[BaseException] = []

    def guarded(trainer: FakeTrainerRank) -> None:
        try:
            work(trainer)
        except BaseException as error:  # noqa: BLE001 - handed to the main thread
            errors.append(error)
            trainer.meeting.abort()

    threads = [threading.Thread(target=guarded, args=(trainer,)) for trainer in ranks]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    if errors:
        raise errors[0]


def test_the_state_counts_completed_steps() -> None:
    state = RunState(models={"student": "x"})
    assert state.after(0, {"general": 4}, {"sft": 2.0}) == RunState(
        step=1, cursors={"general": 4}, algorithm={"sft": 2.0}, models={"student": "x"}
    )


def test_a_state_keeps_its_own_copy_of_the_cursors() -> None:
    cursors = {"general": 4}
    state = RunState().after(0, cursors, {})
    cursors["general"] = 8
    assert state.cursors == {"general": 4}
