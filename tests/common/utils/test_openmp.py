"""How long threads spin, as reported by the OpenMP library that torch ships."""

import os
import re
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from megadistill.common.utils.openmp import SPIN_COUNT

ACTIVE_SPINS = 30_000_000_000


@pytest.mark.integration
@pytest.mark.parametrize(
    ("variables", "spins"),
    [
        ({}, 1021),
        ({"OMP_WAIT_POLICY": "PASSIVE"}, 0),
        ({"OMP_WAIT_POLICY": "ACTIVE"}, ACTIVE_SPINS),
        ({"GOMP_SPINCOUNT": "50000"}, 50000),
        ({"OMP_WAIT_POLICY": "ACTIVE", "GOMP_SPINCOUNT": "1000"}, 1000),
        # A child process inherits the defaults, and its job may set another policy.
        ({"OMP_WAIT_POLICY": "PASSIVE", "GOMP_SPINCOUNT": SPIN_COUNT}, 1021),
        ({"OMP_WAIT_POLICY": "ACTIVE", "GOMP_SPINCOUNT": SPIN_COUNT}, ACTIVE_SPINS),
    ],
)
def test_threads_spin_briefly_unless_the_user_chooses_otherwise(
    variables: dict[str, str], spins: int
) -> None:
    library = next(Path(find_spec("torch").origin).parent.glob("lib/libgomp*"), None)
    if library is None:
        pytest.skip("this build of torch does not ship GNU OpenMP")
    inherited = {name: value for name, value in os.environ.items() if "OMP_" not in name}
    done = subprocess.run(
        [sys.executable, "-c", f"import ctypes, megadistill; ctypes.CDLL({str(library)!r})"],
        env=inherited | variables | {"OMP_DISPLAY_ENV": "VERBOSE"},
        capture_output=True,
        text=True,
        check=True,
    )
    assert re.findall(r"GOMP_SPINCOUNT = '(\d+)'", done.stderr) == [str(spins)]
