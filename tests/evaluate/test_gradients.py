"""The gradients of a real small run, whose student is its domain teacher at first."""

import json
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from megadistill.commands.verify.small_run import make_models, write_run
from megadistill.config import RunConfig, load
from megadistill.config.algorithm import CamopdConfig
from megadistill.data.tokens.teacher_view import TeacherViews
from megadistill.evaluate.probe_runs import gradient_curves, measure_run
from megadistill.launch.rundir import RunDir
from megadistill.models.megatron.trainer import MegatronTrainer
from megadistill.trainer import gradients
from megadistill.trainer.collect import Batch
from megadistill.trainer.state import RunState, save
from megadistill.trainer.teachers import Teachers
from megadistill.types import Sample, TokenSpan
from tests.commands.test_cli import run_cli
from tests.e2e.local_slurm import shared_cluster, used_here, wait_until
from tests.evaluate.report.runs import store_rollouts, write_rows
from tests.helpers.tiny import camopd_of
from tests.models.megatron.ranks import nll, scored_by

pytestmark = [pytest.mark.megatron, pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> RunDir:
    """A run that was saved after two steps at a learning rate of zero, so to say, and after a third with one."""
    folder = tmp_path_factory.mktemp("probe")
    make_models(folder)
    config = load(RunConfig, write_run(folder, "probed"))
    run = RunDir.of(config)
    run.create(config)
    trainer = MegatronTrainer(config)
    save(run, trainer, RunState(step=2), keep=2)
    assert isinstance(config.algorithm, CamopdConfig)
    algorithm = camopd_of(config.algorithm)
    ids = np.random.default_rng(0).integers(5, 200, (6, 20), dtype=np.int32)
    spans = [TokenSpan(token_ids_N=row, num_scored=8) for row in ids]
    for step, branch in ((1, "general"), (2, "domain")):
        scored = scored_by(trainer, branch, branch, spans)
        batch = Batch(branch=branch, selection=algorithm.select(scored), scored=scored)
        store_rollouts(run, step, batch)
    trainer.whole_batch.step(
        [Sample(span=spans[0], weights_R=np.ones(8, np.float32))], nll, learning_rate=1e-2
    )
    save(run, trainer, RunState(step=3), keep=2)
    trainer.close()
    return run


def measured(run: RunDir, *words: str) -> dict[str, float]:
    """Run `megadistill gradients`, and return its stored metrics without their prefix."""
    assert run_cli("gradients", str(run.path), "--samples=5", *words) == 0
    return kept(run, 3)


def kept(run: RunDir, step: int) -> dict[str, float]:
    report = json.loads((run.report / f"probe-step-{step:06d}.json").read_text())
    assert report.pop("step") == step
    return {key.removeprefix("probe/"): value for key, value in report.items()}


@pytest.mark.slurm
def test_every_checkpoint_is_measured_by_a_task_of_an_array(run: RunDir) -> None:
    with shared_cluster(OMP_NUM_THREADS="1") as cluster, used_here(cluster):
        assert run_cli("gradients", str(run.path), "--samples=5", "--every", "--jobs") == 0
        wait_until(lambda: not cluster.call("squeue", "--noheader"), every_s=1)
    assert kept(run, 3)["domain/norm"] > 0
    # Equal models: no gradient, and nothing to be coherent.
    found = kept(run, 2)
    assert found["domain/coherence"] == found["domain/norm"] == found["general_domain_dot"] == 0
    assert not {"domain/gain_percent", "general_domain_cosine"} & found.keys()


def test_the_results_match_across_parallel_layouts(
    run: RunDir, capsys: pytest.CaptureFixture[str]
) -> None:
    found = measured(run)
    assert found["general/samples"] == 5
    assert 0 < found["general/selected_fraction"] < 1
    assert 0 < found["general/coherence"] < found["general/selected_coherence"] < 1
    assert found["general/gain_percent"] > found["general/size_matched_gain_percent"]
    assert found["general_domain_conflict"] > 0
    assert "Gradients after step 3" in capsys.readouterr().out
    assert (run.report / "probe.png").stat().st_size > 1000
    exact = measured(run, "--exact")
    sizes = [key for key in exact if "/" in key and "percent" not in key]
    assert {key: found[key] for key in sizes} == pytest.approx(
        {k: exact[k] for k in sizes}, rel=0.02
    )
    cosine = "general_domain_cosine"
    assert abs(exact[cosine]) > 0.05
    assert found[cosine] == pytest.approx(exact[cosine], abs=0.02)
    assert all(abs(found[key] - exact[key]) < 2 for key in exact if "percent" in key)
    shared_out = measured(run, "parallel.tp=2", "parallel.pp=2", "--exact")
    assert shared_out == pytest.approx(exact, rel=1e-4, abs=1e-6)


def test_a_branch_gradient_norm_matches_a_training_step_on_all_its_samples(run: RunDir) -> None:
    config = run.load_config()
    assert isinstance(config.algorithm, CamopdConfig)
    trainer, algorithm = (
        MegatronTrainer(config),
        replace(camopd_of(config.algorithm), selects=False),
    )
    spans = [rollout.span for rollout in gradients.latest_rollouts(run, "general", 1)]
    general, domain = (scored_by(trainer, name, name, spans) for name in ("general", "domain"))
    shard = dict(enumerate([*general, *domain]))
    found = gradients.measure_shard(
        trainer.whole_batch, algorithm, shard, exact=True, views=TeacherViews(), teachers=Teachers()
    )
    samples, loss = algorithm.select(general).samples, algorithm.loss(lambda _: {})
    result = trainer.whole_batch.step(samples, loss, learning_rate=0.0)
    trainer.close()
    assert found["probe/general/norm"] == pytest.approx(result.grad_norm, rel=1e-4)


def test_a_multi_node_layout_is_rejected(run: RunDir) -> None:
    with pytest.raises(ValueError, match=r"^parallel: .* 2 GPUs.* has 1\b"):
        measure_run(run, ["device=auto", "cluster.gpus_per_node=1", "parallel.tp=2"])


def test_a_layout_that_does_not_divide_the_model_starts_no_rank(run: RunDir) -> None:
    with pytest.raises(ValueError, match=r"^parallel\.tp: found 3, .*\(student\)$"):
        measure_run(run, ["parallel.tp=3"])


def test_checkpoints_and_training_steps_are_plotted_separately(tmp_path: Path) -> None:
    run = RunDir(tmp_path)
    run.make_directories()
    key = "probe/general/gain_percent"
    write_rows(run, [{"step": 2, key: 1.0}, {"step": 4, key: 2.0}])
    (run.report / "probe-step-000004.json").write_text(json.dumps({"step": 4, key: 9.0}))
    assert next(gradient_curves(run)).series == [
        ("general", [(2, 1.0, 0), (4, 2.0, 0)], 0),
        ("general, checkpoints", [(4, 9.0, 0)], 1),
    ]


def test_a_run_without_rollouts_or_checkpoints_cannot_be_measured(
    run: RunDir, tmp_path: Path
) -> None:
    with pytest.raises(ValueError, match=r"domain.* step 1"):
        gradients.latest_rollouts(run, "domain", 1)
    other = RunDir(tmp_path)
    other.create(run.load_config())
    with pytest.raises(ValueError, match="no complete checkpoint"):
        measure_run(other)
