"""Compare a real model's log-probs between transformers, Megatron and vLLM on a CPU.

    python tools/compare_logprobs.py HuggingFaceTB/SmolLM3-3B --precision bf16

The reference is transformers in fp32. Each implementation runs in its own processes, one after
another, so memory holds only one copy of the model.
"""

# Libraries are imported late, because each function that needs one runs in its own process.
# ruff: noqa: PLC0415

import argparse
import os
from collections.abc import Callable, Sequence
from contextlib import closing
from pathlib import Path
from typing import Literal

import numpy as np

from megadistill.commands.verify.ranks import run_ranks
from megadistill.models.resolve import resolve_model
from megadistill.types import FloatArray, TokenSpan

CHAT = [
    {"role": "user", "content": "Why is the sky blue?"},
    {"role": "assistant", "content": "Air scatters blue light more strongly than red light."},
]
TEXT = "def mean(values):\n    return sum(values) / len(values)\n\nDer Zug fährt um 7:45 Uhr ab."
LAYOUTS = {"TP 2": {"tp": 2}, "PP 2": {"pp": 2}}
TIMEOUT_S = 3600

Precision = Literal["fp32", "bf16"]


def tokenized_spans(model: Path) -> list[TokenSpan]:
    """Tokenize a chat and a plain text. All tokens but the first of each are scored."""
    from megadistill.models.tokenizers import load_tokenizer

    tokenizer = load_tokenizer(str(model))
    chat = tokenizer.apply_chat_template(CHAT, tokenize=False, enable_thinking=False)
    sequences = [tokenizer.encode(str(text), add_special_tokens=False) for text in (chat, TEXT)]
    return [
        TokenSpan(token_ids_N=np.array(ids, dtype=np.int32), num_scored=len(ids) - 1)
        for ids in sequences
    ]


def transformers_logprobs(
    model: Path, spans: Sequence[TokenSpan], precision: Precision
) -> FloatArray:
    """Score each span by itself with transformers."""
    import torch
    from torch.nn.utils.parametrize import register_parametrization
    from transformers import AutoModelForCausalLM

    from megadistill.commands.verify.hugging_face import scored, token_logprobs

    class Cast(torch.nn.Module):
        def forward(self, weight: torch.Tensor) -> torch.Tensor:
            return weight.float() if precision == "fp32" else weight.bfloat16()

    # Each weight is cast only while it is used, which halves the memory of a bf16 model in fp32.
    network = AutoModelForCausalLM.from_pretrained(model, dtype="auto")
    for module in list(network.modules()):
        for name in list(dict(module.named_parameters(recurse=False))):
            register_parametrization(module, name, Cast(), unsafe=True)
    with torch.no_grad():
        return torch.cat([scored(token_logprobs(network, span), span) for span in spans]).numpy()


def megatron_logprobs(
    model: Path, spans: Sequence[TokenSpan], precision: Precision, layout: dict[str, int]
) -> FloatArray:
    """Score the spans in one packed micro-batch with the trainer. Call this on every rank."""
    from megadistill.commands.verify.parity import run_config
    from megadistill.config.lora import LoraConfig
    from megadistill.config.schema import BatchConfig, StudentConfig
    from megadistill.models.megatron.trainer import MegatronTrainer

    batch = BatchConfig(micro_batch_tokens=1024)
    # With an adapter, the weights get no gradient buffers. The teacher shares them, without it.
    student = StudentConfig(path=str(model), lora=LoraConfig(rank=2, alpha=2, targets=("o_proj",)))
    config = run_config(model, layout, precision=precision, student=student, batch=batch)
    with closing(MegatronTrainer(config, trains=False)) as trainer:
        return np.concatenate(trainer.whole_batch.score("same", spans))


def vllm_logprobs(model: Path, spans: Sequence[TokenSpan], precision: Precision) -> FloatArray:
    """Score the spans as prompts, with the arguments that megadistill gives vLLM."""
    from megadistill.config.inference import EngineConfig
    from megadistill.inference.backend import vllm_arguments

    os.environ.update(vllm_arguments.vllm_environment(threads=1, gpu=False))
    import vllm

    settings = vllm_arguments.EngineSettings(
        model=model,
        precision=precision,
        max_model_len=512,
        gpu=False,
        limits=EngineConfig(max_num_seqs=len(spans)),
    )
    arguments = vllm_arguments.vllm_arguments(settings) | vllm_arguments.IN_PROCESS
    arguments["dtype"] = vllm_arguments.DTYPES[precision]  # Even without bf16 instructions.
    prompts = [vllm.TokensPrompt(prompt_token_ids=span.token_ids_N.tolist()) for span in spans]
    params = vllm.SamplingParams(max_tokens=1, prompt_logprobs=0, detokenize=False)
    logprobs = []
    for output in vllm.LLM(str(model), **arguments).generate(prompts, params, use_tqdm=False):
        pairs = list(zip(output.prompt_logprobs or (), output.prompt_token_ids or (), strict=True))
        logprobs += [entry[token].logprob for entry, token in pairs[1:]]
    return np.array(logprobs, dtype=np.float32)


def main() -> None:
    """Print each implementation's differences from the reference as a Markdown table."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("model", help="A directory or a Hub name.")
    parser.add_argument("--precision", choices=["fp32", "bf16"], default="fp32")
    options = parser.parse_args()
    model = resolve_model(options.model)
    spans = run_ranks(tokenized_spans, 1, model)

    def measure(function: Callable[..., FloatArray], ranks: int, *args: object) -> FloatArray:
        return np.asarray(run_ranks(function, ranks, model, spans, *args, timeout_s=TIMEOUT_S))

    reference_T = measure(transformers_logprobs, 1, "fp32")
    print(f"{len(reference_T)} tokens, with a mean log-prob of {reference_T.mean():.3f}\n")
    print("| Implementation | Mean difference, nats | Largest | At token |", flush=True)
    print("| --- | --- | --- | --- |", flush=True)

    def report(name: str, logprobs_T: FloatArray) -> None:
        differences_T = np.abs(logprobs_T - reference_T)
        figures = f"{differences_T.mean():.1e} | {differences_T.max():.1e}"
        print(f"| {name} | {figures} | {differences_T.argmax()} |", flush=True)

    if options.precision != "fp32":
        report("transformers", measure(transformers_logprobs, 1, options.precision))
    for name, layout in LAYOUTS.items():
        report(f"Megatron, {name}", measure(megatron_logprobs, 2, options.precision, layout))
    report("vLLM", measure(vllm_logprobs, 1, options.precision))


if __name__ == "__main__":
    main()
