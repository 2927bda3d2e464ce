"""The rate of `optimizer.lr: auto` is the one at which torch's Adam moves transformers' model."""

from contextlib import closing

import pytest
import torch
from transformers import AutoModelForCausalLM

from megadistill.commands.verify.small_run import make_model, save_model
from megadistill.config.schema import StudentConfig
from megadistill.models.megatron.trainer import MegatronTrainer
from megadistill.trainer.measured_rate import TARGET_KL, sensitive_rate
from tests.models.megatron.ranks import nll, run_config
from tests.models.megatron.reference import VOCAB_SIZE, random_samples, random_spans
from tests.models.megatron.worlds import renew_world, run_world

pytestmark = pytest.mark.megatron

TRAINED = random_spans((30, 41), seed=1)
MEASURED = random_spans((35, 28, 40), seed=2)


@pytest.fixture(scope="module")
def model_dir(tmp_path_factory):
    """A random model with scaled-up logits, so that its top K tokens hold most of the mass."""
    model = make_model("qwen3", vocab_size=VOCAB_SIZE, num_hidden_layers=2, hidden_size=256)
    model.model.norm.weight.data *= 8
    return save_model(model.bfloat16(), tmp_path_factory.mktemp("trial") / "model")


def measure(model_dir, layout, **settings):
    with closing(MegatronTrainer(run_config(model_dir, layout, **settings))) as trainer:
        return sensitive_rate(trainer, TRAINED, MEASURED)


def measure_layouts(model_dir, layouts):
    rates = []
    for layout in layouts:
        rates.append(measure(model_dir, layout))
        renew_world()
    return rates


@pytest.fixture(scope="module")
def rate(model_dir):
    return measure(model_dir, {})


def test_a_step_of_adam_at_that_rate_moves_transformers_by_the_target(model_dir, rate):
    model = AutoModelForCausalLM.from_pretrained(model_dir, dtype=torch.float32)

    def predictions(spans):
        logprobs, targets = [], []
        for span in spans:
            ids = torch.from_numpy(span.token_ids_N).long()
            logprobs.append(model(ids[None]).logits[0, -span.num_scored - 1 : -1].log_softmax(-1))
            targets.append(ids[-span.num_scored :])
        return torch.cat(logprobs), torch.cat(targets)

    before = predictions(MEASURED)[0].detach()
    torch.nn.functional.nll_loss(*predictions(TRAINED)).backward()
    torch.optim.Adam(model.parameters(), lr=rate).step()
    kl = (before.exp() * (before - predictions(MEASURED)[0])).sum(-1).mean()
    assert float(kl.detach()) == pytest.approx(TARGET_KL, rel=0.1)


def test_bf16_gives_the_same_rate(model_dir, rate):
    assert measure(model_dir, {}, precision="bf16") == pytest.approx(rate, rel=0.1)


@pytest.mark.multi
def test_every_layout_gives_the_same_rate(model_dir, rate):
    layouts = [{"tp": 2, "sequence_parallel": True}, {"pp": 2}, {"dp": 2}]
    rates = run_world(measure_layouts, 2, model_dir, layouts)
    assert rates == pytest.approx([rate] * len(layouts), rel=1e-3)


@pytest.mark.parametrize(
    ("precision", "lora"), [("fp32", None), ("bf16", None), ("bf16", {"rank": 4, "alpha": 8})]
)
def test_the_trial_changes_nothing_in_the_training_after_it(model_dir, precision, lora):
    def trained_weights(has_trial):
        student = StudentConfig.model_validate({"path": str(model_dir), "lora": lora})
        config = run_config(model_dir, {}, precision=precision, student=student)
        with closing(MegatronTrainer(config)) as trainer:
            if has_trial:
                sensitive_rate(trainer, TRAINED, MEASURED)
            trainer.whole_batch.step(random_samples((9, 20)), nll, learning_rate=1e-3)
            return [tensor.clone() for _, tensor in trainer.hf_tensors()]

    assert all(map(torch.equal, trained_weights(True), trained_weights(False), strict=True))
