"""A run on trial."""

import subprocess
from pathlib import Path

import pytest

from megadistill.launch.rundir import RunDir
from megadistill.launch.runtime.trial import Trial

pytestmark = pytest.mark.integration


def test_a_trial_that_exits_early_raises_a_user_facing_error(tmp_path: Path) -> None:
    begun = Trial(run=RunDir(tmp_path), process=subprocess.Popen(["false"]))
    with pytest.raises(ValueError, match=r"exit code 1\b"):
        begun.until(lambda: False)
