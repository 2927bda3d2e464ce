"""The trainer's models, built on Megatron-Core. No other package imports Megatron.

Importing this package also imports Megatron-Core, because the settings below must come first.
"""

import importlib
import importlib.util
import os
import sys
import warnings

import torch

if torch.cuda.is_available():
    # By default Transformer Engine runs fp32 matmuls in TF32, which has only a 10-bit mantissa.
    os.environ.setdefault("NVIDIA_TF32_OVERRIDE", "0")
else:
    # Megatron compiles its fused functions on import, which on a CPU takes minutes for no gain.
    os.environ.setdefault("TORCHDYNAMO_DISABLE", "1")
    # Without a GPU driver, as on a login node, Transformer Engine raises OSError on import, and
    # Megatron catches only ImportError.
    sys.modules.setdefault("transformer_engine", None)  # type: ignore[arg-type]

with warnings.catch_warnings():
    # Megatron warns a dozen times that apex, and on a CPU Transformer Engine, are not installed.
    warnings.simplefilter("ignore")
    if torch.cuda.is_available() and importlib.util.find_spec("transformer_engine"):
        # Transformer Engine and Megatron both swallow errors of this import, then fail obscurely.
        importlib.import_module("transformer_engine.pytorch")
    for _name in ("models.gpt", "optimizer", "dist_checkpointing"):
        importlib.import_module(f"megatron.core.{_name}")
