"""The files that every workflow has, from which `status` and `cancel` work.

ROOT/stages.json            the list of stages
ROOT/stages/driver.lock     locked by the process that is advancing the workflow
ROOT/stages/cancelled       written by `megadistill cancel`, and deleted by the next rerun
"""

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

from megadistill.common.utils.atomic import write_atomic
from megadistill.common.utils.json_files import read_as
from megadistill.launch.workflow.run_stage import Gang
from megadistill.launch.workflow.stages import ShardedStage, StageRecord
from megadistill.migrations.settings.formats import check_format

PLAN = "stages.json"
LOCK = "stages/driver.lock"
CANCELLED = "stages/cancelled"

Stage = ShardedStage | Gang
"""The two kinds of stages, which are submitted, run and shown through the same methods."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StagesRecord:
    """The contents of `stages.json`."""

    directory: Path
    """The working directory of the command."""
    stages: tuple[StageRecord, ...]


def write_plan(root: Path, stages: Sequence[Stage]) -> None:
    """Store the list of stages for `status` and `cancel`."""
    write_records(root, [stage.record for stage in stages])


def write_records(root: Path, records: Sequence[StageRecord]) -> None:
    """Store the list of stages, given their records."""
    plan = StagesRecord(directory=Path.cwd(), stages=tuple(records))
    write_atomic(root / PLAN, json.dumps(asdict(plan), default=str))


def read_plan(root: Path) -> StagesRecord:
    """Read the list of stages. Raises `ValueError` if the directory has none."""
    check_format(root)
    try:
        plan = read_as(StagesRecord, root / PLAN)
    except ValueError:
        raise ValueError(
            f"{root / PLAN}: damaged, found no stages in it. Rerun the command of the campaign, "
            "refinement or evaluation to rewrite it."
        ) from None
    if plan is None:
        raise ValueError(
            f"{root}: found no {PLAN}, expected the directory of a campaign, a refinement or an "
            "evaluation. If it is one, rerun its command first."
        )
    return plan
