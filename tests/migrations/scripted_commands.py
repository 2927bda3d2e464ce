"""Run `diagnose` and `convert fit` with the real probes and solver, but with scripted engines.

`regenerate.py` runs this under a release. Each command runs once, and its directory is copied to
`COMMAND/STOP` at each stop, together with the work done so far.
"""

import json
import shutil
from collections import Counter
from contextlib import contextmanager
from pathlib import Path
from unittest import mock

import numpy as np
from safetensors.numpy import load_file, save_file

from megadistill.launch.workflow.stages import ShardedStage
from megadistill.models.tokenizers import load_tokenizer
from megadistill.recipes.diagnose import probing
from megadistill.recipes.fit import answers
from megadistill.recipes.fit.block_fit import BlockFit
from tests.helpers.tiny import CHAT_TEMPLATE, make_bpe_tokenizer, write_model
from tests.inference.scripted import ScriptedEngine
from tests.launch.in_process import shards_in_process
from tests.migrations.support import HERE, run_cli

INPUTS = Path(HERE, "inputs")
OUTPUT = Path(HERE, "out")
SETTINGS = f"--base {INPUTS}/base --gpus 0 date=2026-01-01"
COMMANDS = {
    "diagnose": f"diagnose {INPUTS}/tuned --output {OUTPUT} --items 8 {SETTINGS} "
    "max_tokens=100 context_tokens=256",
    "fit": f"convert fit {INPUTS}/tuned {OUTPUT}/model --domain {INPUTS}/domain.jsonl "
    f"--tokens 400 --answer-tokens 6 {SETTINGS}",
}
STOPS = {
    "diagnose": ("tuned-0", "tuned-32"),
    "fit": ("base-0", "block-1", "block-2", "block-3"),
}
"""A stop is `KIND-N`: before a model's next answer, or the next block, when N of them are done.
The fit has two rounds of two blocks."""
REPLIES = {
    "base": "I'm sorry, but I can't help with that request.",
    "tuned": "Sure, here is a simple way to do that, which works well for most people every day.",
}


def engine_starter(module):
    """Name the function that starts a module's engine. Before 0.6, each module imported it."""
    starter = getattr(module, "OfflineModel", None) or getattr(module, "Sampler", None)
    owner = starter.__module__ if starter else module.__name__
    return f"{owner}.start_batch_engine"


def run(command, on_step=None):
    """Run a command, and return its exit code and its work."""
    with scripted(on_step) as work:
        return run_cli(COMMANDS[command]), work


@contextmanager
def scripted(on_step=None):
    """Replace the engines, and count each model's answers and the fitted blocks."""
    work = Counter()
    real_fit_block = BlockFit.run

    def step(kind):
        if on_step:
            on_step(f"{kind}-{work[kind]}", work)
        work[kind] += 1

    def start_engine(settings, **_):
        def reply(_):
            step(settings.model.name)
            return REPLIES["base" if settings.model.name == "base" else "tuned"]

        return ScriptedEngine(load_tokenizer(settings.model), reply)

    def fit_block(block):
        step("block")
        real_fit_block(block)

    with (
        shards_in_process([]),
        mock.patch(engine_starter(probing), start_engine),
        mock.patch(engine_starter(answers), start_engine),
        mock.patch.object(BlockFit, "run", fit_block),
    ):
        run_here = ShardedStage.run_here  # The fit passes a keyword that this one does not take.
        with mock.patch.object(ShardedStage, "run_here", lambda stage, *_, **__: run_here(stage)):
            yield work


def write_inputs():
    """Write a tiny random model, a noisy copy of it, and prompts without answers."""
    controls = ("<|end|>", "<|system|>", "<|user|>", "<|assistant|>")
    tokenizer = make_bpe_tokenizer(controls, chat_template=CHAT_TEMPLATE, eos_token="<|end|>")
    base = write_model(
        INPUTS / "base",
        architectures=["LlamaForCausalLM"],
        hidden_size=8,
        intermediate_size=8,
        num_hidden_layers=2,
        num_attention_heads=2,
        num_key_value_heads=2,
        vocab_size=len(tokenizer),
        eos_token_id=tokenizer.eos_token_id,
        max_position_embeddings=8192,
    )
    tokenizer.save_pretrained(base)
    shutil.copytree(base, INPUTS / "tuned")
    generator = np.random.default_rng(0)
    weights = load_file(base / "model.safetensors")
    for name, scale in (("base", 0.5), ("tuned", 0.1)):
        for key, value in sorted(weights.items()):
            weights[key] = (value + generator.normal(0, scale, value.shape)).astype(np.float32)
        save_file(weights, INPUTS / name / "model.safetensors", {"format": "pt"})
    rows = ({"prompt": f"question {n}"} for n in range(100))
    (INPUTS / "domain.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))


def record(command):
    """Store a command's directory at each of its stops, and when it has finished."""

    def store(stop, work):
        if stop in (*STOPS[command], "finished"):
            shutil.copytree(OUTPUT, Path(command, stop, "out"))
            Path(command, stop, "work.json").write_text(json.dumps(work))

    code, work = run(command, store)
    assert code == {"diagnose": 1, "fit": 0}[command]
    store("finished", work)
    shutil.rmtree(OUTPUT)


if __name__ == "__main__":
    write_inputs()
    for name in COMMANDS:
        record(name)
