"""Runs one recovery of the proof, and finds the model that represents each arm."""

import os
import shutil
from collections.abc import Generator, Sequence
from dataclasses import replace
from pathlib import Path

from pydantic import TypeAdapter

from megadistill.config import parse
from megadistill.config.pipelines import RecoverConfig
from megadistill.launch.workflow.phases import Driver, Phase
from megadistill.pipelines.general_kl import ESTIMATORS
from megadistill.pipelines.measurement import Measurement
from megadistill.pipelines.recover.fitting import FittingRecovery
from megadistill.pipelines.recover.pipeline import read_inputs
from megadistill.pipelines.recover.ranking import HighestMerit
from megadistill.pipelines.report.findings import Candidate
from megadistill.pipelines.workspace import Workspace
from tools.recover_proof.alternatives import train_alternatives
from tools.recover_proof.arms import BASE, DATE, FIRST_RUN, TIMED_RUN, Domain
from tools.recover_proof.replay import train_with_replay

CANDIDATES = TypeAdapter(list[Candidate])
CANDIDATES_FILE = "candidates.json"
MEASUREMENTS = TypeAdapter(list[Measurement])
MEASUREMENTS_FILE = "measurements.json"
"""Each candidate's results by row, which the ranking needs."""
CPU_FILE = "cpu_seconds.txt"
"""The CPU time of each call that worked on a run, one per line."""
SHARED_STAGES = ("answers", "measure")
"""The stages that the runs of a domain have in common, in whole or in part."""


def train(domain: Domain, name: str, alternatives: Sequence[str] = ()) -> None:
    """Run or resume a recovery up to its own test, and then train with `alternatives`."""
    root = domain.root / name
    is_done = (root / CANDIDATES_FILE).exists() and (root / MEASUREMENTS_FILE).exists()
    if is_done and not alternatives:
        return
    tree = {
        "base": BASE,
        "specialist": str(domain.specialist),
        "domain": {"source": {"kind": "file", "path": str(domain.train)}},
        "output": str(root),
        "date": DATE,
        "ifeval": 0,
        "probes": 0,
    }
    root.mkdir(parents=True, exist_ok=True)
    config = parse(RecoverConfig, tree | domain.runs()[name])
    driver = Driver(root, name, ("recover",), None)
    before_s = _cpu_s()
    try:
        found = driver.run(_program(config, driver, alternatives), wait=True)
    finally:
        if not alternatives:
            with (root / CPU_FILE).open("a", encoding="utf-8") as stream:
                print(round(_cpu_s() - before_s), file=stream)
    assert found is not None
    (root / MEASUREMENTS_FILE).write_bytes(MEASUREMENTS.dump_json([one.rows for one in found]))
    (root / CANDIDATES_FILE).write_bytes(CANDIDATES.dump_json(found, indent=1))


def model_of(domain: Domain, system: str) -> str:
    """Return the path of a model of the test.

    A baseline stands for the best model of all its rates. Like every choice here, that is the model
    that `recover` would choose, on validation rows.
    """
    if system in ("base", "specialist"):
        return BASE if system == "base" else str(domain.specialist)
    if system == TIMED_RUN:
        return str(domain.root / system / "model")
    if system == "average-50":
        return _best(candidates(domain, FIRST_RUN), "average").path
    if system == "fit":
        return _best(candidates(domain, FIRST_RUN), "fit").path
    names = [name for name in domain.runs() if name == system or name.startswith(f"{system}-")]
    found = [one for name in names for one in candidates(domain, name)]
    averages = [] if system.startswith("replay") else ["average"]
    return _best(found, "fit", "checkpoint", "blend", *averages).path


def candidates(domain: Domain, name: str) -> list[Candidate]:
    """Return the validation results of a finished run."""
    found = CANDIDATES.validate_json((domain.root / name / CANDIDATES_FILE).read_bytes())
    rows = MEASUREMENTS.validate_json((domain.root / name / MEASUREMENTS_FILE).read_bytes())
    return [replace(one, measurement=own) for one, own in zip(found, rows, strict=True)]


def cpu_minutes(domain: Domain, name: str) -> float:
    """Return the CPU time of a run, without that of the shards that it copied from other runs."""
    return sum(map(int, (domain.root / name / CPU_FILE).read_text(encoding="utf-8").split())) / 60


def _cpu_s() -> float:
    """Return the CPU time of this process and its finished children."""
    return sum(os.times()[:4])


def _best(found: Sequence[Candidate], *kinds: str) -> Candidate:
    inputs = {one.kind: one for one in found}
    ranking = HighestMerit(
        base=inputs["base"],
        specialist=inputs["specialist"],
        max_domain_drop=RecoverConfig.model_fields["max_domain_drop"].default,
    )
    best = ranking.best([one for one in found if one.kind in kinds])
    assert best is not None
    return best


def _program(
    config: RecoverConfig, driver: Driver, alternatives: Sequence[str]
) -> Generator[Phase, None, list[Candidate]]:
    _copy_finished_shards(config.root)
    context = yield from read_inputs(config, Workspace(config))
    recovery = FittingRecovery.planned(config, context, driver)
    if config.root.name.startswith("replay"):
        yield from train_with_replay(recovery)
    elif problem := (yield from recovery.prepare()):
        raise ValueError(problem)
    else:
        yield from recovery.find_candidates()
        yield from train_alternatives(recovery, alternatives)
    return recovery.candidates.of_kind()


def _copy_finished_shards(root: Path) -> None:
    """Reuse the work of the domain's other runs. A shard is named by a hash of its inputs."""
    estimators = Path("decisions", f"{ESTIMATORS}.json")
    file = next(root.parent.glob(f"*/{estimators}"), None)
    if file is not None and not (root / "stages" / "measure").exists():
        (root / estimators).parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(file, root / estimators)
    for stage in SHARED_STAGES:
        for done in root.parent.glob(f"*/stages/{stage}/shards/*/done.json"):
            target = root / "stages" / stage / "shards" / done.parent.name
            if not target.exists():
                shutil.copytree(done.parent, target)
