"""Construction of Megatron models, and loading of their Hugging Face weights.

The last pipeline stage returns hidden states, not logits. Log-probs come from the chunked LM head
(`megadistill.algorithms.losses.head`), which never materializes the logits of all tokens at once.
"""

import importlib.util
import logging
import os
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import torch
from megatron.core.activations import squared_relu
from megatron.core.fusions.fused_bias_geglu import quick_gelu
from megatron.core.models.common.embeddings.rope_utils import get_pos_emb_on_this_cp_rank
from megatron.core.models.common.embeddings.rotary_pos_embedding import RotaryEmbedding
from megatron.core.models.common.language_module.language_module import LanguageModule
from megatron.core.tensor_parallel.layers import ColumnParallelLinear
from megatron.core.transformer.transformer_config import TransformerConfig
from torch import Tensor
from torch.distributed import ProcessGroup
from torch.nn import functional

from megadistill.config.schema import ParallelConfig, Precision
from megadistill.models.architectures.families import padded_vocab
from megadistill.models.architectures.model_spec import Activation, ModelSpec
from megadistill.models.architectures.parallel_checks import parallel_problems, precision_problems
from megadistill.models.convert.mapping import load_shard
from megadistill.models.convert.text_model import TextModelReader
from megadistill.models.megatron.compat.language_model import language_model
from megadistill.models.megatron.compat.megatron_call import calls_megatron
from megadistill.models.megatron.layers.configs import changed
from megadistill.models.megatron.layers.experts import mark_experts, mixture_settings
from megadistill.models.megatron.layers.fp8 import EMULATED, FORMATS, RECIPES, emulate
from megadistill.models.megatron.layers.layer_inputs import LayerInputs
from megadistill.models.megatron.layers.linears import modules
from megadistill.models.megatron.layers.norms import add_output_norms, without_weight
from megadistill.models.megatron.layers.rotary import frequencies
from megadistill.models.megatron.layers.routing import configure_routers
from megadistill.models.megatron.layers.spec import block_spec
from megadistill.models.megatron.world import World

log = logging.getLogger(__name__)

ATTENTION_SWITCHES = ("NVTE_FLASH_ATTN", "NVTE_FUSED_ATTN", "NVTE_UNFUSED_ATTN")
ACTIVATIONS: Mapping[Activation, Callable[[Tensor], Tensor]] = {
    "silu": functional.silu,
    "gelu_pytorch_tanh": partial(functional.gelu, approximate="tanh"),
    "clamped_swiglu": quick_gelu,
    "relu2": squared_relu,
}


class OutputWeight(ColumnParallelLinear):  # type: ignore[misc]
    """An output layer that holds the LM head's weight but passes hidden states through."""

    scale = 1.0
    """The model's multiplier for the logits, which is cheaper to apply to the hidden states."""

    def forward(self, hidden: Tensor, **unused: Any) -> tuple[Tensor, None]:
        """Return the hidden states, and no bias."""
        return hidden if self.scale == 1 else hidden * self.scale, None

    def sharded_state_dict(self, *args: Any, **kwargs: Any) -> dict[str, Any]:
        """Leave out the empty FP8 state, which `HybridModel` would store but `GPTModel` not."""
        state = super().sharded_state_dict(*args, **kwargs)
        return {name: entry for name, entry in state.items() if not name.endswith("_extra_state")}


def uses_transformer_engine(precision: Precision, device: torch.device) -> bool:
    """Return whether to use Transformer Engine's fused layers instead of plain PyTorch ones."""
    return device.type == "cuda" and precision not in EMULATED


def check_precision(precision: Precision, device: torch.device) -> None:
    """Raise `ValueError` if `device` and the installed packages do not support `precision`."""
    if device.type == "cuda" and not torch.cuda.is_available():
        raise ValueError("device: found 'cuda', but torch sees no GPU here. Use 'cpu' or 'auto'.")
    if device.type == "cuda" and not importlib.util.find_spec("transformer_engine"):
        raise ValueError(
            "device: 'cuda' needs Transformer Engine, which is not installed. "
            "Install megadistill's 'gpu' extra."
        )
    if precision in RECIPES and not uses_transformer_engine(precision, device):
        raise ValueError(
            f"precision: {precision!r} needs a GPU and Transformer Engine. "
            "Use 'bf16', 'fp32' or 'fp8_emulated' on a CPU."
        )


def check_model(
    spec: ModelSpec, parallel: ParallelConfig, precision: Precision, device: torch.device
) -> None:
    """Raise `ValueError` if the layout does not divide the model or `precision` is unsupported."""
    check_precision(precision, device)
    for problem in parallel_problems(spec, parallel, gpu=device.type == "cuda"):
        raise ValueError(problem)
    for problem in precision_problems(spec, precision, parallel.tp):
        raise ValueError(problem)
    if spec.recurrent and device.type == "cuda" and not importlib.util.find_spec("fla"):
        raise ValueError(
            f"device: on GPUs, {spec.family} models need flash-linear-attention (fla-core), which "
            "is not installed. Install megadistill's 'gpu' extra."
        )


@calls_megatron
def build_model(
    spec: ModelSpec, parallel: ParallelConfig, precision: Precision, world: World
) -> LanguageModule:
    """Build this rank's shard of the model, with uninitialized parameters.

    Parameters are bf16, or fp32 with `precision: fp32`. FP8 keeps bf16 parameters and runs only the
    matmuls in FP8. The last stage outputs `[1, T, hidden_size]` (T / tp with sequence parallelism).
    Raises `ValueError` as `check_model` does.
    """
    check_model(spec, parallel, precision, world.device)
    fused = uses_transformer_engine(precision, world.device)
    config = transformer_config(spec, parallel, precision, fused=fused)
    _allow_all_attention_backends()
    model = language_model(
        config,
        block_spec(spec, config, stage_layers(spec, world), transformer_engine=fused),
        spec.stages(parallel.pp),
        vocab_size=padded_vocab(spec, parallel.tp),
        max_sequence_length=spec.max_positions,
        pre_process=world.is_first_stage,
        post_process=world.is_last_stage,
        share_embeddings_and_output_weights=spec.tied_embeddings,
        position_embedding_type="rope" if spec.rotaries else "none",
        pg_collection=world.groups,
    )
    if spec.mixture:
        mark_experts(model)
        configure_routers(model, spec.mixture)
    if world.is_last_stage:
        _return_hidden_states(model)
        model.output_layer.scale = spec.logit_scale
    if world.is_last_stage and spec.plain_final_norm:
        model.decoder.final_layernorm = modules(transformer_engine=fused).norm(
            changed(config, layernorm_zero_centered_gamma=False),
            spec.hidden_size,
            spec.rms_norm_eps,
        )
    if spec.rotaries:
        _configure_rope(model, spec)
    _add_hooks(model, spec, world)
    if precision in EMULATED:
        emulate(model, EMULATED[precision])
    return model.to(world.device)  # Megatron leaves an MoE's gates on the host.


def _add_hooks(model: LanguageModule, spec: ModelSpec, world: World) -> None:
    """Add the norms, multipliers and per-layer embeddings that Megatron's modules lack."""
    if spec.norms != "before":
        add_output_norms(model, spec.output_norm_eps or spec.rms_norm_eps, world.device)
    if spec.residual_scale != 1:
        for layer in model.decoder.layers:
            for block in (layer.self_attention, layer.mlp):
                block.register_forward_hook(partial(_scale_output, spec.residual_scale))
    if spec.layer_input_size:
        model.layer_inputs = LayerInputs(model.config, spec, world.groups.tp)
        model.decoder.register_forward_pre_hook(model.layer_inputs, with_kwargs=True)
    if spec.embedding_scale != 1 and world.is_first_stage:
        model.embedding.register_forward_hook(partial(_scale_embeddings, spec.embedding_scale))
    if spec.embedding_norm and world.is_first_stage:
        model.embedding.register_forward_hook(lambda *call: without_weight(call[-1], model.config))


def _allow_all_attention_backends() -> None:
    """Undo the switches that other trainers' images and scripts set. Megatron rejects them."""
    for name in ATTENTION_SWITCHES:
        if (value := os.environ.get(name, "1")) != "1":
            log.warning("Ignoring %s=%s: Transformer Engine chooses the attention.", name, value)
            del os.environ[name]


def transformer_config(
    spec: ModelSpec, parallel: ParallelConfig, precision: Precision, *, fused: bool
) -> TransformerConfig:
    """Return Megatron's config for the model's architecture, layout and precision.

    `fused` enables fused CUDA kernels, most of which come from Transformer Engine.
    """
    dtype = torch.float32 if precision == "fp32" else torch.bfloat16
    return TransformerConfig(
        **_shape(spec),
        **_layout(spec, parallel),
        **(mixture_settings(spec, parallel, fused=fused) if spec.mixture else {}),
        **_recompute(parallel.recompute, spec),
        params_dtype=dtype,
        pipeline_dtype=dtype,
        bf16=dtype == torch.bfloat16,
        fp8=FORMATS.get(precision),
        fp8_recipe=RECIPES.get(precision, "delayed"),
        # Every parameter is loaded later, so random initialization would be wasted. Turning it off
        # altogether would also skip the attributes that tell Megatron which tensors are sharded.
        init_method=_skip_init,
        output_layer_init_method=_skip_init,
        embedding_init_method=_skip_init,
        # Keep gradients as sums, because the token weights are already normalized.
        calculate_per_token_loss=True,
        # Cached FP8 copies of the weights would stay on the GPU when their model is offloaded.
        disable_parameter_transpose_cache=True,
        # Fused gradient accumulation would need apex.
        gradient_accumulation_fusion=False,
        persist_layer_norm=False,
        bias_activation_fusion=fused and spec.activation in ("silu", "clamped_swiglu"),
        use_fused_weighted_squared_relu=fused and spec.activation == "relu2",
        bias_dropout_fusion=fused and not spec.linear_bias,  # Experts with biases reject it.
        masked_softmax_fusion=fused,
        apply_rope_fusion=fused,
    )


@torch.no_grad()
def load_hf(
    model: LanguageModule, spec: ModelSpec, model_dir: Path, parallel: ParallelConfig, world: World
) -> None:
    """Load this rank's parameters from the safetensors files in `model_dir`, one at a time."""
    missing = dict(model.named_parameters())
    shards = load_shard(
        spec,
        TextModelReader(model_dir),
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
    """Return the global indices of the layers on this pipeline stage."""
    stage: int = world.groups.pp.rank()
    return spec.stages(world.groups.pp.size())[stage]


def own_experts(spec: ModelSpec, world: World) -> range:
    """Return the global indices of this rank's experts, which is empty for a dense model."""
    per_rank = spec.mixture.num_experts // world.groups.ep.size() if spec.mixture else 0
    first = world.groups.ep.rank() * per_rank
    return range(first, first + per_rank)


def output_weight(model: LanguageModule) -> torch.nn.Parameter:
    """Return the last stage's LM head weight `[V / tp, hidden_size]`, whether or not it is tied."""
    tied = model.share_embeddings_and_output_weights
    weight: torch.nn.Parameter = (
        model.shared_embedding_or_output_weight() if tied else model.output_layer.weight
    )
    return weight


def _configure_rope(model: LanguageModule, spec: ModelSpec) -> None:
    """Concatenate the frequencies of all rotary embeddings. Each layer selects its own."""
    rope = model.rotary_pos_emb
    rope.inv_freq = torch.cat([frequencies(rotary, spec.max_positions) for rotary in spec.rotaries])
    rope.forward = partial(_uncached_angles, rope)
    model.decoder.register_forward_pre_hook(_angles_by_token, with_kwargs=True)


def _angles_by_token(_decoder: torch.nn.Module, _args: Any, kwargs: dict[str, Any]) -> None:
    """Replace the angles of each position by those of each packed token."""
    if (sequences := kwargs["packed_seq_params"]) is not None:
        kwargs["rotary_pos_emb"] = kwargs["rotary_pos_emb"][sequences.position_ids_T]


def _uncached_angles(
    rope: RotaryEmbedding, length: int, *, packed_seq: bool, cp_group: ProcessGroup | None
) -> Tensor:
    """Compute this rank's RoPE angles, bypassing Megatron's GPU cache of the last 32 lengths.

    Nearly every micro-batch has a new length, and its angles take only one outer product.
    """
    angles: Tensor = rope.get_emb(length)
    group = rope.cp_group if cp_group is None else cp_group
    if group.size() > 1 and not packed_seq:
        angles = get_pos_emb_on_this_cp_rank(angles, 0, group)
    return angles


def _scale_embeddings(
    scale: float, _module: torch.nn.Module, _inputs: Any, embedded: Tensor
) -> Tensor:
    """Multiply the embeddings by `scale`, rounded to their dtype as in transformers."""
    return embedded * torch.tensor(scale, dtype=embedded.dtype, device=embedded.device)


def _scale_output(
    scale: float, _module: torch.nn.Module, _inputs: Any, outputs: tuple[Tensor, None]
) -> tuple[Tensor, None]:
    """Multiply the output of attention or the MLP, neither of which has a bias, by `scale`."""
    return outputs[0] * scale, None


def _skip_init(weight: Tensor) -> Tensor:
    """Leave the weight uninitialized."""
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
        "add_bias_linear": spec.linear_bias,
        "softmax_type": "learnable" if spec.attention_sinks else "vanilla",
        "attention_output_gate": spec.output_gate,
        "hetereogenous_dist_checkpoint": bool(spec.layers),  # Megatron's spelling.
        **_windows(spec),
        "gated_linear_unit": spec.gated_mlp,
        "activation_func_clamp_value": spec.swiglu_limit,
        "glu_linear_offset": float(spec.activation == "clamped_swiglu"),
        "activation_func": ACTIVATIONS[spec.activation],
        "softmax_scale": spec.softmax_scale,
        "layernorm_zero_centered_gamma": spec.zero_centred_norms,
        "attention_dropout": 0.0,
        "hidden_dropout": 0.0,
    }


def _windows(spec: ModelSpec) -> dict[str, Any]:
    """Return Megatron's options for the layers with a sliding window."""
    options: dict[str, Any] = {}
    if windows := {layer.window for layer in spec.attention if layer.window}:
        (window,) = windows
        options["window_size"] = (window - 1, 0)
        options["window_attn_skip_freq"] = [
            int(layer.window is not None) for layer in spec.attention
        ]
    return options


def _layout(spec: ModelSpec, parallel: ParallelConfig) -> dict[str, Any]:
    stages = "|".join("t" * len(stage) for stage in spec.stages(parallel.pp))
    return {
        # The embedding, each stage's layers and the loss. The default is stages of equal depth.
        "pipeline_model_parallel_layout": f"E{stages}L" if spec.num_layers % parallel.pp else None,
        "tensor_model_parallel_size": parallel.tp,
        "pipeline_model_parallel_size": parallel.pp,
        "context_parallel_size": parallel.cp,
        "sequence_parallel": parallel.sequence_parallel,
        "variable_seq_lengths": parallel.pp > 1,
        # The default dispatcher rejects variable sequence lengths, even for a dense model.
        "moe_token_dispatcher_type": "alltoall",
    }


def _recompute(mode: str, spec: ModelSpec) -> dict[str, Any]:
    if mode == "none":
        return {}
    if mode == "selective":
        # Megatron's default, core attention, would save nothing: fused kernels store no scores.
        modules = ["mlp"] if spec.mixture is None else ["mlp", "moe"]
        return {"recompute_granularity": "selective", "recompute_modules": modules}
    return {
        "recompute_granularity": "full",
        "recompute_method": "uniform",
        "recompute_num_layers": 1,
    }


def _return_hidden_states(model: LanguageModule) -> None:
    """Replace the output layer with one that holds the same weight but skips the matmul."""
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
        # Reuse the Parameter, which has Megatron's attributes for sharding, tying and grad norms.
        del output.weight
        output.weight = stock.weight
    model.output_layer = output
