"""What only GPU code calls has the signatures that the calls expect, as far as it is installed."""

import json
import sys
from importlib.machinery import PathFinder
from pathlib import Path

import pytest

from tests.emulator.environment import PACKAGES
from tools.gpu_contracts import TABLE, signatures

CONTRACTS = json.loads(TABLE.read_text(encoding="utf-8"))


@pytest.mark.parametrize("package", CONTRACTS)
def test_installed_libraries_accept_the_arguments_that_gpu_code_passes(package: str) -> None:
    functions: dict[str, str] = CONTRACTS[package]["functions"]
    root = next(iter(functions)).partition(".")[0]
    spec = PathFinder.find_spec(root, [*sys.path, str(PACKAGES)])
    if spec is None:
        pytest.skip(f"{package} is not installed")
    assert spec.submodule_search_locations is not None
    folder = Path(next(iter(spec.submodule_search_locations))).parent
    for name, found in signatures(lambda file: (folder / file).read_bytes(), functions).items():
        if found is not None:
            assert not set(functions[name].split()) - set(found), name
