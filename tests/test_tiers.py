"""The fast tier's promise that unit tests start no processes is enforced."""

import subprocess

import pytest


def test_a_unit_test_cannot_start_a_process(tmp_path):
    with pytest.raises(pytest.fail.Exception, match="integration"):
        subprocess.run(["touch", tmp_path / "started"], check=True)
    assert not (tmp_path / "started").exists()


@pytest.mark.integration
def test_an_integration_test_can_start_a_process(tmp_path):
    subprocess.run(["touch", tmp_path / "started"], check=True)
    assert (tmp_path / "started").exists()
