"""flash-linear-attention needs no C++ compiler wherever its Triton kernels are correct."""

import os
import subprocess
import sys

import pytest

from tests.emulator.environment import emulated_environment

SCRIPT = """
import os

import fla.utils
from fla.backends import TileLangBackend

from megadistill.models.megatron.layers.delta_rule import prefer_triton_kernels

backend = TileLangBackend()
backend.default_enable = True  # as for the backward pass on Hopper
assert fla.utils.TRITON_ABOVE_3_7_1
for is_new, variables in ((True, {}), (False, {}), (True, {"FLA_TILELANG": "1"})):
    os.environ.pop("FLA_TILELANG", None)
    os.environ.update(variables)
    fla.utils.TRITON_ABOVE_3_7_1 = is_new
    prefer_triton_kernels()
    print(backend.is_enabled())
"""


@pytest.mark.emulated
@pytest.mark.integration
def test_tilelang_is_used_only_with_an_old_triton_or_on_request(tmp_path):
    environment = os.environ | emulated_environment(tmp_path, 1)
    printed = subprocess.check_output([sys.executable, "-c", SCRIPT], env=environment, text=True)
    assert printed.split()[-3:] == ["False", "True", "True"]
