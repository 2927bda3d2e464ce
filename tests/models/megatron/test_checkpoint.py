"""Training resumes exactly from a checkpoint. `test_layout_checkpoints` covers several processes."""

import gc
import os
from contextlib import closing
from pathlib import Path

import pytest
import torch
from megatron.core.tensor_parallel.random import get_cuda_rng_tracker

from megadistill.models.megatron import checkpoint
from megadistill.models.megatron.checkpoint.saving import RankSavePlan, Saving
from megadistill.models.megatron.trainer import MegatronTrainer
from tests.models.megatron import resuming, stored_checkpoint
from tests.models.megatron.ranks import run_config

pytestmark = [pytest.mark.megatron, pytest.mark.timeout(1200)]


def test_a_single_process_resume_is_bitwise_identical(models: Path, tmp_path: Path) -> None:
    for name in ("llama_tied", "llama_tied.reference"):
        (tmp_path / name).symlink_to(models / name)
    resuming.save_and_go_on(tmp_path, "llama_tied", "bf16", {})
    gaps = resuming.load_and_go_on(tmp_path, "llama_tied", "bf16", {})
    assert gaps == {"weights": 0.0, "losses": 0.0, "final": 0.0}


def test_a_checkpoint_from_before_the_first_step_loads(models: Path, tmp_path: Path) -> None:
    trainer = MegatronTrainer(run_config(models / "llama_tied", {}))
    trainer.save(tmp_path / "start", {"step": 0})
    assert trainer.load(tmp_path / "start") == {"step": 0}
    assert resuming.train(trainer, models, "llama_tied", 2) == resuming.reference_losses(
        models, "llama_tied", 2
    )
    trainer.close()


def test_checkpoints_are_portable_between_cpu_and_gpu(models: Path, tmp_path: Path) -> None:
    """Whose optimizers and random states differ in what they keep."""
    trainer = MegatronTrainer(run_config(models / "llama_tied", {}))
    optimizer = trainer._student.optimizer
    assert optimizer is not None
    eps = optimizer.param_groups[0].pop("eps")
    trainer.save(tmp_path / "start", {})
    trainer.await_save(wait=True)
    trainer.load(tmp_path / "start")
    assert {group["eps"] for group in optimizer.param_groups} == {eps}
    tracker = get_cuda_rng_tracker().get_states()
    state = {"torch": torch.get_rng_state(), "tracker": {"x": "a GPU's"}, "cuda": "a GPU's"}
    checkpoint._restore_random_states(trainer.world, [state])
    assert get_cuda_rng_tracker().get_states().keys() == tracker.keys()
    trainer.close()


def test_a_checkpoint_of_megatron_core_0_19_continues_as_it_did(tmp_path):
    expected = stored_checkpoint.unpack(tmp_path)
    assert stored_checkpoint.resume(tmp_path, {}) == pytest.approx(expected, abs=1e-5)


def test_megatrons_own_loader_reads_our_checkpoint(tmp_path):
    expected = stored_checkpoint.unpack(tmp_path)
    with closing(MegatronTrainer(run_config(tmp_path / "model", {}))) as trainer:
        trainer.save(tmp_path / "ours", trainer.load(tmp_path / "checkpoint"))
    with closing(MegatronTrainer(run_config(tmp_path / "model", {}))) as trainer:
        resuming.load_with_megatron(trainer, tmp_path / "ours")
        assert stored_checkpoint.two_steps(trainer) == pytest.approx(expected, abs=1e-5)


def test_a_checkpoint_of_another_model_is_rejected(models, tmp_path):
    stored_checkpoint.unpack(tmp_path)
    with (
        closing(MegatronTrainer(run_config(models / "llama_tied", {}))) as trainer,
        pytest.raises(ValueError, match=r"decoder\.layers\..* \(2, 8, 16\)"),
    ):
        trainer.load(tmp_path / "checkpoint")


def test_a_directory_without_checkpoint_is_rejected(models: Path, tmp_path: Path) -> None:
    trainer = MegatronTrainer(run_config(models / "llama_tied", {}))
    with pytest.raises(ValueError, match=r"metadata\.json"):
        trainer.load(tmp_path)
    trainer.close()


def test_a_failed_checkpoint_write_raises_with_the_cause(models: Path, tmp_path: Path) -> None:
    def fail(_: object) -> None:
        raise OSError("no space left on device")

    trainer = MegatronTrainer(run_config(models / "llama_tied", {}))
    trainer.save(tmp_path / "start", {}, fail)
    with pytest.raises(OSError, match="could not be written: OSError: no space left on device"):
        trainer.await_save(wait=True)
    trainer.close()


def test_a_killed_writer_is_reported_with_its_signal(tmp_path):
    plan = RankSavePlan(directory=tmp_path, rank=0, num_ranks=2, items=[], data={})
    saving = Saving(plan, lambda _: None)  # It waits for the receipt of rank 1.
    saving._process.kill()
    with pytest.raises(OSError, match=r"checkpoint .* SIGKILL.* host memory"):
        saving.is_done(wait=True)


def test_the_writer_never_frees_the_trainers_unreachable_objects(tmp_path):
    class Cycle:
        def __del__(self):
            (tmp_path / f"freed-by-{os.getpid()}").touch()

    def allocate(_):
        return [[] for _ in range(100 * gc.get_threshold()[0])]  # This would start collections.

    gc.collect()
    garbage = Cycle()
    garbage.cycle = garbage
    del garbage
    plan = RankSavePlan(directory=tmp_path, rank=0, num_ranks=1, items=[], data={})
    assert Saving(plan, allocate).is_done(wait=True)
    assert gc.isenabled()
    gc.collect()
    assert [file.name for file in tmp_path.glob("freed-by-*")] == [f"freed-by-{os.getpid()}"]
