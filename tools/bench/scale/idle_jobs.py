"""The medical run on H100s as the planner's input, without its models or data."""

from pathlib import Path

from megadistill.config import RunConfig, load
from megadistill.launch.layout import layout
from megadistill.models.architectures.families import parse_spec
from megadistill.trainer.planning.estimate import PlannedJob
from megadistill.trainer.planning.hardware import H100
from megadistill.trainer.planning.host_limit import requested_memory
from megadistill.trainer.planning.lengths import Lengths
from megadistill.trainer.planning.plan import kept_fraction

QWEN3_8B = {
    "model_type": "qwen3",
    "num_hidden_layers": 36,
    "hidden_size": 4096,
    "num_attention_heads": 32,
    "num_key_value_heads": 8,
    "intermediate_size": 12288,
    "vocab_size": 151936,
    "max_position_embeddings": 40960,
}
LENGTHS = Lengths(prompt=256, response=8192, longest=32768)
CAMOPD_CONFIGS = Path(__file__).parents[3] / "configs" / "camopd"


def medical_job(variant: str, overrides: str = "") -> PlannedJob:
    """Describe a variant of `configs/camopd`, with overrides as on the command line."""
    config = load(RunConfig, CAMOPD_CONFIGS / f"{variant}.yaml", overrides.split())
    spec = parse_spec(QWEN3_8B)
    return PlannedJob(
        config=config,
        student=spec,
        teachers=dict.fromkeys(config.teachers, spec),
        lengths=LENGTHS,
        hardware=H100,
        layout=layout(config, config.cluster.nodes, config.cluster.gpus_per_node),
        kept=kept_fraction(config),
        host_limit=requested_memory(config.cluster),
    )
