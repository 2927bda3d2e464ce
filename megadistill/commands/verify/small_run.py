"""A tiny end-to-end run for checking a machine: random models, prompts, config and processes.

It uses the real Megatron-Core, vLLM and checkpointing code, and downloads nothing.
"""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any, Literal

import torch
from tokenizers import Tokenizer, decoders
from tokenizers.models import BPE, WordLevel
from tokenizers.pre_tokenizers import ByteLevel, WhitespaceSplit
from tokenizers.trainers import BpeTrainer
from transformers import AutoConfig, AutoModelForCausalLM, PreTrainedModel, PreTrainedTokenizerFast

from megadistill.common.metrics import read_metrics
from megadistill.config.core_yaml import write_yaml
from megadistill.launch.rundir import RunDir

RUN_TIMEOUT_S = 1100.0
ON_ONE_GPU: dict[str, Any] = {
    "device": "cuda",
    "precision": "bf16",
    "cluster": {"gpus_per_node": 1},
}
"""The settings that move a run to one GPU."""
MEMORY_FRACTION = 0.1
"""The fraction of a GPU's memory that must be free for a small model's engine. It takes less."""
CACHE_GIB = 4
FIXED_CACHE: dict[str, Any] = {"kv_cache_memory_bytes": CACHE_GIB << 30}
"""vLLM options for sharing a GPU with other stages, which would confuse its memory profiling.

The cache is larger than needed, so that freeing it shows in the whole GPU's free memory.
"""

Family = Literal["qwen3", "llama", "qwen3_moe"]
FAMILIES: dict[Family, dict[str, Any]] = {
    "qwen3": {"tie_word_embeddings": False},
    "llama": {"tie_word_embeddings": True},
    "qwen3_moe": {
        "tie_word_embeddings": False,
        "num_experts": 4,
        "num_experts_per_tok": 2,
        "moe_intermediate_size": 64,
        "norm_topk_prob": True,
    },
}
"""Config settings of each model family, in addition to the common shape."""
QWEN3_0_6B: dict[str, Any] = {
    "vocab_size": 151936,
    "hidden_size": 1024,
    "intermediate_size": 3072,
    "num_hidden_layers": 28,
    "num_attention_heads": 16,
    "num_key_value_heads": 8,
    "head_dim": 128,
    "initializer_range": 0.02,
}
"""The shape of Qwen3-0.6B."""

CHAT_TEMPLATE = (
    "{% for message in messages %}<|{{ message['role'] }}|> {{ message['content'] }} <|end|> "
    "{% endfor %}{% if add_generation_prompt %}<|assistant|>{% endif %}"
)
"""All parts are separated by spaces, so that the word-level tokenizer sees each as one token."""
SPECIAL_TOKENS = ("<unk>", "<|end|>", "<|system|>", "<|user|>", "<|assistant|>")
WORDS = [f"word{index}" for index in range(200)]


def make_tokenizer(texts: Iterable[str]) -> PreTrainedTokenizerFast:
    """Build a word-level tokenizer over the words of `texts`, with a chat template."""
    words = sorted({word for text in texts for word in text.split()} - set(SPECIAL_TOKENS))
    ids = {token: index for index, token in enumerate([*SPECIAL_TOKENS, *words])}
    backend = Tokenizer(WordLevel(ids, unk_token="<unk>"))
    backend.pre_tokenizer = WhitespaceSplit()
    return PreTrainedTokenizerFast(  # type: ignore[no-untyped-call]
        tokenizer_object=backend,
        unk_token="<unk>",
        eos_token="<|end|>",
        chat_template=CHAT_TEMPLATE,
    )


def make_bpe_tokenizer(controls: Sequence[str], **settings: Any) -> PreTrainedTokenizerFast:
    """Build a byte-level tokenizer with a few merges, whose control tokens are added tokens."""
    backend = Tokenizer(BPE())
    backend.pre_tokenizer = ByteLevel(add_prefix_space=False)
    backend.decoder = decoders.ByteLevel()
    alphabet = ByteLevel.alphabet()
    trainer = BpeTrainer(vocab_size=300, initial_alphabet=alphabet, show_progress=False)
    backend.train_from_iterator(["the end of the turn and the start im_end im_start"], trainer)
    tokenizer = PreTrainedTokenizerFast(  # type: ignore[no-untyped-call]
        tokenizer_object=backend, **settings
    )
    tokenizer.add_special_tokens({"additional_special_tokens": list(controls)})
    return tokenizer


def word_settings() -> dict[str, Any]:
    """Return the config settings shared by the tiny models that use the `WORDS` vocabulary."""
    tokenizer = make_tokenizer([" ".join(WORDS)])
    return {
        "vocab_size": len(tokenizer),
        "intermediate_size": 128,
        "num_attention_heads": 4,
        "head_dim": 32,  # The smallest size that vLLM supports on a CPU.
        "num_key_value_heads": 2,
        "max_position_embeddings": 512,
        "tie_word_embeddings": True,
        "initializer_range": 0.05,
        "eos_token_id": tokenizer.eos_token_id,
        "bos_token_id": None,
    }


def make_model(family: Family = "llama", seed: int = 0, **shape: Any) -> PreTrainedModel:
    """Create a random fp32 model. Norm weights are random too, so that mixing them up shows."""
    small = {"hidden_size": 64, "num_hidden_layers": 4}
    config = AutoConfig.for_model(
        family, **{**word_settings(), **small, **FAMILIES[family], **shape}
    )
    torch.manual_seed(seed)
    model: PreTrainedModel
    model = AutoModelForCausalLM.from_config(config, dtype=torch.float32)  # type: ignore[no-untyped-call]
    with torch.no_grad():
        for name, parameter in model.named_parameters():
            if "norm" in name:
                parameter.add_(0.1 * torch.randn_like(parameter))
    return model


def save_model(model: PreTrainedModel, directory: Path) -> Path:
    """Save a model's weights and config, along with the `WORDS` tokenizer."""
    model.save_pretrained(directory)
    make_tokenizer([" ".join(WORDS)]).save_pretrained(directory)
    return directory


def make_models(directory: Path, make: Callable[[], PreTrainedModel] = make_model) -> None:
    """Save two different models, `general` and `domain`, with one tokenizer in `directory`."""
    torch.manual_seed(0)
    model = make()
    for name in ("general", "domain"):
        save_model(model, directory / name)
        with torch.no_grad():
            for parameter in model.parameters():
                parameter.add_(0.02 * torch.randn_like(parameter))


def write_prompts(file: Path, first_word: int) -> None:
    """Write 30 prompts of eight words each."""
    lines = []
    for index in range(30):
        words = [WORDS[(first_word + 7 * index + 3 * offset) % len(WORDS)] for offset in range(8)]
        lines.append(f'{{"id": "{file.stem}-{index}", "prompt": "{" ".join(words)}"}}\n')
    file.write_text("".join(lines))


def write_run(directory: Path, name: str, **changes: Any) -> Path:
    """Write the config of a four-step fp32 CaMOPD run on a CPU, using the models in `directory`.

    `changes` replace entire top-level sections.
    """
    for pool, first_word in (("general", 0), ("medical", 50)):
        write_prompts(directory / f"{pool}.jsonl", first_word)
    teachers = {name: {"path": str(directory / name)} for name in ("general", "domain")}
    pools = {
        pool: {"sources": [{"kind": "file", "path": str(directory / f"{pool}.jsonl")}]}
        for pool in ("general", "medical")
    }
    heldout = {"pool": "general", "teacher": "general", "prompts": 2, "max_tokens": 6}
    tree = {
        "name": name,
        "runs_dir": str(directory / "runs"),
        "steps": 4,
        "device": "cpu",
        "precision": "fp32",
        "student": teachers["domain"],
        "teachers": teachers,
        "algorithm": {
            "kind": "camopd",
            "schedule": {"general": 1, "domain": 1},
            "general": {"pool": "general", "teacher": "general", "scale": 2.0},
            "domain": {"pool": "medical", "teacher": "domain"},
        },
        "data": {"max_prompt_tokens": 64, "heldout_fraction": 0.2, "pools": pools},
        "batch": {"size": 4, "micro_batch_tokens": 64},
        "optimizer": {"lr": 1e-3},
        "rollout": {"max_tokens": 8, "max_num_seqs": 8},
        "evaluate": {"every": 2, "heldout": {"general": heldout}},
        "checkpoint": {"every": 1, "keep": 2},
        "log": {"wandb": "off"},
    }
    file = directory / f"{name}.yaml"
    file.write_text(write_yaml(tree | changes), encoding="utf-8")
    return file


def start(command: Sequence[str]) -> subprocess.Popen[str]:
    """Start a command in its own process group, capturing its output."""
    return subprocess.Popen(
        command,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
        env=os.environ | {"OMP_NUM_THREADS": "1"},
    )


def train_command(config: Path) -> list[str]:
    """Return the command that starts or resumes a run on this machine."""
    return [sys.executable, "-m", "megadistill", "train", str(config)]


def finish(process: subprocess.Popen[str], timeout_s: float = RUN_TIMEOUT_S) -> str:
    """Wait for a process and return its output. Raises `RuntimeError` with it on failure."""
    try:
        output, _ = process.communicate(timeout=timeout_s)
    except subprocess.TimeoutExpired:
        os.killpg(process.pid, signal.SIGKILL)
        output, _ = process.communicate()
        raise RuntimeError(f"still running after {timeout_s} s:\n{output[-4000:]}") from None
    if process.returncode:
        raise RuntimeError(f"exit code {process.returncode}:\n{output[-4000:]}")
    return output


def kill_when(process: subprocess.Popen[str], reached: Callable[[], bool]) -> None:
    """SIGKILL the launcher once `reached()` is true. Its child processes must exit with it."""
    deadline = time.monotonic() + RUN_TIMEOUT_S
    while not reached():
        if process.poll() is not None:
            output = process.communicate()[0]
            raise RuntimeError(f"the run exited before it could be killed:\n{output[-4000:]}")
        if time.monotonic() > deadline:
            os.killpg(process.pid, signal.SIGKILL)
            raise RuntimeError(f"the run did not reach its kill point in {RUN_TIMEOUT_S} s")
        time.sleep(0.005)
    process.kill()
    process.communicate()


def losses(run: RunDir) -> list[tuple[int, float, float]]:
    """Read the exact (step, loss, gradient norm) of every training step."""
    rows = read_metrics(run.metrics_file)
    return [(row["step"], row["loss"], row["grad_norm"]) for row in rows if row["step"]]
