"""A study whose runs are directories made by hand."""

import json
from pathlib import Path

import numpy as np
import yaml

from megadistill.config import StudyConfig, load, parse
from megadistill.config.schema import RunConfig
from megadistill.launch.rundir import RunDir
from tests.evaluate.report.runs import measured, step_row, write_rows
from tests.helpers.tiny import Tree, camopd_tree

STEPS = 4
TRADE = ("general/forward_kl", "domain/forward_kl")


def study_tree(folder: Path, **changes: object) -> Tree:
    """Two methods by two rates and two seeds."""
    (folder / "run.yaml").write_text(yaml.safe_dump(run_tree()))
    return {
        "name": "small",
        "runs_dir": str(folder / "runs"),
        "methods": {
            "vanilla": [str(folder / "run.yaml")],
            "camopd": [str(folder / "run.yaml"), "batch.size=6"],
        },
        "factors": {"lr": {"low": ["optimizer.lr=1e-6"], "high": ["optimizer.lr=1e-5"]}},
        "seeds": [0, 1],
        "concurrency": 2,
    } | changes


def run_tree() -> Tree:
    """A run that measures two held-out sets."""
    heldout = {
        "general": {"pool": "general", "teacher": "general", "prompts": 2},
        "domain": {"pool": "medical", "teacher": "domain", "prompts": 2},
    }
    return camopd_tree(steps=STEPS, evaluate={"every": 2, "heldout": heldout})


def make_study(folder: Path, **changes: object) -> StudyConfig:
    return parse(StudyConfig, study_tree(folder, **changes))


def finish_run(run: RunDir, seed: int, general: float, domain: float, num_texts: int = 12) -> None:
    """Leave what a finished run does: values around these means, the same texts hard for every run.

    All begin alike.
    """
    if not run.config_file.exists():
        run.create(load(RunConfig, run.path.parents[2].parent / "run.yaml", [f"seed={seed}"]))
    hard = np.random.default_rng(0).uniform(-0.1, 0.1, num_texts)
    noise = np.random.default_rng(seed).normal(0, 0.01, num_texts)
    for step, share in ((0, 0.0), (STEPS, 1.0)):
        values = {
            TRADE[0]: (0.5 + share * (general - 0.5) + hard + share * noise).tolist(),
            TRADE[1]: (share * domain + 0.5 * hard + 0.1 + share * noise).tolist(),
        }
        run.heldout_file(step).write_text(json.dumps(values))
    rows = [
        {"step": 0, "branch": "start", **measured("general", 0.5, 0.5), **measured("domain", 0, 0)},
        step_row(2, "general", **measured("general", 0.4, 0.4), **measured("domain", 0.1, 0.1)),
        step_row(
            4, "domain", **measured("general", general, general), **measured("domain", 0.2, domain)
        ),
    ]
    write_rows(run, rows)
    run.write_progress({"step": STEPS, "steps": STEPS, "phase": "done", "done": True})
