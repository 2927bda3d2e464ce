"""The one place that constructs models, and fills them from Hugging Face weights.

A model's last stage returns hidden states: log-probabilities come from the vocabulary head alone,
which never holds a whole row of logits for every token.
"""

import importlib.util
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import torch
from megatron.core.models.gpt import GPTModel
from megatron.core.tensor_parallel.layers import ColumnParallelLinear
from megatron.core.transformer.transformer_config import TransformerConfig
from torch import Tensor
from torch.nn import functional

from megadistill.config.schema import ParallelConfig, Precision
from megadistill.convert.families import Activation, ModelSpec, padded_vocab, parallel_problems
from megadistill.convert.hf_files import SafetensorsReader
from megadistill.convert.mapping import load_shard
from megadistill.megatron.compat.megatron_call import calls_megatron
from megadistill.megatron.layers.experts import mark_experts, mixture_settings
from megadistill.megatron.layers.fp8 import EMULATED, FORMATS, RECIPES, emulate
from megadistill.megatron.layers.norms import add_output_norms
from megadistill.megatron.layers.rotary import frequencies
from megadistill.megatron.layers.spec import block_spec
from megadistill.megatron.world import World

ACTIVATIONS: Mapping[Activation, Callable[[Tensor], Tensor]] = {
    "silu": functional.silu,
    "gelu_pytorch_tanh": partial(functional.gelu, approximate="tanh"),
}


class OutputWeight(ColumnParallelLinear):  # type: ignore[misc]
    """Holds the output layer's weight and passes hidden states through."""

    def forward(
        self,
        hidden: Tensor,
        weight: Tensor | None = None,
        runtime_gather_output: bool | None = None,
    ) -> tuple[Tensor, None]:
        """The hidden states as they came, and no bias."""
        return hidden, None


def uses_transformer_engine(precision: Precision, device: torch.device) -> bool:
    """Whether layers are Transformer Engine's, with its fused kernels, or plain torch ones."""
    return device.type == "cuda" and precision not in EMULATED


def check_precision(precision: Precision, device: torch.device) -> None:
    """Raise `ValueError` if `precision` cannot be had on `device` with what is installed."""
    if device.type == "cuda" and not torch.cuda.is_available():
        raise ValueError("device: found 'cuda', but torch sees no GPU here; use 'cpu' or 'auto'")
    if device.type == "cuda" and not importlib.util.find_spec("transformer_engine"):
        raise ValueError(
            "device: found 'cuda', but Transformer Engine is not installed; "
            "install the 'gpu' extra of megadistill"
        )
    if precision in RECIPES and not uses_transformer_engine(precision, device):
        raise ValueError(
            f"precision: found {precision!r}, which needs a GPU and Transformer Engine; "
            "expected 'bf16', 'fp32' or 'fp8_emulated' on a CPU"
        )


def check_model(
    spec: ModelSpec, parallel: ParallelConfig, precision: Precision, device: torch.device
) -> None:
    """Raise `ValueError` if the layout does not divide the model, or it cannot have `precision`."""
    check_precision(precision, device)
    for problem in parallel_problems(spec, parallel, gpu=device.type == "cuda"):
        raise ValueError(problem)


@calls_megatron
def build_model(
    spec: ModelSpec, parallel: ParallelConfig, precision: Precision, world: World
) -> GPTModel:
    """This rank's part of the model, its parameters not yet filled.

    Parameters are bf16, or fp32 with `precision: fp32`; fp8 keeps bf16 parameters and multiplies in
    fp8. The last stage's output is `[1, T, hidden_size]` (T / tp with sequence parallelism).
    Raises `ValueError` as `check_model` does.
    """
    check_model(spec, parallel, precision, world.device)
    fused = uses_transformer_engine(precision, world.device)
    config = transformer_config(spec, parallel, precision, fused=fused)
    model = GPTModel(
        config,
        block_spec(spec, config, transformer_engine=fused),
        vocab_size=padded_vocab(spec, parallel.tp),
        max_sequence_length=spec.max_positions,
        pre_process=world.is_first_stage,
        post_process=world.is_last_stage,
        share_embeddings_and_output_weights=spec.tied_embeddings,
        position_embedding_type="rope",
        pg_collection=world.groups,
    )
    if spec.mixture:
        mark_experts(model)
    if world.is_last_stage:
        _return_hidden_states(model)
    # Side by side; each layer takes its own.
    own = [frequencies(rotary, spec.max_positions) for rotary in spec.rotaries]
    model.rotary_pos_emb.inv_freq = torch.cat(own)
    if spec.norms != "before":
        add_output_norms(model, world.device)
    if spec.embedding_scale != 1 and world.is_first_stage:
        model.embedding.register_forward_hook(partial(_scaled, spec.embedding_scale))
    if precision in EMULATED:
        emulate(model, EMULATED[precision])
    return model.to(world.device)  # Megatron leaves a mixture's gates on the host


def transformer_config(
    spec: ModelSpec, parallel: ParallelConfig, precision: Precision, *, fused: bool
) -> TransformerConfig:
    """Megatron's configuration of the model's shape, its layout and its arithmetic.

    `fused` kernels are CUDA kernels, most of them Transformer Engine's.
    """
    dtype = torch.float32 if precision == "fp32" else torch.bfloat16
    return TransformerConfig(
        **_shape(spec),
        **_layout(parallel),
        **(mixture_settings(spec, parallel, fused=fused) if spec.mixture else {}),
        **_recompute(parallel.recompute, spec),
        params_dtype=dtype,
        pipeline_dtype=dtype,
        bf16=dtype == torch.bfloat16,
        fp8=FORMATS.get(precision),
        fp8_recipe=RECIPES.get(precision, "delayed"),
        # Every parameter is read from a checkpoint, so nothing is drawn at random first. Switching
        # initialisation off would also skip the marks by which Megatron tells shards from copies.
        init_method=_leave,
        output_layer_init_method=_leave,
        embedding_init_method=_leave,
        # Gradients stay sums: a sample's weights already hold its normaliser.
        calculate_per_token_loss=True,
        # FP8 copies of weights would stay on the device when their model leaves it.
        disable_parameter_transpose_cache=True,
        # Fused gradient accumulation would need apex.
        gradient_accumulation_fusion=False,
        persist_layer_norm=False,
        bias_activation_fusion=fused and spec.activation == "silu",
        bias_dropout_fusion=fused,
        masked_softmax_fusion=fused,
        apply_rope_fusion=fused,
    )


@torch.no_grad()
def load_hf(
    model: GPTModel, spec: ModelSpec, model_dir: Path, parallel: ParallelConfig, world: World
) -> None:
    """Fill this rank's parameters from the safetensors files of `model_dir`, one at a time."""
    missing = dict(model.named_parameters())
    shards = load_shard(
        spec,
        SafetensorsReader(model_dir),
        tp=parallel.tp,
        tp_rank=world.groups.tp.rank(),
        layers=stage_layers(spec, world),
        first=world.is_first_stage,
        last=world.is_last_stage,
        experts=own_experts(spec, world),
    )
    for name, tensor in shards:
        parameter = missing.pop(name)
        assert parameter.shape == tensor.shape, (name, parameter.shape, tensor.shape)
        parameter.copy_(tensor)
    assert not missing, f"parameters that the conversion table does not fill: {sorted(missing)}"


def stage_layers(spec: ModelSpec, world: World) -> range:
    """Global numbers of the layers that this pipeline stage holds."""
    per_stage = spec.num_layers // world.groups.pp.size()
    first = world.groups.pp.rank() * per_stage
    return range(first, first + per_stage)


def own_experts(spec: ModelSpec, world: World) -> range:
    """Global numbers of the experts that this rank holds of each layer; none of a dense model."""
    each = spec.mixture.num_experts // world.groups.ep.size() if spec.mixture else 0
    first = world.groups.ep.rank() * each
    return range(first, first + each)


def output_weight(model: GPTModel) -> torch.nn.Parameter:
    """The last stage's `[V / tp, hidden_size]` output projection, tied or not."""
    tied = model.share_embeddings_and_output_weights
    weight: torch.nn.Parameter = (
        model.shared_embedding_or_output_weight() if tied else model.output_layer.weight
    )
    return weight


def _scaled(scale: float, _module: torch.nn.Module, _inputs: Any, embedded: Tensor) -> Tensor:
    """Embeddings times `scale`, which transformers rounds to their type."""
    return embedded * torch.tensor(scale, dtype=embedded.dtype, device=embedded.device)


def _leave(weight: Tensor) -> Tensor:
    """Initialise a weight by leaving it as it is."""
    return weight


def _shape(spec: ModelSpec) -> dict[str, Any]:
    return {
        "num_layers": spec.num_layers,
        "hidden_size": spec.hidden_size,
        "num_attention_heads": spec.num_heads,
        "num_query_groups": spec.num_kv_heads,
        "kv_channels": spec.head_dim,
        "ffn_hidden_size": spec.ffn_size,
        "normalization": "RMSNorm",
        "layernorm_epsilon": spec.rms_norm_eps,
        "qk_layernorm": spec.qk_norm,
        "add_qkv_bias": spec.qkv_bias,
        "add_bias_linear": False,
        **_positions(spec),
        "gated_linear_unit": True,
        "activation_func": ACTIVATIONS[spec.activation],
        "softmax_scale": spec.softmax_scale,
        "layernorm_zero_centered_gamma": spec.zero_centred_norms,
        "attention_dropout": 0.0,
        "hidden_dropout": 0.0,
    }


def _positions(spec: ModelSpec) -> dict[str, Any]:
    """Megatron's options, each with one entry a layer, for layers without rotation or with a window."""
    options: dict[str, Any] = {}
    if any(layer.rotary is None for layer in spec.attention):
        options["no_rope_freq"] = [int(layer.rotary is None) for layer in spec.attention]
    if windows := {layer.window for layer in spec.attention if layer.window}:
        (window,) = windows
        options["window_size"] = (window - 1, 0)
        options["window_attn_skip_freq"] = [
            int(layer.window is not None) for layer in spec.attention
        ]
    return options


def _layout(parallel: ParallelConfig) -> dict[str, Any]:
    return {
        "tensor_model_parallel_size": parallel.tp,
        "pipeline_model_parallel_size": parallel.pp,
        "context_parallel_size": parallel.cp,
        "sequence_parallel": parallel.sequence_parallel,
        "variable_seq_lengths": parallel.pp > 1,
        # Variable lengths are refused with the default dispatcher, even without experts.
        "moe_token_dispatcher_type": "alltoall",
    }


def _recompute(what: str, spec: ModelSpec) -> dict[str, Any]:
    if what == "none":
        return {}
    if what == "selective":
        # Not Megatron's default, the attention's core: fused kernels keep nothing of it that could be saved.
        modules = ["mlp"] if spec.mixture is None else ["mlp", "moe"]
        return {"recompute_granularity": "selective", "recompute_modules": modules}
    return {
        "recompute_granularity": "full",
        "recompute_method": "uniform",
        "recompute_num_layers": 1,
    }


def _return_hidden_states(model: GPTModel) -> None:
    """Swap the output layer for one that holds the same weight and multiplies nothing."""
    stock = model.output_layer
    output = OutputWeight(
        stock.input_size,
        stock.output_size,
        config=model.config,
        init_method=model.config.init_method,
        bias=False,
        skip_weight_param_allocation=True,
        tp_group=stock.tp_group,
    )
    if stock.weight is not None:
        # The same Parameter: it carries Megatron's marks for sharding, tying and gradient norms.
        del output.weight
        output.weight = stock.weight
    model.output_layer = output
