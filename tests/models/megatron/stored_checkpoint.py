"""A checkpoint that release 0.4 wrote with Megatron-Core 0.19.2, and the steps that followed it.

The other stored runs come from Megatron-Core 0.16.1. To regenerate this one, run this file in an
empty directory, with that release's source and that Megatron-Core on `PYTHONPATH`.
"""

import json
from contextlib import closing
from pathlib import Path

import megatron.core

from megadistill.models.megatron.trainer import MegatronTrainer
from tests.migrations import support
from tests.models.megatron.ranks import nll, run_config
from tests.models.megatron.reference import VOCAB_SIZE, random_samples

ARCHIVE = "0.4-megatron-0.19"
SAMPLES = random_samples((7, 12))


def two_steps(trainer):
    """Return two losses, of which the second depends on the optimizer's state."""
    return [trainer.whole_batch.step(SAMPLES, nll, learning_rate=0.03).loss for _ in range(2)]


def unpack(directory):
    """Unpack the model and the checkpoint, and return the losses that must follow."""
    support.unpack(ARCHIVE, directory)
    return json.loads((directory / "losses.json").read_text())


def resume(directory, layout):
    with closing(MegatronTrainer(run_config(directory / "model", layout))) as trainer:
        assert trainer.load(directory / "checkpoint") == {"step": 2}
        return two_steps(trainer)


def regenerate():
    from megadistill.commands.verify.small_run import (
        make_model,  # Every rank would import transformers.
    )
    from tests.migrations.regenerate import pack

    assert megatron.core.__version__.startswith("0.19.2")
    shape = {"hidden_size": 8, "intermediate_size": 8, "head_dim": 4, "num_hidden_layers": 2}
    make_model("llama", vocab_size=VOCAB_SIZE, **shape).save_pretrained("model")
    with closing(MegatronTrainer(run_config(Path("model").resolve(), {}))) as trainer:
        two_steps(trainer)
        trainer.save(Path("checkpoint"), {"step": 2})
        Path("losses.json").write_text(json.dumps(two_steps(trainer)))
    pack(Path.cwd(), Path(__file__).parents[2] / "migrations" / "releases" / f"{ARCHIVE}.tar.xz")


if __name__ == "__main__":
    regenerate()
