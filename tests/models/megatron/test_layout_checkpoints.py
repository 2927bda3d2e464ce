"""A checkpoint resumes in the layout that saved it, in other layouts, and on other world sizes."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from megadistill.config.schema import Precision
from tests.helpers.shared_jobs import needed_jobs
from tests.models.megatron import resuming
from tests.models.megatron.conftest import write_references
from tests.models.megatron.jobs import (
    RESUMING,
    run_resuming,
    world_size,
)
from tests.models.megatron.worlds import run_world
from tests.tiers import in_tiers

Measured = Callable[[int], dict[str, Any]]
EXTENDED = ("qwen3_untied", "qwen3_moe", "gpt_oss", "gemma4_moe", "nemotron_h")

pytestmark = [
    pytest.mark.megatron,
    pytest.mark.multi,
    pytest.mark.slow,
    pytest.mark.timeout(3400),
]


@pytest.fixture(scope="module")
def measured(models: Path, request) -> Measured:
    """The results by world size. Two ranks hand a checkpoint to one, which hands it on to four."""
    needed = needed_jobs(request)
    wanted = {(one["model"], one.get("precision", "fp32")) for one in needed.get("resuming", ())}
    hands_over = "handing over" in needed
    if hands_over:
        wanted.add((resuming.HANDED_OVER, "fp32"))
    write_references(models, sorted(model for model, _ in wanted))

    def run(size, taking_over=()):
        jobs = [job for job in RESUMING if job[:2] in wanted and world_size(job[2][0]) == size]
        if not jobs and not taking_over:
            return {}
        return run_world(run_resuming, size, models, jobs, taking_over, timeout_s=1100)

    found = {
        2: run(2),
        1: {"handed over": resuming.hand_over(models)} if hands_over else {},
        4: run(4, ({"dp": 4}, {"tp": 2, "dp": 2}) if hands_over else ()),
    }
    return found.__getitem__


@pytest.mark.needs("handing over")
def test_a_run_resumes_with_a_different_world_size(measured: Measured) -> None:
    """The optimizer state is resharded from two data-parallel ranks to one, and then to four."""
    taken_over = measured(4)["taken over"]
    assert measured(1)["handed over"] <= 1e-6
    assert len(taken_over) == 2
    assert max(gaps["loss"] for gaps in taken_over) <= 1e-6
    assert max(gaps["weights"] for gaps in taken_over) <= 2e-6


def gaps_of(measured: Measured, model: str, precision: Precision) -> list[dict[str, float]]:
    """Gaps of each layout of the job; the first is the layout that saved."""
    size = next(world_size(job[2][0]) for job in RESUMING if job[:2] == (model, precision))
    found: dict[tuple[str, Precision], list[dict[str, float]]] = measured(size)["resuming"]
    return found[model, precision]


@pytest.mark.parametrize(
    ("model", "precision"),
    in_tiers(
        [job[:2] for job in RESUMING],
        extended=[(model, "fp32") for model in EXTENDED],
    ),
)
@pytest.mark.needs("resuming")
def test_resuming_in_the_same_layout_is_bitwise_identical(
    model: str, precision: Precision, measured: Measured
) -> None:
    assert gaps_of(measured, model, precision)[0] == {"weights": 0.0, "losses": 0.0, "final": 0.0}


@pytest.mark.parametrize(
    "model",
    in_tiers([job[0] for job in RESUMING if job[1] == "fp32"], extended=EXTENDED),
)
@pytest.mark.needs("resuming")
def test_resuming_in_a_different_layout_matches_within_tolerance(
    model: str, measured: Measured, models: Path
) -> None:
    others = gaps_of(measured, model, "fp32")[1:]
    others.append(resuming.load_and_go_on(models, model, "fp32", {}))
    assert [other["weights"] for other in others] == [0.0] * len(others)
    assert max(other["losses"] for other in others) <= 1e-6
    assert max(other["final"] for other in others) <= 2e-6
