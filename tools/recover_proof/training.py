"""Runs one recovery of the proof, and finds the model that represents each arm."""

import json
import shutil
from collections.abc import Generator
from pathlib import Path

from megadistill.config import parse
from megadistill.config.pipelines import RecoverConfig
from megadistill.launch.workflow.phases import Driver, Phase
from megadistill.pipelines.findings import Candidate, Findings
from megadistill.pipelines.outcome import RESULTS_FILE, Outcome
from megadistill.pipelines.recover import recover_program
from megadistill.pipelines.running import run_pipeline
from megadistill.pipelines.selection import Criteria
from megadistill.pipelines.workspace import Workspace
from tools.recover_proof.arms import BASE, DATA, SELF_INSTRUCT, SHARES, Domain
from tools.recover_proof.replay import replay_program

DATE = "2026-12-26"
SHARED_STAGES = ("stages/answers", "stages/measure", "stages/test", "runs/general_prompts/stages/*")
"""The stages that the runs of a domain have in common, in whole or in part."""
MAX_CHARACTERS = 400
"""The length limit of a collected prompt, which is about that of a generated one."""


def train(domain: Domain, name: str) -> None:
    """Run or resume a recovery, and then delete the models that the test does not need."""
    root = domain.root / name
    if not (root / RESULTS_FILE).exists():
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
        run_pipeline(parse(RecoverConfig, tree | settings), _program)
    domain.shared.mkdir(exist_ok=True)
    shutil.copy(root / "data/domain_test.jsonl", domain.shared)
    for average in root.glob("models/average-*"):
        if not (domain.shared / average.name).exists():
            average.rename(domain.shared / average.name)
    kept = Path(_best([Outcome.read(root)]).path).resolve()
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
    return _best([Outcome.read(domain.root / name) for name in names]).path


def _best(outcomes: list[Outcome]) -> Candidate:
    inputs = {one.kind: one for one in outcomes[0].candidates}
    criteria = Criteria(base=inputs["base"], specialist=inputs["specialist"], max_domain_drop=0.03)
    trained = [
        one
        for outcome in outcomes
        for one in outcome.candidates
        if one.kind in ("trial", "checkpoint", "blend")
    ]
    best = criteria.best(trained)
    assert best is not None
    return best


def _program(workspace: Workspace, driver: Driver) -> Generator[Phase, None, Findings]:
    """Copy the finished shards of the other runs, which are named by a hash of their inputs."""
    root = workspace.root
    for stage in SHARED_STAGES:
        for done in root.parent.glob(f"*/{stage}/shards/*/done.json"):
            target = root.joinpath(*done.parent.relative_to(root.parent).parts[1:])
            if not target.exists():
                shutil.copytree(done.parent, target)
    program = replay_program if root.name.startswith("replay") else recover_program
    return (yield from program(workspace, driver))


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
