"""The GPU benchmark's JSON file and table, and the ratios between its sides."""

import json
from collections.abc import Mapping
from pathlib import Path

from tools.bench.step.task import Result

PHASES = ("sampling", "scoring", "training", "weight sync", "switching", "rest")
COLUMNS = ("ours", "trl", "vllm", "matmuls")
ROWS = {
    "startup_s": "start-up to the first step",
    "warmup_s": "warmup step",
    "peak_gib": "peak GPU memory, GiB",
}


def record(file: Path, case: str, side: str, result: Result) -> Result:
    """Merge a side's result into the file, and return the case's entry.

    A failure, which has the key `error`, removes the side's earlier result.
    """
    cases = json.loads(file.read_text(encoding="utf-8")) if file.exists() else {}
    entry: Result = cases.setdefault(case, {"sides": {}, "errors": {}})
    if "error" in result:
        entry["errors"][side] = result["error"]
        entry["sides"].pop(side, None)
    else:
        entry["errors"].pop(side, None)
        entry["sides"][side] = result
    entry["ratios"] = ratios(entry["sides"])
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(json.dumps(cases, indent=1) + "\n", encoding="utf-8")
    return entry


def ratios(sides: Mapping[str, Result]) -> dict[str, float]:
    """Compute the ratios whose sides have been measured. Their names end with their targets."""
    ours, trl, vllm, matmuls = (sides.get(side, {}).get("phases_s") for side in COLUMNS)
    values = {}
    if vllm and "eval" in sides:
        values["evaluation's sampling rate / bare vLLM's"] = sides["vllm"]["short_s"] / sides["eval"]["short_s"]  # fmt: skip
    if not ours:
        return values
    step_s = sum(ours.values())
    if trl:
        trl_s = sum(trl.values())
        values["step / TRL's (at most 0.5)"] = step_s / trl_s
        others = (step_s - ours["sampling"]) / (trl_s - trl["sampling"])
        values["all but sampling / TRL's (at most 0.33)"] = others
    if vllm:
        values["sampling rate / bare vLLM's (at least 0.95)"] = vllm["sampling"] / ours["sampling"]
    moving_s = ours["switching"] + ours["weight sync"]
    values["switching and weight sync / step (at most 0.05)"] = moving_s / step_s
    if share := sides["ours"]["training_share_of_peak"]:
        values["training / the GPU's dense bf16 peak (at least 0.5 at width 4,096)"] = share
    if matmuls:
        passes_s = ours["scoring"] + ours["training"]
        values["scoring and training / bare matmuls"] = passes_s / sum(matmuls.values())
    if matmuls and vllm:
        values["step / floor"] = step_s / (vllm["sampling"] + sum(matmuls.values()))
    return values


def table(entry: Result) -> str:
    """Format a case's entry. TRL's scoring and training are part of its rest."""
    sides = entry["sides"]
    columns = [sides.get(side, {}) for side in COLUMNS]
    phases = [column.get("phases_s", {}) for column in columns]
    rows = {name: [own.get(name) for own in phases] for name in PHASES}
    rows["step"] = [sum(own.values()) or None for own in phases]
    rows |= {title: [column.get(key) for column in columns] for key, title in ROWS.items()}
    lines = [f"{'seconds':<28}" + "".join(f"{side:>9}" for side in COLUMNS)]
    for title, values in rows.items():
        cells = ("" if value is None else f"{value:.2f}" for value in values)
        lines.append(f"{title:<28}" + "".join(f"{cell:>9}" for cell in cells))
    lines += [f"{name}: {value:.3f}" for name, value in entry["ratios"].items()]
    lines += [f"{side}: failed" for side in entry["errors"]]
    return "\n".join(line.rstrip() for line in lines)


def summary(result: Result) -> str:
    """Format one side's result on one line, with rounded numbers."""
    shown = {key: value for key, value in result.items() if key != "overrides"}
    return json.dumps(json.loads(json.dumps(shown), parse_float=lambda text: round(float(text), 3)))
