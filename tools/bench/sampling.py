"""Compare the sampling rates of vLLM's CPU builds, on one core each.

    python tools/try_vllm.py 0.36.0 --version
    python -m tools.bench sampling .venv build/vllm-0.36.0

Each environment samples from SmolLM2-135M, with the arguments of our engines. The prompts are
random, and the time includes their prefill.
"""

import argparse
import json
import os
import random
import subprocess
from pathlib import Path

from megadistill.commands.cli.hub import SMALL_MODEL
from megadistill.inference.backend.vllm_arguments import vllm_environment
from megadistill.models.resolve import resolve_model

PROMPT_TOKENS = 48
RESPONSE_TOKENS = 64


def tokens_per_second(environment: Path, batch: int, precision: str) -> float:
    """Sample one batch with the Python of `environment`."""
    generator = random.Random(0)
    task = {
        "model": str(resolve_model(SMALL_MODEL)),
        "precision": precision,
        "context": PROMPT_TOKENS + RESPONSE_TOKENS,
        "together": batch,
        "prompts": [generator.choices(range(100, 40000), k=PROMPT_TOKENS) for _ in range(batch)],
        "lengths": [RESPONSE_TOKENS] * batch,
    }
    output = subprocess.check_output(
        [environment / "bin" / "python", "-m", "tools.bench.step.cpu_peers", "vllm"],
        input=json.dumps(task) + "\ngo\n",
        env=os.environ | vllm_environment(1, gpu=False),
        text=True,
    )
    seconds: float = json.loads(output.splitlines()[-1])[0]
    return batch * RESPONSE_TOKENS / seconds


def main() -> None:
    """Print one line for each batch size and environment."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("environments", nargs="+", type=Path)
    parser.add_argument("--batches", nargs="+", type=int, default=[12, 48])
    parser.add_argument("--precision", choices=("fp32", "bf16"), default="fp32")
    options = parser.parse_args()
    for batch in options.batches:
        for environment in options.environments:
            rate = tokens_per_second(environment, batch, options.precision)
            print(f"{batch} prompts, {environment}: {rate:.0f} tokens/s", flush=True)


if __name__ == "__main__":
    main()
