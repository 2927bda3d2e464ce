"""Scores one model of the proof on IF-Eval and on its domain's test rows."""

import subprocess
import sys
from pathlib import Path
from typing import Any

from megadistill.config.core_yaml import write_yaml
from tools.recover_proof.arms import DATE, ROOT, Domain

IFEVAL = {"max_tokens": 512}


def evaluate(domain: Domain, system: str, path: str) -> None:
    """Run or resume both evaluations of a model."""
    model = {
        "kind": "serve",
        "path": path,
        "precision": "fp32",
        "max_model_len": 1024,
        "engine": {"max_num_seqs": 128, "kv_cache_gib": 3},
    }
    benchmarks: dict[str, dict[str, Any]] = {"domain": domain.test, "ifeval": IFEVAL}
    for benchmark, entry in benchmarks.items():
        root = _root(domain, system, benchmark)
        tree = {
            "name": root.name,
            "runs_dir": str(root.parent),
            "device": "cpu",
            "date": DATE,
            "systems": {system: model},
            "benchmarks": {benchmark: entry},
        }
        file = root.with_suffix(".yaml")
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(write_yaml(tree), encoding="utf-8")
        subprocess.run([sys.executable, "-m", "megadistill", "eval", "run", file], check=True)


def results_file(domain: Domain, system: str, benchmark: str) -> Path:
    """Return the file with every answer of a model and its score."""
    return _root(domain, system, benchmark) / "results" / system / f"{benchmark}.parquet"


def _root(domain: Domain, system: str, benchmark: str) -> Path:
    is_shared = (system, benchmark) == ("base", "ifeval")
    return ROOT / "tests" / f"{'both' if is_shared else domain.name}-{system}-{benchmark}"
