"""An emulator plugin that shrinks the parts of `verify --device cuda` that are sized for an H100.

python -m tests.emulator --gpus 4 --plugin tests.gpu.small_verify megadistill verify --quick
"""

import sys

from tests.emulator.startup import after_import


def _unfuse_permutation(model):
    """Use Megatron's own expert permutation, since the fused one takes a second per token here."""
    settings = model.mixture_settings
    model.mixture_settings = lambda *args, fused: settings(*args, fused=False)


def _prefer_torch_head(backend):
    """Leave the interpreted Triton head to the stage that asks for it by name."""
    backend.find_spec = lambda name: None


def _shrink_matmuls(hardware_speed):
    hardware_speed.SIDES["cuda"] = 256


def _pack_fp8_samples(fp8):
    """Emulation costs per operator, so a few large micro-batches are quicker than many small ones."""
    sys.modules["megadistill.commands.verify.parity"].MICRO_BATCH_TOKENS = 600


def _shrink_head(head):
    head.LARGE_AGREEMENT = (24, 64, 4100)


def _shrink_timed_head(head_speed):
    head_speed.LARGE_HIDDEN = 64
    head_speed.LARGE_VOCABULARY = 1000
    head_speed.LENGTHS = (16,)


def _shrink_timed_models(speed):
    speed.MAX_TOKENS = 64
    speed.NUM_SAMPLES = 1
    speed.QWEN3_8B_LAYERS = {"num_hidden_layers": 1, "hidden_size": 128, "intermediate_size": 256}
    speed.QWEN3_0_6B = {"num_hidden_layers": 1}


def _shrink_delta_rule(delta_rule):
    delta_rule.LENGTHS = (70, 3)
    delta_rule.HEAD_SIZE = 16


after_import("megadistill.models.megatron.layers.model", _unfuse_permutation)
after_import("megadistill.algorithms.losses.head.backend", _prefer_torch_head)
after_import("megadistill.commands.verify.hardware_speed", _shrink_matmuls)
after_import("megadistill.commands.verify.fp8", _pack_fp8_samples)
after_import("megadistill.commands.verify.head", _shrink_head)
after_import("megadistill.commands.verify.delta_rule", _shrink_delta_rule)
after_import("megadistill.commands.verify.head_speed", _shrink_timed_head)
after_import("megadistill.commands.verify.speed", _shrink_timed_models)
