"""Selects the metric curves to plot, for one run or for several."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from itertools import chain
from typing import Any

from megadistill.evaluate.report.ledger import SECONDS, heading, step_costs
from megadistill.evaluate.report.plots import Columns, Curves, Point, Series

Row = Mapping[str, Any]  # One line of metrics.jsonl.

METRICS = {
    "gap_closed": "closed fraction of the held-out KL(teacher ‖ student)",
    "gap_closed_sampled": "closed fraction of the gap, estimated from the student's responses",
    "loss": "loss",
    "reward": "mean reward",
    "rewarded_fraction": "fraction of responses with a nonzero reward advantage",
    "unscored_fraction": "fraction of rewards that could not be computed",
    "episode/reward": "mean reward from the environment",
    "episode/turns": "turns per episode",
    "episode/calls": "tool calls per episode",
    "episode/tool_failure_fraction": "fraction of valid calls in which the tool failed",
    "episode/call_errors": "failed tool calls per episode",
    "aligned_fraction": "fraction of tokens aligned with the teacher's",
    "gap": "mean gap (teacher minus student), nats",
    "gap_absolute": "mean |gap|, nats",
    "gap_positive": "mean of max(gap, 0), nats",
    "fixed/nll": "negative log-likelihood of the fixed answers, nats per token",
    "fixed/divergence": "divergence from the teacher on the fixed answers, nats",
    "selected_fraction": "selected fraction",
    "token_share": "share of the trained tokens",
    "schedule_share": "scheduled share of the batch",
    "schedule_factor": "scheduled weight of the branch's loss",
    "counted": "mean token weight from the token rule",
    "divergence": "divergence from the teacher, nats",
    "student_mass": "student probability mass in the top K",
    "teacher_mass": "teacher probability mass in the top K",
    "top_k_overlap": "top-K overlap of student and teacher",
    "masked_fraction": "masked fraction",
    "truncated_fraction": "fraction of importance weights clipped",
    "floored_fraction": "fraction of advantages at the floor",
    "entropy": "student entropy, nats",
    "grad_norm": "gradient norm",
    "clipped": "steps with a clipped gradient",
    "raft/lambda": "RAFT's λ",
    "rollout/tokens_per_s": "sampled tokens per second",
    "train/tokens_per_s": "trained tokens per second",
    "train/mfu": "training FLOPs relative to the measured matmul rate",
    "train/mfu_peak": "MFU, relative to the GPUs' dense bf16 peak",
    "experts/busiest": "load of the busiest expert relative to the mean",
    "memory/trainer_gib": "maximum trainer memory, GiB",
}
"""Metric -> plot title. A metric is logged either once per step or once per branch."""

FAMILIES = {
    "schedule/repeats": "consecutive recovery steps",
    "schedule/cosine": "cosine of the recovery and preservation gradients",
    "probe/*_cosine": "cosine of two branches' gradients",
    "probe/*_dot": "dot product of two branches' gradients",
    "probe/*/coherence": "coherence of a branch's per-sample gradients",
    "probe/*/selected_fraction": "selected fraction of a branch's measured samples",
    "probe/*/gain_percent": "coherence gain from selection (GCG), %",
    "probe/*/size_matched_gain_percent": "coherence gain over a random subset of equal size, %",
    "probe/*/norm": "norm of a branch's mean gradient before clipping",
    "probe/*_conflict": "disagreement of two teachers on the same tokens, nats",
    "probe/*_conflict_share": "fraction of tokens on which two teachers differ by over 1 nat",
    "*/reward/*": "mean of each reward function",
    "*/episode/end/*": "fraction of episodes by why they ended",
    "time/reward": "time spent waiting for rewards, seconds",
    "time/teacher/*": "teacher scoring time, seconds",
    "time/switch/*": "time to load a teacher onto the device, seconds",
    "time/switch_waited/*": "time spent waiting for a teacher to load, seconds",
    "switch/*/gib": "weights loaded onto the device, GiB per rank",
}
"""Metric pattern -> plot title. Each match is one curve, named after the part that `*` matches."""

DIRECTIONS = {"forward_kl": "teacher ‖ student", "reverse_kl": "student ‖ teacher"}
LIKELIHOOD = "held-out answers: negative log-likelihood, nats per token"

FIRST_BRANCHES = ("general", "domain")
"""Branches that have the same color in every plot."""


def run_curves(rows: Sequence[Row]) -> dict[str, Curves]:
    """Build the plots of one run, keyed by metric and colored by branch."""
    names = heldout_names(rows)
    ordered = dict.fromkeys([*FIRST_BRANCHES, *names, *_branches(rows), "together"])
    colors = {name: index for index, name in enumerate(ordered)}
    return {
        "heldout": Curves(
            title="held-out KL(student ‖ teacher), nats per token",
            series=[
                Series(
                    f"to {name} teacher",
                    points_of(rows, f"heldout/{name}/reverse_kl"),
                    colors[name],
                )
                for name in names
            ],
        ),
        "likelihood": Curves(
            title=LIKELIHOOD,
            series=[
                Series(name, points_of(rows, f"heldout/{name}/nll"), colors[name]) for name in names
            ],
        ),
        **{
            key: Curves(title=title, series=list(_by_branch(rows, key, colors)))
            for key, title in METRICS.items()
        },
        **{
            pattern: Curves(title=title, series=list(_family(rows, pattern)))
            for pattern, title in FAMILIES.items()
        },
    }


def compared_curves(runs: Sequence[tuple[str, Sequence[Row]]]) -> Iterator[Curves]:
    """Build plots that overlay several runs, colored by run."""
    all_rows = [row for _, rows in runs for row in rows]
    names = heldout_names(all_rows)
    titles = {
        f"heldout/{name}/{key}": f"held-out {name}: KL({direction}), nats per token"
        for key, direction in DIRECTIONS.items()
        for name in names
    }
    titles |= {f"heldout/{name}/nll": f"{name}: {LIKELIHOOD}" for name in names}
    for key, title in METRICS.items():
        is_per_step = any(key in row for row in all_rows)
        for branch in [""] if is_per_step else [f"{branch}/" for branch in _branches(all_rows)]:
            titles[f"{branch}{key}"] = f"{branch.replace('/', ': ')}{title}"
    for pattern, title in FAMILIES.items():
        titles |= {
            key: f"{name}: {title}" if name else title
            for key, name in _members(all_rows, pattern).items()
        }
    for key, title in titles.items():
        series = [
            Series(name, points_of(rows, key), index) for index, (name, rows) in enumerate(runs)
        ]
        yield Curves(title=title, series=series)


def phase_timeline(rows: Sequence[Row]) -> Columns:
    """Build the plot of each step's time by activity."""
    seconds = step_costs(rows)[list(SECONDS)].to_numpy().tolist()
    return Columns(
        title="time per step, seconds",
        names=[heading(name).removesuffix(" s") for name in SECONDS],
        columns=[(str(row["step"]), values) for row, values in zip(rows, seconds, strict=True)],
    )


def measured_rows(rows: Sequence[Row]) -> list[Row]:
    """Return the rows that have held-out metrics, starting with the one from before training."""
    return [row for row in rows if any(key.startswith("heldout/") for key in row)]


def heldout_names(rows: Sequence[Row]) -> list[str]:
    """Return the names of the held-out sets that appear in the metrics."""
    keys = {key for row in rows for key in row if key.startswith("heldout/")}
    return sorted({key.removeprefix("heldout/").rpartition("/")[0] for key in keys})


def points_of(rows: Sequence[Row], key: str) -> list[Point]:
    """Return a metric's values by step, with standard errors where they were logged."""
    return [
        Point(row["step"], row[key], row.get(f"{key}_stderr", row.get(f"{key}_error", 0.0)))
        for row in rows
        if key in row
    ]


def _by_branch(rows: Sequence[Row], key: str, colors: Mapping[str, int]) -> Iterable[Series]:
    """Yield a curve per branch, using the step's metric if the branch was alone in that step."""
    for branch in _branches(rows):
        points = points_of(rows, f"{branch}/{key}")
        if not points:
            points = points_of([row for row in rows if row.get("branch") == branch], key)
        yield Series(branch, points, colors[branch])
    joint = [row for row in rows if "+" in str(row.get("branch", ""))]
    if points := points_of(joint, key):
        yield Series("together", points, colors["together"])


def _family(rows: Sequence[Row], pattern: str) -> Iterable[Series]:
    """Yield a curve for each metric that matches the pattern."""
    for color, (key, name) in enumerate(_members(rows, pattern).items()):
        yield Series(name or key, points_of(rows, key), color)


def _members(rows: Sequence[Row], pattern: str) -> dict[str, str]:
    """Map each metric that matches the pattern to the part that `*` matches."""
    before, _, after = pattern.partition("*")
    keys = [key for key in dict.fromkeys(chain.from_iterable(rows)) if fnmatchcase(key, pattern)]
    if "*" in after:
        return {key: key.replace(after.strip("*"), ": ", 1) for key in keys}
    return {key: key.removeprefix(before).removesuffix(after) for key in keys}


def _branches(rows: Iterable[Row]) -> list[str]:
    """Return the names of the active branches, in the order of their first step."""
    names = [
        branch
        for label in dict.fromkeys(row.get("branch", "") for row in rows)
        for branch in str(label).split("+")
        if branch not in ("", "start")
    ]
    return list(dict.fromkeys(names))
