"""Every shipped method takes two real steps on tiny models; only the rollouts are made up."""

from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

import pytest
import torch
from transformers import Qwen3Config, Qwen3ForCausalLM

from megadistill.algorithms import Mopd, make_algorithm
from megadistill.common.metrics import MetricWriter, read_metrics
from megadistill.config import RunConfig, load
from megadistill.config.algorithm import DistillationConfig
from megadistill.launch.rundir import RunDir
from megadistill.models.megatron.trainer import MegatronTrainer
from megadistill.trainer.draws import Draws
from megadistill.trainer.loop import train
from megadistill.trainer.parts import TrainerParts
from megadistill.trainer.rollout_log import open_rollout_log
from megadistill.trainer.state import RunState
from megadistill.types import Rollout
from tests.helpers.fake_engines import FakeRolloutEngine
from tests.helpers.tiny import make_tokenizer
from tests.trainer.collecting import connected
from tests.trainer.test_loop import make_pool

pytestmark = pytest.mark.megatron

CONFIGS = Path(__file__).parents[2] / "configs"
GENERATING = ("medical_anchored", "medical_replayed")
"""The teachers of these write their answers during the setup, so `trainer/test_fixed_answers.py`
runs them."""
METHODS = sorted(
    str(file.relative_to(CONFIGS).with_suffix(""))
    for folder in ("mopd", "camopd")
    for file in (CONFIGS / folder).glob("[!_]*.yaml")
    if file.stem not in GENERATING
)
SMALL = (
    str(CONFIGS / "embedded" / "_medical.yaml"),
    *("steps=2", "device=cpu", "precision=fp32", "batch.size=16", "parallel.dp=1", "log.wandb=off"),
    *("evaluate={_replace_: true, every: 0}", "checkpoint={_replace_: true, export: false}"),
    "optimizer.warmup_steps=0",
)


class HonestEngine(FakeRolloutEngine):
    """Reports the initial student's log-probs for the tokens that it makes up.

    It has a model of its own, because asynchronous runs sample while the trainer is busy.
    """

    def __init__(self, student: Path) -> None:
        super().__init__()
        self.model = Qwen3ForCausalLM.from_pretrained(student)

    def scored(self, rollout: Rollout, index: int) -> Rollout:
        ids_N = torch.from_numpy(rollout.span.token_ids_N).long()
        with torch.no_grad():
            logprobs_NV = self.model(ids_N[None]).logits[0, :-1].log_softmax(-1)
        sampled_N = logprobs_NV.gather(-1, ids_N[1:, None])[:, 0]
        rollout.logprobs_R[:] = sampled_N[-rollout.span.num_scored :].numpy()
        return rollout


@pytest.fixture(scope="module")
def models(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Three random models, which differ as much as a model and its specialists may."""
    root = tmp_path_factory.mktemp("methods")
    for seed, name in enumerate(("general", "domain", "roleplay")):
        torch.manual_seed(seed)
        config = Qwen3Config(
            vocab_size=128,
            hidden_size=32,
            intermediate_size=48,
            num_attention_heads=2,
            num_key_value_heads=1,
            head_dim=16,
            num_hidden_layers=2,
            initializer_range=0.2,
        )
        Qwen3ForCausalLM(config).save_pretrained(root / name)  # type: ignore[no-untyped-call]
    return root


def settings(method: str, models: Path, folder: Path) -> Sequence[str]:
    config = load(RunConfig, CONFIGS / f"{method}.yaml")
    paths = {
        name: models / (name if name in ("general", "roleplay") else "domain")
        for name in config.teachers
    }
    return (
        *SMALL,
        *(f"teachers.{name}.path={path}" for name, path in paths.items()),
        f"student.path={models / 'domain'}",
        f"runs_dir={folder}",
    )


@pytest.mark.parametrize("method", METHODS)
def test_a_shipped_method_trains(method: str, models: Path, tmp_path: Path) -> None:
    config = load(RunConfig, CONFIGS / f"{method}.yaml", settings(method, models, tmp_path))
    assert isinstance(config.algorithm, DistillationConfig)
    run = RunDir.of(config)
    run.create(config)
    assert config.rollout is not None
    trainer = MegatronTrainer(config)
    algorithm = make_algorithm(config, make_tokenizer([]), {})
    assert isinstance(algorithm, Mopd)
    engines = HonestEngine(models / "domain")
    pools = {name: make_pool(name) for name in config.algorithm.pools.values()}
    replica = trainer.whole_batch
    parts = TrainerParts(
        run=run,
        config=config,
        trainer=trainer,
        algorithm=algorithm,
        **connected(Draws(algorithm, pools), trainer, replica, engines, config, {}),
        metrics=MetricWriter(run.metrics_file, config.log, config.name, 0),
        rollout_log=open_rollout_log(run, replica),
    )
    before = {name: tensor.clone() for name, tensor in trainer.hf_tensors()}
    with closing(parts):
        train(parts, RunState(models={}))
        changed = {name for name, tensor in trainer.hf_tensors() if not tensor.equal(before[name])}
    assert "model.layers.0.mlp.down_proj.weight" in changed
    rows = read_metrics(run.metrics_file)
    assert [row["step"] for row in rows] == [0, 1, 2]
    assert all(row["grad_norm"] > 0 for row in rows[1:])
