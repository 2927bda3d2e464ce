"""The startup check that a packed sequence gets the same scores as the sequence alone."""

from contextlib import closing

import pytest

from megadistill.commands.verify.parity import run_config
from megadistill.models.megatron.layers import delta_net
from megadistill.models.megatron.trainer import MegatronTrainer
from megadistill.trainer.startup import check_packing
from tests.models.megatron import oracle

pytestmark = [pytest.mark.megatron, pytest.mark.integration]


@pytest.mark.parametrize("precision", ["fp32", "bf16"])
def test_a_kernel_that_ignores_boundaries_is_caught(precision, tmp_path, monkeypatch):
    case = next(case for case in oracle.CASES if case.name == "qwen3_5")
    config = run_config(oracle.write_model(case, tmp_path), {}, precision=precision)
    rule = delta_net.delta_rule
    with closing(MegatronTrainer(config, trains=False)) as trainer:
        check_packing(config, trainer.replica.score)
        monkeypatch.setattr(delta_net, "delta_rule", lambda x, lengths: rule(x, [sum(lengths)]))
        with pytest.raises(RuntimeError, match=r"student: .* boundaries"):
            check_packing(config, trainer.replica.score)
