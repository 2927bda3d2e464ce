"""A checkpoint of an earlier Megatron-Core resumes in another layout."""

import pytest

from tests.models.megatron import stored_checkpoint
from tests.models.megatron.worlds import run_world

pytestmark = [pytest.mark.megatron, pytest.mark.multi]


def test_a_stored_checkpoint_continues_with_the_losses_of_its_release(tmp_path):
    losses = stored_checkpoint.unpack(tmp_path)
    resumed = run_world(stored_checkpoint.resume, 2, tmp_path, {"tp": 2})
    assert resumed == pytest.approx(losses, abs=1e-5)
