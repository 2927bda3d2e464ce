"""Small random Hugging Face models, and the numbers that they give for our engine to match."""

import contextlib
import copy
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
import torch
import transformers
from torch import Tensor

from megadistill.commands.verify.hugging_face import by_expert, gradients_of
from megadistill.commands.verify.hugging_face import (
    read_model as read_model,  # tests take these from here
)
from megadistill.commands.verify.hugging_face import scored as scored
from megadistill.commands.verify.hugging_face import token_logprobs as token_logprobs
from megadistill.models.weights.tensor_names import plain_name
from megadistill.types import Int32Array, Sample, TokenScores, TokenSpan, TopK
from tests.helpers.wrappers import wrapped
from tests.models.megatron.reference import (
    TEMPERATURE,
    TOP_K,
    VOCAB_SIZE,
    Reference,
    Replayed,
    asked_ids,
    random_samples,
    random_spans,
    reversed_top_k,
    teacher_of,
    with_other_prompts,
)

NUM_STEPS = 2
PAD = 3
"""An ID that no sample has. transformers gives the padding token's embedding no gradient."""
LEARNING_RATE = 1e-3

_SHAPE: dict[str, Any] = {
    "vocab_size": VOCAB_SIZE,
    "hidden_size": 64,
    "intermediate_size": 160,
    "num_hidden_layers": 4,
    "num_attention_heads": 8,
    "num_key_value_heads": 4,
    "head_dim": 16,
    "max_position_embeddings": 256,
    "rms_norm_eps": 1e-6,
    "initializer_range": 0.08,
    "pad_token_id": None,
}
_LLAMA3 = {
    "rope_type": "llama3",
    "rope_theta": 10000.0,
    "factor": 8.0,
    "low_freq_factor": 1.0,
    "high_freq_factor": 4.0,
    "original_max_position_embeddings": 32,
}
_YARN = {
    "rope_type": "yarn",
    "rope_theta": 10000.0,
    "factor": 8.0,
    "original_max_position_embeddings": 32,
}
_LONGROPE = {
    "original_max_position_embeddings": 4,  # shorter than any text: the long factors count
    "rope_parameters": {
        "rope_type": "longrope",
        "rope_theta": 10000.0,
        "partial_rotary_factor": 0.75,
        "short_factor": [1.0, 1.0, 1.0],
        "long_factor": [1.0, 2.5, 7.0],
        "attention_factor": 1.2,
    },
}


_MIXTURE = {
    "tie_word_embeddings": False,
    "num_experts": 4,
    "num_experts_per_tok": 2,
    "moe_intermediate_size": 48,
}
_DELTA_NET = {
    "layer_types": ["linear_attention", "full_attention"] * 2,
    "linear_num_key_heads": 2,
    "linear_num_value_heads": 8,
    "linear_key_head_dim": 20,
    "linear_value_head_dim": 8,
}
_GEMMA4 = {
    "layer_types": ["sliding_attention", "full_attention"] * 2,
    "sliding_window": 20,
    "global_head_dim": 32,
    "final_logit_softcapping": 2.0,
}
_GRANITE = {
    "head_dim": 8,
    "embedding_multiplier": 6.0,
    "attention_multiplier": 0.2,
    "residual_multiplier": 0.6,
    "logits_scaling": 1.5,
}
_SIGMOID = {
    "n_routed_experts": 4,
    "num_experts_per_tok": 2,
    "moe_intermediate_size": 32,
    "routed_scaling_factor": 1.8,
}
_LATENT = {
    **_SIGMOID,
    "num_hidden_layers": 3,  # Two pipeline stages are uneven, and the first has no experts.
    "num_key_value_heads": 8,
    "kv_lora_rank": 32,
    "qk_rope_head_dim": 16,
    "qk_nope_head_dim": 8,
    "v_head_dim": 16,
}


@dataclass(frozen=True, kw_only=True)
class Case:
    """One small model."""

    name: str
    config: type[transformers.PretrainedConfig]
    model: type[transformers.PreTrainedModel] | str
    """The model's class, or the `model_type` of its multimodal wrapper."""
    settings: dict[str, Any] = field(default_factory=dict)


CASES = (
    Case(
        name="qwen3_untied",
        config=transformers.Qwen3Config,
        model=transformers.Qwen3ForCausalLM,
        settings={"tie_word_embeddings": False},
    ),
    Case(
        name="qwen2_tied",
        config=transformers.Qwen2Config,
        model=transformers.Qwen2ForCausalLM,
        settings={"tie_word_embeddings": True},
    ),
    Case(
        name="llama3_untied",
        config=transformers.LlamaConfig,
        model=transformers.LlamaForCausalLM,
        settings={"tie_word_embeddings": False, "rope_parameters": _LLAMA3},
    ),
    Case(
        name="llama_tied",
        config=transformers.LlamaConfig,
        model=transformers.LlamaForCausalLM,
        settings={"tie_word_embeddings": True, "num_key_value_heads": 8},
    ),
    Case(  # the last of its layers has no rotary embedding
        name="smollm3_tied",
        config=transformers.SmolLM3Config,
        model=transformers.SmolLM3ForCausalLM,
        settings={"rope_parameters": _YARN},
    ),
    Case(
        name="phi3_tied",
        config=transformers.Phi3Config,
        model=transformers.Phi3ForCausalLM,
        settings={"tie_word_embeddings": True, "head_dim": 8, **_LONGROPE},
    ),
    Case(
        name="mistral_untied",
        config=transformers.MistralConfig,
        model=transformers.MistralForCausalLM,
        settings={"sliding_window": 20},
    ),
    Case(
        name="ministral_untied",
        config=transformers.MinistralConfig,
        model=transformers.MinistralForCausalLM,
        settings={"sliding_window": 20},
    ),
    Case(
        name="olmo2_untied",
        config=transformers.Olmo2Config,
        model=transformers.Olmo2ForCausalLM,
    ),
    Case(  # scaled rotary embeddings in the last layer, windows in the others
        name="olmo3_untied",
        config=transformers.Olmo3Config,
        model=transformers.Olmo3ForCausalLM,
        settings={"sliding_window": 20, "rope_scaling": _YARN},
    ),
    Case(
        name="gemma3_tied",
        config=transformers.Gemma3TextConfig,
        model=transformers.Gemma3ForCausalLM,
        settings={
            "sliding_window": 20,
            "sliding_window_pattern": 2,
            "query_pre_attn_scalar": 24,
        },
    ),
    Case(
        name="qwen3_moe",
        config=transformers.Qwen3MoeConfig,
        model=transformers.Qwen3MoeForCausalLM,
        settings={**_MIXTURE, "norm_topk_prob": True},
    ),
    Case(
        name="qwen2_moe",
        config=transformers.Qwen2MoeConfig,
        model=transformers.Qwen2MoeForCausalLM,
        settings={**_MIXTURE, "norm_topk_prob": False, "shared_expert_intermediate_size": 96},
    ),
    Case(
        name="gemma3_wrapped",
        config=transformers.Gemma3TextConfig,
        model="gemma3",
        settings={
            "sliding_window": 20,
            "sliding_window_pattern": 2,
            "rope_scaling": {"rope_type": "linear", "factor": 8.0},
        },
    ),
    Case(
        name="qwen3_vl",
        config=transformers.Qwen3VLTextConfig,
        model="qwen3_vl",
        settings={
            "tie_word_embeddings": False,
            "rope_scaling": {"rope_type": "default", "mrope_section": [4, 2, 2]},
        },
    ),
    Case(
        name="ministral3",
        config=transformers.Ministral3Config,
        model="mistral3",
        settings={"rope_parameters": {**_YARN, "llama_4_scaling_beta": 0.3}},
    ),
    Case(
        name="granite",
        config=transformers.GraniteConfig,
        model=transformers.GraniteForCausalLM,
        settings={**_GRANITE, "tie_word_embeddings": True},
    ),
    Case(
        name="granite4",
        config=transformers.GraniteMoeHybridConfig,
        model=transformers.GraniteMoeHybridForCausalLM,
        settings={
            **_GRANITE,
            "layer_types": ["attention"] * 4,
            "position_embedding_type": "rope",
            "num_local_experts": 0,
            "shared_intermediate_size": 96,
        },
    ),
    Case(
        name="qwen3_5",
        config=transformers.Qwen3_5TextConfig,
        model="qwen3_5",
        settings={**_DELTA_NET, "tie_word_embeddings": True},
    ),
    Case(
        name="qwen3_5_moe",
        config=transformers.Qwen3_5MoeTextConfig,
        model=transformers.Qwen3_5MoeForCausalLM,
        settings={**_DELTA_NET, **_MIXTURE, "shared_expert_intermediate_size": 96},
    ),
    Case(  # like the 12B and 31B models
        name="gemma4",
        config=transformers.Gemma4UnifiedTextConfig,
        model=transformers.Gemma4UnifiedForCausalLM,
        settings={**_GEMMA4, "attention_k_eq_v": True, "num_global_key_value_heads": 2},
    ),
    Case(  # like E2B and E4B
        name="gemma4_shared",
        config=transformers.Gemma4TextConfig,
        model="gemma4",
        settings={
            **_GEMMA4,
            "num_kv_shared_layers": 2,
            "use_double_wide_mlp": True,
            "hidden_size_per_layer_input": 6,
            "vocab_size_per_layer_input": VOCAB_SIZE,
            "pad_token_id": PAD,
        },
    ),
    Case(  # like the 26B model
        name="gemma4_moe",
        config=transformers.Gemma4TextConfig,
        model="gemma4",
        settings={
            **_GEMMA4,
            "attention_k_eq_v": True,
            "num_global_key_value_heads": 2,
            "hidden_size_per_layer_input": 0,
            "enable_moe_block": True,
            "pad_token_id": PAD,
            "num_experts": 4,
            "top_k_experts": 2,
            "moe_intermediate_size": 32,
        },
    ),
    Case(
        name="gpt_oss",
        config=transformers.GptOssConfig,
        model=transformers.GptOssForCausalLM,
        settings={
            "num_local_experts": 4,
            "num_experts_per_tok": 2,
            "intermediate_size": 48,
            "sliding_window": 20,
            "swiglu_limit": 0.8,  # low enough to clamp
            "rope_parameters": {**_YARN, "truncate": False},
        },
    ),
    Case(
        name="deepseek_v3",
        config=transformers.DeepseekV3Config,
        model=transformers.DeepseekV3ForCausalLM,
        settings={
            **_LATENT,
            "q_lora_rank": 48,
            "first_k_dense_replace": 1,
            "n_routed_experts": 6,
            "n_group": 3,
            "topk_group": 2,
            "n_shared_experts": 2,
            "rope_parameters": {**_YARN, "mscale": 0.7, "mscale_all_dim": 1.0},
        },
    ),
    Case(
        name="glm4_moe_lite",
        config=transformers.Glm4MoeLiteConfig,
        model=transformers.Glm4MoeLiteForCausalLM,
        settings={**_LATENT, "q_lora_rank": None, "v_head_dim": 32, "rms_norm_eps": 1e-3},
    ),
    Case(
        name="muse_glimmer",
        config=transformers.MuseGlimmerTextConfig,
        model="muse_glimmer",
        settings={
            "sliding_window": 20,
            "qk_scale_factor": 1.3,
            "rms_norm_eps": 1e-3,
            "output_multiplier": 0.7,
            "final_logit_softcapping": 2.0,
        },
    ),
    Case(
        name="nemotron_h",
        config=transformers.NemotronHConfig,
        model=transformers.NemotronHForCausalLM,
        settings={
            **_SIGMOID,
            "hybrid_override_pattern": "M-*E",
            "moe_shared_expert_intermediate_size": 96,
            "mamba_num_heads": 16,
            "mamba_head_dim": 8,
            "n_groups": 4,
            "ssm_state_size": 6,
            "chunk_size": 16,
            "time_step_min": 1e-9,  # transformers 5.19, unlike 5.27 and vLLM, clamps steps to it
            "time_step_floor": 0.2,
        },
    ),
)

TEACHERS = {
    "shallow": Case(
        name="shallow",
        config=transformers.Qwen3Config,
        model=transformers.Qwen3ForCausalLM,
        settings={
            "tie_word_embeddings": False,
            "num_hidden_layers": 2,
            "hidden_size": 48,
            "num_attention_heads": 4,
            "num_key_value_heads": 2,
            "vocab_size": VOCAB_SIZE + 4,  # rows that the student does not have
        },
    ),
    "wide": Case(
        name="wide",
        config=transformers.LlamaConfig,
        model=transformers.LlamaForCausalLM,
        settings={"tie_word_embeddings": True, "num_hidden_layers": 6, "hidden_size": 96},
    ),
}
"""Of other families, depths and widths than the students."""

_WHEN_HALVED = {
    "smollm3_tied": {"no_rope_layer_interval": 2},
    "olmo3_untied": {"layer_types": ["sliding_attention", "full_attention"]},
}
"""The settings that move a model's special fourth layer to the second place."""


def halved(case: Case) -> Case:
    """Return the case with half as many layers, if that leaves two or more, and one of each kind."""
    count = (_SHAPE | case.settings)["num_hidden_layers"] // 2
    if count < 2 or case.settings.keys() & {"num_kv_shared_layers", "hybrid_override_pattern"}:
        return case
    settings = case.settings | {"num_hidden_layers": count} | _WHEN_HALVED.get(case.name, {})
    if kinds := settings.get("layer_types"):
        assert set(kinds[:count]) == set(kinds), case.name
        settings["layer_types"] = kinds[:count]
    return replace(case, settings=settings)


def write_model(
    case: Case, directory: Path, dtype: torch.dtype = torch.float32, seed: int = 0
) -> Path:
    """Save the case's random model and return its directory."""
    torch.manual_seed(seed)
    config = case.config(**copy.deepcopy({**_SHAPE, **case.settings}))
    model = wrapped(case.model, config) if isinstance(case.model, str) else case.model(config)
    generator = torch.Generator().manual_seed(1)
    with torch.no_grad():
        # Norm weights start at one and biases at zero: a wrong mapping would not show.
        for name, tensor in (*model.named_parameters(), *model.named_buffers()):
            if "norm" in name or name.endswith(("bias", "layer_scalar", "scale", ".D")):
                tensor.add_(0.1 * torch.randn(tensor.shape, generator=generator))
            if "gemma4" in case.name and "q_norm" in name:  # Its attention has no other scale.
                tensor.mul_(0.25)
            if name.endswith("sinks"):
                tensor.mul_(10.0)
            if name.endswith("A_log"):  # A slow decay lets the state reach the next chunk.
                tensor.sub_(4.0)
    torch.nn.Module.to(model, dtype=dtype)  # in place; transformers' own method is not typed
    for router in routers_of(model).values():
        if hasattr(router, "e_score_correction_bias"):  # It is published in fp32.
            router.e_score_correction_bias = router.e_score_correction_bias.float()
    model.save_pretrained(directory / case.name)
    return directory / case.name


def reference(model_dir: Path, lengths: Sequence[int], teachers: Mapping[str, Path]) -> Reference:
    """Scores, a distillation gradient, and two AdamW steps with the gradient clipped to norm one."""
    model = read_model(model_dir)
    frozen = {name: read_model(path) for name, path in teachers.items()}
    spans, samples = random_spans(lengths), random_samples(lengths)
    with torch.no_grad():
        scores = [token_logprobs(model, span) for span in spans]
        tops = [top_k(rows, span) for rows, span in zip(scores, spans, strict=True)]
        kl = sum(distillation(model, s, t) for s, t in zip(samples, tops, strict=True))
        taught = [
            common_logprobs(frozen[teacher_of(index)], span) for index, span in enumerate(spans)
        ]
        supported = sum(
            reverse_with_tail(model, sample, common_logprobs(frozen["shallow"], sample.span))
            for sample in samples
        )
        across_prompts = []
        for rows, span in zip(scores, with_other_prompts(spans), strict=False):
            assert span.for_teacher is not None
            teacher = common_logprobs(frozen["shallow"], span.for_teacher)[-span.num_scored :]
            forward_kl = (teacher.exp() * (teacher - rows[-span.num_scored :])).sum(-1)
            across_prompts.append(forward_kl.numpy())
    divergence = torch.stack(
        [jensen_shannon(model, s, rows) for s, rows in zip(samples, taught, strict=True)]
    ).sum()
    torch.autograd.backward(loss(model, samples) + divergence)
    distilled_gradients = gradients_of(model)
    start = [p.detach().clone() for p in model.parameters()]
    optimizer = torch.optim.AdamW(model.parameters(), lr=LEARNING_RATE, weight_decay=0.0)
    busiest_expert = busiest(model, samples)
    replayed = replay(model, samples) if busiest_expert else None
    losses, grad_norms = [], []
    first: dict[str, Tensor] = {}
    for _ in range(NUM_STEPS):
        optimizer.zero_grad()
        total = loss(model, samples)
        torch.autograd.backward(total)
        grad_norms.append(float(torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)))
        losses.append(total.item())
        first = first or gradients_of(model)
        optimizer.step()
    assert any(not torch.equal(a, b) for a, b in zip(start, model.parameters(), strict=True))
    return Reference(
        spans=spans,
        logprobs=[scored(rows, span).numpy() for rows, span in zip(scores, spans, strict=True)],
        entropy=sum(
            float(-(rows.exp() * rows).sum(-1)[-span.num_scored :].sum())
            for rows, span in zip(scores, spans, strict=True)
        ),
        tops=tops,
        teacher=[
            answered(common_logprobs(frozen["shallow"], span), ids_RK)
            for span, ids_RK in zip(spans, asked_ids(spans), strict=True)
        ],
        across_prompts=across_prompts,
        distilled=divergence.item(),
        supported=supported,
        distilled_gradients=distilled_gradients,
        kl=kl,
        samples=samples,
        losses=losses,
        grad_norms=grad_norms,
        gradients=first,
        weights=weights_of(model),
        last_loss=loss(model, samples[:1]).item(),
        busiest_expert=busiest_expert,
        replayed=replayed,
    )


def weights_of(model):
    """The text model's parameters and stored constants, by plain name."""
    stored = model.state_dict()
    constants = [(name, one) for name, one in model.named_buffers() if name in stored]
    return by_expert({n: p.detach().clone() for n, p in (*model.named_parameters(), *constants)})


def routers_of(model):
    """The routers by layer. Each returns its experts `[T, K]` last."""
    named = ((plain_name(name), one) for name, one in model.named_modules())
    return {int(n.split(".")[2]): one for n, one in named if type(one).__name__.endswith("Router")}


def _routing_sizes(model):
    """The numbers of layers, of experts, and of experts per token."""
    text = model.config.get_text_config()
    top_k = getattr(text, "top_k_experts", None) or text.num_experts_per_tok
    count = getattr(text, "num_experts", None) or text.num_local_experts
    return text.num_hidden_layers, count, top_k


@torch.no_grad()
def busiest(model: torch.nn.Module, samples: Sequence[Sample]) -> float:
    """Most tokens of an expert over the mean, in any layer; 0 without experts."""
    chosen = {router: [] for router in routers_of(model).values()}
    with contextlib.ExitStack() as stack:
        for router in chosen:
            hook = router.register_forward_hook(lambda r, _, out: chosen[r].append(out[-1]))
            stack.enter_context(hook)
        for sample in samples if chosen else ():
            model(input_ids=torch.from_numpy(sample.span.token_ids_N[None, :-1].astype(np.int64)))
    experts = [torch.cat(parts).flatten() for parts in chosen.values()]
    shares = [float(one.bincount().max()) / len(one) for one in experts]
    return max(shares) * _routing_sizes(model)[1] if shares else 0.0


def replay(model: torch.nn.Module, samples: Sequence[Sample]) -> Replayed:
    """Log-probabilities and gradient where experts are drawn by lot."""
    num_layers, num_experts, top_k = _routing_sizes(model)
    rng = np.random.default_rng(7)
    model.zero_grad()
    routings, logprobs = [], []
    for sample in samples:
        num_tokens = len(sample.span.token_ids_N)
        lots = rng.random((num_tokens, num_layers, num_experts)).argsort(-1)
        routings.append(lots[..., :top_k].astype(np.uint16))
        in_order = (routings[-1][:, layer].astype(np.int64) for layer in routers_of(model))
        with patch.object(torch, "topk", partial(_chosen, torch.topk, in_order, num_experts)):
            rows = scored(token_logprobs(model, sample.span), sample.span)
        assert next(in_order, None) is None
        logprobs.append(rows.detach().numpy())
        torch.autograd.backward(-(rows * torch.from_numpy(sample.weights_R)).sum())
    gradients = gradients_of(model)
    model.zero_grad()
    return Replayed(routings=routings, logprobs=logprobs, gradients=gradients)


def _chosen(topk, routings, num_experts, scores, *args, **kwargs):
    """`torch.topk` in transformers' routers, with the choice of experts made already."""
    if scores.shape[-1] != num_experts:  # It ranks groups of experts.
        return topk(scores, *args, **kwargs)
    experts_TK = torch.from_numpy(next(routings))
    return scores.gather(1, experts_TK), experts_TK


@torch.no_grad()
def common_logprobs(teacher: torch.nn.Module, span: TokenSpan) -> Tensor:
    """A teacher's `token_logprobs` over the ids that the student has."""
    ids = torch.from_numpy(span.token_ids_N.astype(np.int64))
    logits: Tensor = teacher(input_ids=ids[None]).logits[0, :-1, :VOCAB_SIZE]
    return logits.float().log_softmax(-1)


def jensen_shannon(model: torch.nn.Module, sample: Sample, teacher: Tensor) -> Tensor:
    """One sample's part of the divergence: JSD at beta 1/2 and temperature 1, weighted."""
    num_scored = sample.span.num_scored
    p, q = (rows[-num_scored:].double() for rows in (token_logprobs(model, sample.span), teacher))
    middle = ((p.exp() + q.exp()) / 2).log()
    values = ((q.exp() * (q - middle)).sum(-1) + (p.exp() * (p - middle)).sum(-1)) / 2
    assert sample.divergence_weights_R is not None
    return (torch.from_numpy(sample.divergence_weights_R) * values).sum()


@torch.no_grad()
def reverse_with_tail(model: torch.nn.Module, sample: Sample, teacher: Tensor) -> float:
    """One sample's part of T^2 KL(student || teacher) on the student's top K and the rest."""
    p, q = (
        (rows[-sample.span.num_scored :] / TEMPERATURE).double().log_softmax(-1).exp()
        for rows in (token_logprobs(model, sample.span), teacher)
    )
    ids = p.topk(TOP_K).indices
    p, q = (rows.gather(1, ids) for rows in (p, q))
    p, q = (torch.cat((inside, 1 - inside.sum(-1, keepdim=True)), 1) for inside in (p, q))
    assert sample.divergence_weights_R is not None
    weights = torch.from_numpy(sample.divergence_weights_R)
    return float(TEMPERATURE**2 * (weights * (p * (p / q).log()).sum(-1)).sum())


def answered(rows: Tensor, ids_RK: Int32Array) -> TokenScores:
    """What `read` should say about the last rows: entropy, and log-probabilities when cooled."""
    tail = rows[len(rows) - len(ids_RK) :]
    cooled = (tail / TEMPERATURE).log_softmax(-1)
    return TokenScores(
        logprobs_R=np.zeros(len(ids_RK), dtype=np.float32),
        entropy_R=-(tail.exp() * tail).sum(-1).numpy(),
        at_ids_RK=cooled.gather(1, torch.from_numpy(ids_RK.astype(np.int64))).numpy(),
    )


def top_k(rows: Tensor, span: TokenSpan) -> TopK:
    """The scored tokens' most likely ids at the temperature."""
    found = (rows / TEMPERATURE).log_softmax(-1)[len(rows) - span.num_scored :].topk(TOP_K)
    return TopK(ids_RK=found.indices.int().numpy(), logprobs_RK=found.values.numpy())


def distillation(model: torch.nn.Module, sample: Sample, top: TopK) -> float:
    """One sample's part of RAFT's L_KL with the reversed top K as the teacher."""
    rows = (token_logprobs(model, sample.span) / TEMPERATURE).log_softmax(-1).double()
    ids = torch.from_numpy(top.ids_RK.astype(np.int64))
    p = rows[len(rows) - sample.span.num_scored :].gather(1, ids).log_softmax(-1)
    q = torch.from_numpy(reversed_top_k(top).logprobs_RK).double().log_softmax(-1)
    kl = (q.exp() * (q - p)).sum(-1)
    return float(TEMPERATURE**2 * (torch.from_numpy(sample.weights_R) * kl).sum())


def loss(model: torch.nn.Module, samples: Sequence[Sample]) -> Tensor:
    """-sum of weights x log-probabilities."""
    terms = [
        (scored(token_logprobs(model, s.span), s.span) * torch.from_numpy(s.weights_R)).sum()
        for s in samples
    ]
    return -torch.stack(terms).sum()
