"""Two CaMOPD runs on tiny models: a healthy one, and one whose learning rate is far too low."""

import pytest
import torch

from megadistill import Run
from megadistill.commands.verify.small_run import (
    finish,
    make_model,
    save_model,
    start,
    train_command,
    write_run,
)
from megadistill.common.metrics import read_metrics
from tests.helpers.broken_packages import break_media_packages

pytestmark = [
    pytest.mark.vllm,
    pytest.mark.megatron,
    pytest.mark.multi,
    pytest.mark.timeout(1200),
]


@pytest.mark.parametrize(
    ("rate", "is_healthy"), [pytest.param(2e-3, True, marks=pytest.mark.extended), (1e-6, False)]
)
def test_a_run_shows_its_closed_gap_and_warns_if_it_does_not_move(
    tmp_path, monkeypatch, rate, is_healthy
):
    break_media_packages(tmp_path, monkeypatch)  # Training must not need torchvision and the like.
    model = make_model(num_hidden_layers=2)
    save_model(model, tmp_path / "general")
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.add_(0.04 * torch.randn_like(parameter))
    save_model(model, tmp_path / "domain")
    config = write_run(tmp_path, "run", steps=5, checkpoint={"export": False})
    settings = [f"optimizer.lr={rate}", "algorithm.schedule.general=4", "evaluate.every=4"]
    # The policy gradient of so few tokens would be mostly noise.
    log = finish(start([*train_command(config), *settings, "algorithm.loss.kind=reverse_kl"]))

    run = Run(tmp_path / "runs" / "run")
    rows = read_metrics(run.path / "metrics.jsonl")
    kls = [rows[step]["heldout/general/forward_kl"] for step in (0, 4, 5)]
    assert kls[0] > 0.15  # The student is not close to its teacher.
    assert rows[4]["general/gap_closed"] == 1 - kls[1] / kls[0]
    assert f"step 4: general {kls[0]:.3f} -> {kls[1]:.3f} ({1 - kls[1] / kls[0]:.0%}" in log
    status = run.status()
    assert status.heldout_kl == {"general": kls[2]}
    assert status.gap_closed == {"general": 1 - kls[2] / kls[0]}
    if is_healthy:
        assert "not closing" not in log
        assert status.gap_closed["general"] > 0.3
    else:
        (warning,) = status.warnings
        assert "1e-06 is too low" in warning
        assert log.index("step 4): the gap is not closing") < log.index("step 5  phase")
