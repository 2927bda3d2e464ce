"""Frequencies and attention scale against transformers', to the bit."""

from typing import Any

import pytest
import torch
from transformers import AutoConfig
from transformers.modeling_rope_utils import ROPE_INIT_FUNCTIONS

from megadistill.models.architectures.families import parse_spec
from tests.models.convert.conftest import SHAPE

pytestmark = pytest.mark.megatron

ORIGINAL = {"original_max_position_embeddings": 16}
FACTORS = {"short_factor": [1.0, 1.5, 2.0, 2.5], "long_factor": [1.0, 3.0, 9.0, 27.0]}
SCALINGS: tuple[dict[str, Any], ...] = (
    {"rope_type": "linear", "factor": 3.0},
    {"rope_type": "dynamic", "factor": 2.0},
    {"rope_type": "llama3", "factor": 8, "low_freq_factor": 1, "high_freq_factor": 4, **ORIGINAL},
    {"rope_type": "yarn", "factor": 4.0, **ORIGINAL},
    {"rope_type": "yarn", "factor": 4.0, "attention_factor": 1.1, "beta_fast": 4, **ORIGINAL},
    {"rope_type": "yarn", "factor": 4.0, "mscale": 0.7, "mscale_all_dim": 1.0, **ORIGINAL},
    {"rope_type": "longrope", **FACTORS, **ORIGINAL},
    {"rope_type": "longrope", "attention_factor": 1.2, "factor": 7.0, **FACTORS, **ORIGINAL},
)


@pytest.mark.parametrize("scaling", SCALINGS)
@pytest.mark.parametrize("length", [16, 64])
def test_frequencies_match_transformers(scaling: dict[str, Any], length: int) -> None:
    from megadistill.models.megatron.layers.rotary import attention_scale, frequencies

    theirs = AutoConfig.for_model(
        "llama", **SHAPE, rope_parameters={"rope_theta": 500.0, **scaling}
    )
    compute = ROPE_INIT_FUNCTIONS[scaling["rope_type"]]
    expected, expected_scale = compute(theirs, seq_len=length)
    spec = parse_spec(theirs.to_dict()).for_context(length)
    (rotary,) = spec.rotaries
    assert torch.equal(frequencies(rotary, spec.max_positions), expected)
    assert attention_scale(rotary) == expected_scale
