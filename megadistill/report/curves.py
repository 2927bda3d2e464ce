"""Selects and draws curves of the metrics, of one run or of several over each other."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Any

from megadistill.report.ledger import SECONDS, spent
from megadistill.report.plots import Columns, Curves, Point, Series

Row = Mapping[str, Any]  # one line of metrics

METRICS = {
    "loss": "loss",
    "gap": "mean gap, teacher minus student, nats",
    "gap_absolute": "mean |gap|, nats",
    "gap_positive": "mean of the gap where it is positive, else 0, nats",
    "selected_fraction": "selected fraction",
    "token_share": "share of the trained tokens",
    "schedule_share": "share of the batch by the schedule",
    "schedule_factor": "factor of the schedule on a branch's loss",
    "counted": "mean weight of a token by the token rule",
    "divergence": "divergence from the teacher, nats",
    "student_mass": "probability of the student inside the top K",
    "teacher_mass": "probability of the teacher inside the top K",
    "top_k_overlap": "share of the top K that student and teacher have in common",
    "masked_fraction": "masked fraction",
    "truncated_fraction": "importance weights at a bound, fraction",
    "floored_fraction": "advantages at the floor, fraction",
    "entropy": "entropy of the student, nats",
    "grad_norm": "gradient norm",
    "clipped": "steps whose gradient was clipped",
    "raft/lambda": "λ of RAFT",
    "rollout/tokens_per_s": "sampled tokens per second",
    "train/tokens_per_s": "trained tokens per second",
    "train/mfu": "training's share of the speed of bare matrix products (MFU)",
    "experts/busiest": "tokens of the busiest expert over the mean",
    "memory/trainer_gib": "memory of the fullest trainer, GiB",
}
"""Metric -> title; some are logged once a step, some under each branch's name."""

FAMILIES = {
    "schedule/repeats": "recovering steps in a row",
    "schedule/cosine": "cosine of the recovering and the preserving gradient",
    "probe/*_cosine": "cosine of two branches' gradients",
    "probe/*_dot": "dot product of two branches' gradients",
    "probe/*/coherence": "coherence of the gradients of a branch's samples",
    "probe/*/selected_fraction": "selected fraction of a branch's probed samples",
    "probe/*/gain_percent": "gain of coherence by selection (GCG), %",
    "probe/*/size_matched_gain_percent": "gain of coherence over as many random samples, %",
    "probe/*/norm": "norm of a branch's mean gradient before clipping",
    "probe/*_conflict": "difference of two teachers on the same tokens, nats",
    "probe/*_conflict_share": "tokens on which two teachers differ by more than 1 nat, fraction",
    "time/teacher/*": "seconds in which a teacher scored",
    "time/switch/*": "seconds of a teacher's way to the device",
    "time/switch_waited/*": "seconds in which a teacher was waited for",
    "switch/*/gib": "weights that came to the device, GiB of a rank",
}
"""Metrics of a step -> title; what stands for a `*` names a curve."""

LIKELIHOOD = "held-out answers: negative log-likelihood, nats per token"

FIRST_BRANCHES = ("general", "domain")
"""These have the same colour in every picture."""


def run_curves(rows: Sequence[Row]) -> dict[str, Curves]:
    """What is measured -> the curves of one run, coloured by branch."""
    names = heldout_names(rows)
    ordered = dict.fromkeys([*FIRST_BRANCHES, *names, *_branches(rows), "together"])
    colours = {name: index for index, name in enumerate(ordered)}
    return {
        "heldout": Curves(
            title="held-out KL(student ‖ teacher), nats per token",
            series=[
                Series(
                    f"to {name} teacher",
                    points_of(rows, f"heldout/{name}/reverse_kl"),
                    colours[name],
                )
                for name in names
            ],
        ),
        "likelihood": Curves(
            title=LIKELIHOOD,
            series=[
                Series(name, points_of(rows, f"heldout/{name}/nll"), colours[name])
                for name in names
            ],
        ),
        **{
            key: Curves(title=title, series=list(_by_branch(rows, key, colours)))
            for key, title in METRICS.items()
        },
        **{
            pattern: Curves(title=title, series=list(_family(rows, pattern)))
            for pattern, title in FAMILIES.items()
        },
    }


def compared_curves(runs: Sequence[tuple[str, Sequence[Row]]]) -> Iterator[Curves]:
    """The curves of several runs over each other, coloured by run."""
    every = [row for _, rows in runs for row in rows]
    names = heldout_names(every)
    titles = {
        f"heldout/{name}/reverse_kl": f"held-out {name}: KL(student ‖ teacher), nats per token"
        for name in names
    }
    titles |= {f"heldout/{name}/nll": f"{name}: {LIKELIHOOD}" for name in names}
    for key, title in METRICS.items():
        plain = any(key in row for row in every)
        for branch in [""] if plain else [f"{branch}/" for branch in _branches(every)]:
            titles[f"{branch}{key}"] = f"{branch.replace('/', ': ')}{title}"
    for pattern, title in FAMILIES.items():
        titles |= {
            key: f"{name}: {title}" if name else title
            for key, name in _members(every, pattern).items()
        }
    for key, title in titles.items():
        series = [
            Series(name, points_of(rows, key), index) for index, (name, rows) in enumerate(runs)
        ]
        yield Curves(title=title, series=series)


def phase_timeline(rows: Sequence[Row]) -> Columns:
    """Seconds of each step by activity."""
    seconds = spent(rows)[list(SECONDS)].to_numpy().tolist()
    return Columns(
        title="seconds of each step",
        names=[name.removesuffix(" s") for name in SECONDS],
        columns=[(str(row["step"]), values) for row, values in zip(rows, seconds, strict=True)],
    )


def measured_rows(rows: Sequence[Row]) -> list[Row]:
    """The rows with a held-out measurement, first the one before training."""
    return [row for row in rows if any(key.startswith("heldout/") for key in row)]


def heldout_names(rows: Sequence[Row]) -> list[str]:
    """Names of the held-out measurements in the metrics."""
    return sorted({key.split("/")[1] for row in rows for key in row if key.startswith("heldout/")})


def points_of(rows: Sequence[Row], key: str) -> list[Point]:
    """A metric by step, with its standard error where there is one."""
    return [
        Point(row["step"], row[key], row.get(f"{key}_stderr", row.get(f"{key}_error", 0.0)))
        for row in rows
        if key in row
    ]


def _by_branch(rows: Sequence[Row], key: str, colours: Mapping[str, int]) -> Iterable[Series]:
    """A curve for each branch: its own metric, or the step's where it was the only branch."""
    for branch in _branches(rows):
        points = points_of(rows, f"{branch}/{key}")
        if not points:
            points = points_of([row for row in rows if row.get("branch") == branch], key)
        yield Series(branch, points, colours[branch])
    joint = [row for row in rows if "+" in str(row.get("branch", ""))]
    if points := points_of(joint, key):
        yield Series("together", points, colours["together"])


def _family(rows: Sequence[Row], pattern: str) -> Iterable[Series]:
    """A curve for each metric that the pattern fits."""
    for colour, (key, name) in enumerate(_members(rows, pattern).items()):
        yield Series(name or key, points_of(rows, key), colour)


def _members(rows: Sequence[Row], pattern: str) -> dict[str, str]:
    """Metric -> what stands there for the `*`."""
    before, _, after = pattern.partition("*")
    keys = dict.fromkeys(key for row in rows for key in row if fnmatchcase(key, pattern))
    return {key: key.removeprefix(before).removesuffix(after) for key in keys}


def _branches(rows: Iterable[Row]) -> list[str]:
    """Names of the branches that were active, in order of their first step."""
    found = [
        branch
        for row in rows
        for branch in str(row.get("branch", "")).split("+")
        if branch not in ("", "start")
    ]
    return list(dict.fromkeys(found))
