"""Compare a packed forward and backward pass with transformers' own on one CPU core.

    python -m tools.bench families [--precision fp32|bf16] [FAMILY ...]

transformers runs the same sequences one at a time, because its Gated DeltaNet cannot pack them and
padding would waste work. Each measurement has a process of its own. The time is the least CPU time
of three passes. The memory is the peak that tensors take in a pass, on top of weights and gradients.
"""

import argparse
import json
import multiprocessing
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any

import torch
from torch.profiler import ProfilerActivity, profile
from transformers import AutoConfig, AutoModelForCausalLM
from transformers.utils import logging

from megadistill.commands.verify.hugging_face import read_model, scored, token_logprobs
from megadistill.commands.verify.parity import nll, random_samples, run_config
from megadistill.config.schema import BatchConfig
from megadistill.models.megatron.trainer import MegatronTrainer

LENGTHS = (380, 70, 200, 150, 230)
SHAPE: dict[str, Any] = {
    "vocab_size": 32_000,
    "hidden_size": 512,
    "intermediate_size": 1536,
    "num_hidden_layers": 4,
    "num_attention_heads": 8,
    "num_key_value_heads": 2,
    "head_dim": 64,
    "tie_word_embeddings": True,
}
_DELTA_NET = {"linear_num_key_heads": 4, "linear_num_value_heads": 8}
_EXPERTS = {"num_experts": 8, "num_experts_per_tok": 2, "moe_intermediate_size": 256}
_GEMMA4 = {
    "layer_types": ["sliding_attention", "full_attention"] * 2,
    "global_head_dim": 128,
    "sliding_window": 128,
    "final_logit_softcapping": 30.0,
}
FAMILIES: dict[str, dict[str, Any]] = {
    "qwen3_5_text": _DELTA_NET,
    "qwen3_5_moe_text": _DELTA_NET | _EXPERTS,
    "gemma4_text": _GEMMA4
    | {
        "num_kv_shared_layers": 2,
        "hidden_size_per_layer_input": 32,
        "vocab_size_per_layer_input": SHAPE["vocab_size"],
    },
    "gemma4_unified_text": _GEMMA4 | {"attention_k_eq_v": True},
    "ministral3": {},
    "granite": {"residual_multiplier": 0.22, "logits_scaling": 8.0},
}


def make_pass(system: str, directory: Path, precision: str) -> Callable[[], object]:
    """Load the model, and return a function that computes the gradient of all sequences."""
    samples = random_samples(LENGTHS, SHAPE["vocab_size"])
    if system == "megadistill":
        batch = BatchConfig(micro_batch_tokens=max(LENGTHS))
        config = run_config(
            directory, {"threads": 1}, precision=precision, teachers={}, batch=batch
        )
        replica = MegatronTrainer(config, trains=False).replica
        return lambda: replica.compute_gradient(samples, nll)
    model = read_model(directory, torch.float32 if precision == "fp32" else torch.bfloat16)
    model.config.use_cache = False  # type: ignore[union-attr]

    def one_at_a_time() -> None:
        for sample in samples:
            logprobs = scored(token_logprobs(model, sample.span), sample.span)
            torch.autograd.backward(-(logprobs * torch.from_numpy(sample.weights_R)).sum())

    return one_at_a_time


def measure(system: str, directory: Path, precision: str) -> tuple[float, float]:
    """Return the seconds and the megabytes of a pass."""
    torch.set_num_threads(1)
    run = make_pass(system, directory, precision)
    seconds = []
    for _ in range(3):
        start = time.process_time()
        run()
        seconds.append(time.process_time() - start)
    with profile(activities=[ProfilerActivity.CPU], profile_memory=True) as profiler:
        run()
    trace = directory / "trace.json"
    profiler.export_chrome_trace(str(trace))
    events = json.loads(trace.read_text(encoding="utf-8"))["traceEvents"]
    totals = [event["args"]["Total Allocated"] for event in events if event["name"] == "[memory]"]
    return min(seconds), max(totals) / 1e6


def main() -> None:
    """Print a Markdown table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--precision", choices=("fp32", "bf16"), default="fp32")
    parser.add_argument("families", nargs="*", help=f"some of {', '.join(FAMILIES)}")
    arguments = parser.parse_args()
    logging.disable_progress_bar()  # type: ignore[no-untyped-call]
    print("| Family | Seconds | transformers | Ratio | MB | transformers | Ratio |")
    print("| --- " * 7 + "|")
    for family in arguments.families or FAMILIES:
        with tempfile.TemporaryDirectory() as name:
            config = AutoConfig.for_model(family, **SHAPE | FAMILIES[family])
            AutoModelForCausalLM.from_config(config).save_pretrained(name)  # type: ignore[no-untyped-call]
            results = []
            for system in ("megadistill", "transformers"):
                with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as pool:
                    results.append(
                        pool.submit(measure, system, Path(name), arguments.precision).result()
                    )
        (our_s, our_mb), (their_s, their_mb) = results
        print(
            f"| `{family}` | {our_s:.2f} | {their_s:.2f} | {our_s / their_s:.2f} "
            f"| {our_mb:.0f} | {their_mb:.0f} | {our_mb / their_mb:.2f} |",
            flush=True,
        )


if __name__ == "__main__":
    torch.set_num_threads(1)  # Forking is safe only without OpenMP threads.
    main()
