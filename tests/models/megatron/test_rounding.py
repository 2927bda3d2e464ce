"""With stochastic rounding, bf16 weights follow updates that are smaller than their resolution."""

from contextlib import closing

import pytest
import torch
from safetensors.torch import load_file

from megadistill.commands.verify.small_run import make_model, save_model
from megadistill.config.schema import OptimizerConfig
from megadistill.models.megatron.trainer import MegatronTrainer
from tests.models.megatron.ranks import nll, run_config
from tests.models.megatron.reference import VOCAB_SIZE, random_samples

pytestmark = pytest.mark.megatron


def update(model_dir, precision, rounding, rate):
    """Return the change that one step makes to the exported weights."""
    optimizer = OptimizerConfig(rounding=rounding)
    config = run_config(model_dir, {}, precision=precision, optimizer=optimizer)
    with closing(MegatronTrainer(config)) as trainer:

        def weights():
            return torch.cat([tensor.double().flatten() for _, tensor in trainer.hf_tensors()])

        before = weights()
        trainer.whole_batch.step(random_samples((9, 20)), nll, learning_rate=rate)
        return weights() - before


@pytest.fixture(scope="module")
def model_dir(tmp_path_factory):
    directory = tmp_path_factory.mktemp("rounding") / "model"
    shape = {"num_hidden_layers": 1, "intermediate_size": 1024, "initializer_range": 0.02}
    model = make_model("qwen3", vocab_size=VOCAB_SIZE, **shape).bfloat16()
    model.model.embed_tokens.weight.data[:, :3] = torch.tensor([0.0, -0.0, 2**-6])
    save_model(model, directory)
    return directory


def test_a_small_update_survives_on_average_only_with_stochastic_rounding(model_dir):
    exact = update(model_dir, "fp32", "nearest", 5e-6)
    nearest, stochastic = (
        float(update(model_dir, "bf16", rounding, 5e-6) @ exact / (exact @ exact))
        for rounding in ("nearest", "stochastic")
    )
    assert nearest < 0.2
    assert stochastic == pytest.approx(1, abs=0.06)


@pytest.mark.parametrize("precision", ["bf16", "fp32"])
def test_no_weight_changes_without_an_update(model_dir, precision):
    config = run_config(
        model_dir, {}, precision=precision, optimizer=OptimizerConfig(rounding="stochastic")
    )
    stored = load_file(model_dir / "model.safetensors")
    with closing(MegatronTrainer(config)) as trainer:
        trainer.whole_batch.step(random_samples((9,)), nll, learning_rate=0.0)
        for name, tensor in trainer.hf_tensors():
            assert torch.equal(tensor.float(), stored[name].float()), name
