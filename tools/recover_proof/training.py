"""Runs one recovery of the proof, and finds the model that represents each arm."""

import json
import shutil
from collections.abc import Generator, Sequence
from pathlib import Path

from pydantic import TypeAdapter

from megadistill.config import parse
from megadistill.config.pipelines import RecoverConfig
from megadistill.launch.workflow.phases import Driver, Phase
from megadistill.pipelines.findings import Candidate
from megadistill.pipelines.recover import Recovery, plan_recovery
from megadistill.pipelines.selection import Criteria
from megadistill.pipelines.workspace import Workspace
from tools.recover_proof.arms import ABLATIONS, BASE, DATA, SELF_INSTRUCT, SHARES, Domain
from tools.recover_proof.replay import train_with_replay

CANDIDATES = TypeAdapter(list[Candidate])
CANDIDATES_FILE = "candidates.json"
DATE = "2026-12-26"
SHARED_STAGES = ("stages/answers", "stages/measure", "runs/general_prompts/stages/*")
"""The stages that the runs of a domain have in common, in whole or in part."""
MAX_CHARACTERS = 400
"""The length limit of a collected prompt, which is about that of a generated one."""


def train(domain: Domain, name: str) -> None:
    """Run or resume a recovery up to its own test, and delete the models that are not needed."""
    root = domain.root / name
    if not (root / CANDIDATES_FILE).exists():
        settings = domain.runs()[name]
        if "general" in settings:
            _write_self_instruct()
        tree = {
            "base": BASE,
            "specialist": str(domain.specialist),
            "domain": {"source": {"kind": "file", "path": str(domain.train)}},
            "output": str(root),
            "date": DATE,
            "ifeval": 0,
        }
        root.mkdir(parents=True, exist_ok=True)
        workspace = Workspace(parse(RecoverConfig, tree | settings))
        driver = Driver(root, name, ("recover",), None)
        found = driver.run(_program(workspace, driver), wait=True)
        assert found is not None
        (root / CANDIDATES_FILE).write_bytes(CANDIDATES.dump_json(found, indent=1))
    domain.shared.mkdir(exist_ok=True)
    shutil.copy(root / "data/domain_test.jsonl", domain.shared)
    for average in root.glob("models/average-*"):
        if not (domain.shared / average.name).exists():
            average.rename(domain.shared / average.name)
    kept = Path(_best(candidates(domain, name)).path).resolve()
    for model in [*root.glob("models/*"), *root.glob("runs/*/export*")]:
        if not kept.is_relative_to(model.resolve()):
            shutil.rmtree(model)


def model_of(domain: Domain, system: str) -> str:
    """Return the path of a model of the test.

    `system` is an input, a weight average, a run, or a baseline, which stands for the best trained
    model of all its rates. That is the model that `recover` would choose, on validation rows.
    """
    given = {f"average-{n}": domain.shared / f"average-{n}" for n in SHARES}
    if system in ("base", "specialist", *given):
        return str({"base": BASE, "specialist": domain.specialist, **given}[system])
    names = [name for name in domain.runs() if name == system or name.startswith(f"{system}-")]
    return _best([one for name in names for one in candidates(domain, name)]).path


def candidates(domain: Domain, name: str) -> list[Candidate]:
    """Return the validation results of a finished run."""
    return CANDIDATES.validate_json((domain.root / name / CANDIDATES_FILE).read_bytes())


def _best(found: Sequence[Candidate]) -> Candidate:
    inputs = {one.kind: one for one in found}
    criteria = Criteria(base=inputs["base"], specialist=inputs["specialist"], max_domain_drop=0.03)
    trained = [one for one in found if one.kind in ("trial", "checkpoint", "blend")]
    best = criteria.best(trained)
    assert best is not None
    return best


def _program(workspace: Workspace, driver: Driver) -> Generator[Phase, None, list[Candidate]]:
    """Copy the finished shards of the other runs, which are named by a hash of their inputs."""
    root = workspace.root
    for stage in SHARED_STAGES:
        for done in root.parent.glob(f"*/{stage}/shards/*/done.json"):
            target = root.joinpath(*done.parent.relative_to(root.parent).parts[1:])
            if not target.exists():
                shutil.copytree(done.parent, target)
    recovery = yield from plan_recovery(workspace, driver)
    arm = root.name.partition("-")[0]
    if arm == "replay":
        yield from train_with_replay(recovery)
    elif arm in ABLATIONS:
        yield from _trials_only(recovery)
    else:
        yield from recovery.find_candidates()
    return list(recovery.candidates.values())


def _trials_only(recovery: Recovery) -> Generator[Phase, None, None]:
    """Stop after the learning-rate trials, which the default run of the same seed also has."""
    criteria = yield from recovery.measure_inputs()
    prompts = yield from recovery.general_prompts()
    yield from recovery.try_rates(criteria, recovery.choose_start(criteria), prompts)


def _write_self_instruct() -> None:
    """Write the short tasks of Self-Instruct's two collections as prompts."""
    prompts = []
    for part in ("seed_tasks", "user_oriented"):
        for line in (DATA / f"self_instruct_{part}.jsonl").read_text(encoding="utf-8").splitlines():
            task = json.loads(line)
            prompts.append(f"{task['instruction']}\n\n{task['instances'][0]['input']}".strip())
    rows = (json.dumps({"prompt": text}) + "\n" for text in prompts if len(text) <= MAX_CHARACTERS)
    SELF_INSTRUCT.parent.mkdir(parents=True, exist_ok=True)
    SELF_INSTRUCT.write_text("".join(rows), encoding="utf-8")
