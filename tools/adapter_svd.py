"""Compares the fitted adapter with a plain SVD of the same rank, on the result of a recovery.

    python -m tools.adapter_svd RECOVERY OUTPUT [--ranks 16 64] [--model DIR] [--rows 48]

RECOVERY is a finished output directory of `megadistill recover`. Both adapters imitate its returned
model, or else --model, and change the same layers. They are written to OUTPUT, where any command can
evaluate them, and are loaded by PEFT.

The figures are KL divergences in nats per answer token: from the specialist on domain rows, and from
the base model on general rows. These are rows of the fit that the adapter's own fit leaves out.
"kept" is the share of the full model's gain over the other parent.
"""

import argparse
import json
import random
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import peft
import torch

from megadistill.config.lora import LoraConfig
from megadistill.convert.adapters import PEFT_PREFIX
from megadistill.convert.families import read_spec
from megadistill.convert.hf_files import copy_auxiliary_files
from megadistill.convert.model_set import ModelSet
from megadistill.convert.peft_files import write_adapter
from megadistill.fitting.adapter import AdapterFit, adapter_rows
from megadistill.fitting.adapter_checks import adapted_modules, adapter_shapes
from megadistill.fitting.ranks import Ranks
from megadistill.fitting.rounds import calibration_of
from megadistill.fitting.rows import TokenRow
from megadistill.resolve import resolve
from megadistill.support.atomic import atomic_directory
from megadistill.verify.hugging_face import read_model

SIDES = ("domain", "general")


def write_plain_svd(model: str, base: str, rank: int, target: Path) -> None:
    """Write the adapter that truncates each weight difference by its singular values alone."""
    models = ModelSet([model, base])
    spec = read_spec(models.readers[0].directory)
    adapted = adapted_modules(spec)
    shapes = adapter_shapes(spec)
    tensors = []
    for name, (outputs, inputs) in shapes.items():
        own, other = (models.read(index, f"{name}.weight").float() for index in range(2))
        left, values, right = torch.linalg.svd(own - other, full_matrices=False)
        kept = min(rank, len(values)) if name in adapted else 0
        down_RI = torch.zeros(rank, inputs)
        up_OR = torch.zeros(outputs, rank)
        down_RI[:kept] = right[:kept]
        up_OR[:, :kept] = left[:, :kept] * values[:kept]
        tensors.append((f"{PEFT_PREFIX}{name}.lora_A.weight", down_RI))
        tensors.append((f"{PEFT_PREFIX}{name}.lora_B.weight", up_OR))
    with atomic_directory(target) as staging:
        modules = {name.rpartition(".")[2] for name in shapes}
        write_adapter(staging, tensors, LoraConfig(rank=rank, alpha=rank), base, modules)
        copy_auxiliary_files(models.readers[0].directory, staging)


@torch.no_grad()
def divergence(teacher: torch.nn.Module, model: torch.nn.Module, rows: Sequence[TokenRow]) -> float:
    """Compute the mean KL(teacher || model) over the tokens that predict the rows' answers."""
    parts = []
    for row in rows:
        ids = torch.tensor([row.token_ids], device=next(model.parameters()).device)
        wanted_NV, found_NV = (
            one(input_ids=ids).logits[0, row.prompt_length - 1 :].log_softmax(-1)
            for one in (teacher, model)
        )
        parts.append((wanted_NV.exp() * (wanted_NV - found_NV)).sum(-1))
    return float(torch.cat(parts).mean())


def compare(
    work: Path, model: str, output: Path, ranks: Sequence[int], count: int, device: str = "cpu"
) -> dict[str, dict[str, float]]:
    """Measure every model, given the directory of a round with one specialist."""
    calibration = calibration_of(work)
    held_out = []
    teachers = []
    for one in calibration.teachers:
        chosen = random.Random(0).sample(one.rows, min(count, len(one.rows) // 4))
        held_out.append([row.for_teacher for row in chosen])
        answered = {row.for_teacher for row in chosen}
        rows = tuple(row for row in one.rows if row.for_teacher not in answered)
        teachers.append(replace(one, rows=rows))
    fitted_rows = adapter_rows(replace(calibration, teachers=tuple(teachers)))
    parents = [read_model(resolve("model", one.path), device=device) for one in teachers]
    base = teachers[-1].path

    def measure(loaded: torch.nn.Module) -> dict[str, float]:
        sides = zip(SIDES, parents, held_out, strict=True)
        return {side: divergence(parent, loaded, rows) for side, parent, rows in sides}

    results = {"specialist": measure(parents[0]), "base": measure(parents[1])}
    results["full"] = measure(read_model(resolve("model", model), device=device))
    for rank in ranks:
        fitted = output / f"fitted-{rank}"
        fit = AdapterFit(model=model, base=base, rank=rank, rows=fitted_rows, target=fitted)
        fit.run(Ranks(device=torch.device(device)))
        if not (plain := output / f"svd-{rank}").exists():
            write_plain_svd(model, base, rank, plain)
        for adapter in (fitted, plain):
            loaded = read_model(resolve("model", base), device=device)
            result = results[adapter.name] = measure(
                peft.PeftModel.from_pretrained(loaded, adapter)
            )
            for side, other in zip(SIDES, ("base", "specialist"), strict=True):
                worst = results[other][side]
                result[f"{side}_kept"] = (worst - result[side]) / (worst - results["full"][side])
    return results


def main() -> None:
    """Print one line of JSON for each model, and write them all to OUTPUT/results.json."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("recovery", type=Path)
    parser.add_argument("output", type=Path)
    parser.add_argument("--ranks", type=int, nargs="+", default=[16, 64])
    parser.add_argument("--model", type=Path, help="another model to imitate, such as a fit")
    parser.add_argument("--rows", type=int, default=48, help="held-out rows on each side")
    parser.add_argument("--device", choices=("cpu", "cuda"), default="cpu")
    args = parser.parse_args()
    files = sorted(args.recovery.glob("stages/fit-[12]/shards/*/output/rows.json"))
    if not files:
        parser.error(f"{args.recovery}: found no finished fit")
    model = str((args.model or args.recovery / "model").absolute())
    results = compare(files[-1].parent, model, args.output, args.ranks, args.rows, args.device)
    for name, result in results.items():
        print(json.dumps({"model": name} | {key: round(x, 4) for key, x in result.items()}))
    (args.output / "results.json").write_text(json.dumps(results, indent=1) + "\n")


if __name__ == "__main__":
    main()
