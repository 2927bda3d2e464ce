"""Names the command that turns another trainer's sharded checkpoint into a Hugging Face model."""

import re
from contextlib import suppress
from pathlib import Path

from megadistill.common.utils.escaping import shell_word
from megadistill.common.utils.model_files import optional_settings

_THEN_PASS = "and pass `merged` instead"
_WITH_BASE = "BASE is the model that it was trained from."


def shard_problem(directory: Path) -> str | None:
    """Say how to convert the shards in a directory, as a clause after its name, or return None."""
    checks = (_verl_fsdp, _verl_megatron, _automodel, _deepspeed, _distributed, _accelerate_state)
    return next(filter(None, (check(directory) for check in checks)), None)


def pickle_advice(file: Path) -> str:
    """Say how to convert a state dict that was written with `torch.save`."""
    return (
        "If you trust this pickle, run `python -m torch.distributed.checkpoint.format_utils "
        f"torch_to_dcp {shell_word(file)} dcp` and `megadistill convert hf dcp merged --model "
        f"BASE`, {_THEN_PASS}. {_WITH_BASE}"
    )


def _verl_fsdp(directory: Path) -> str | None:
    if not any(directory.glob("model_world_size_*_rank_*.pt")):
        return None
    is_current = (directory / "fsdp_config.json").is_file()
    merger = "-m verl.model_merger" if is_current else "scripts/legacy_model_merger.py"
    return (
        f"holds verl's unmerged FSDP shards. Merge them with `python {merger} merge --backend fsdp "
        f"--local_dir {shell_word(directory)} --target_dir merged`, {_THEN_PASS}, or "
        "`merged/lora_adapter` after training with LoRA."
    )


def _verl_megatron(directory: Path) -> str | None:
    root = directory / "model" if (directory / "model" / "dist_ckpt").is_dir() else directory
    adapter = directory / "adapter_checkpoint"
    backend = optional_settings(directory / "ckpt_contents.json").get("backend")
    if not adapter.is_dir() and isinstance(backend, dict) and backend.get("peft"):
        adapter = root / "dist_ckpt"
    if adapter.is_dir():
        return (
            "holds a LoRA adapter of verl's Megatron backend. Run verl's "
            "`python scripts/megatron_merge_lora.py` with the arguments of the training and "
            f"`actor_rollout_ref.model.lora.adapter_path={shell_word(adapter)}`, and pass "
            f"{root / 'huggingface'} instead."
        )
    if not (root / "dist_ckpt").is_dir() or directory.name in ("model", "optimizer", "extra"):
        return None
    is_tied = optional_settings(root / "huggingface" / "config.json").get("tie_word_embeddings")
    problem = (
        "holds verl's unmerged Megatron shards. Merge them with `python -m verl.model_merger merge "
        f"--backend megatron{' --tie-word-embedding' if is_tied else ''} --local_dir "
        f"{shell_word(directory)} --target_dir merged`, {_THEN_PASS}."
    )
    if root != directory:
        return problem
    return (
        f"{problem} With a newer verl than the one that saved them, first run its `python "
        f"scripts/migrate_megatron_checkpoint_layout.py --checkpoint {shell_word(directory)}`."
    )


def _automodel(directory: Path) -> str | None:
    if not any(directory.glob("shard-*-model-*.safetensors")):
        return None
    output = directory / "consolidated"
    script = directory / "consolidate.sh"
    command = (
        f"bash {shell_word(script)}"
        if script.is_file()
        else "python tools/offline_hf_consolidation.py --model-name BASE --input-dir "
        f"{shell_word(directory)} --output-dir {shell_word(output)}"
    )
    return (
        f"holds NeMo Automodel's unmerged shards. Run `{command}` in Automodel's repository, and "
        f"pass {output} instead."
    )


def _deepspeed(directory: Path) -> str | None:
    if not (script := directory / "zero_to_fp32.py").is_file():
        return None
    here = shell_word(directory)
    return (
        f"holds DeepSpeed's unmerged shards. Merge them with `python {shell_word(script)} {here} "
        f"{here} --safe_serialization`, and add the base model's config.json if there is none."
    )


def _distributed(directory: Path) -> str | None:
    """Recognize `torch.distributed.checkpoint`, which both FSDP and Megatron use."""
    if not any(directory.glob("*.distcp")):
        return None
    here = shell_word(directory)
    if _has_peft_section(directory / "run_config.yaml"):
        return (
            "holds a LoRA adapter of NeMo RL's Megatron backend. Merge it with NeMo RL's `python "
            "examples/converters/convert_lora_to_hf.py --base-ckpt BASE_CHECKPOINT --adapter-ckpt "
            f"{here} --hf-model-name BASE --hf-ckpt-path merged`, {_THEN_PASS}."
        )
    is_megatron = (directory / "metadata.json").is_file()
    problem = (
        f"holds the shards of {'a Megatron' if is_megatron else 'an FSDP'} checkpoint. Convert "
        f"them with `megadistill convert hf {here} merged --model BASE`, {_THEN_PASS}. {_WITH_BASE}"
    )
    if (directory / "run_config.yaml").is_file():
        return f"{problem} NeMo RL's examples/converters/convert_megatron_to_hf.py also works."
    if is_megatron and directory.name.startswith("iter_"):
        return f"{problem} If slime wrote it, its tools/convert_torch_dist_to_hf.py also works."
    return problem


def _accelerate_state(directory: Path) -> str | None:
    if not (file := directory / "pytorch_model_fsdp.bin").is_file():
        return None
    return f"holds only FSDP's state dict, {file.name}. {pickle_advice(file)}"


def _has_peft_section(file: Path) -> bool:
    with suppress(OSError, ValueError):
        return re.search(r"^peft:\s*\n\s+\w", file.read_text(encoding="utf-8"), re.M) is not None
    return False
