"""The part of a study's report that compares generated answers: two tables and the plots."""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

from megadistill.config import StudyConfig
from megadistill.config.study import BASE, SPECIALIST, Subject, cell_name
from megadistill.evaluate.report.plots import Curves, Mark, Plane, Point, Series
from megadistill.evaluate.report.stats import Interval
from megadistill.evaluate.study import score_statistics
from megadistill.evaluate.study.score_statistics import Sample
from megadistill.evaluate.study.scores import BenchmarkScores, ModelScores, read_scores, scores_file
from megadistill.evaluate.tables import ABSENT, Table, mark
from megadistill.launch.rundir import RunDir

CONFIDENCE = 0.95


@dataclass(frozen=True, slots=True, kw_only=True)
class Entry:
    """A row of the tables: a reference model, or the evaluated seeds of one cell."""

    name: str
    seeds: Sequence[ModelScores]
    num_planned: int = 1
    """The number of seeds, including those that have no scores yet."""
    curve: Sequence[tuple[int, ModelScores]] = ()
    """The first seed's scores by step, if it was evaluated before its last step."""
    starts_from_base: bool = False

    def sample(self, benchmark: str) -> Sample | None:
        """Return the seeds' scores on a benchmark, or None if one of them has no score."""
        return _sample(self.seeds, benchmark)


def _sample(seeds: Sequence[ModelScores], benchmark: str) -> Sample | None:
    scores = [model.benchmarks[benchmark] for model in seeds if benchmark in model.benchmarks]
    if not scores or len(scores) < len(seeds) or not all(one.has_score for one in scores):
        return None
    return Sample.of(scores)


@dataclass(frozen=True, slots=True, kw_only=True)
class ScoreReport:
    """The scores that a study has so far. The first cell is the baseline."""

    cells: Sequence[Entry]
    references: Mapping[str, Entry]
    benchmarks: Mapping[str, BenchmarkScores]
    """Any one model's scores on each benchmark, for its title and unit."""
    trade: tuple[str, str]

    @classmethod
    def read(cls, root: Path, config: StudyConfig) -> Self | None:
        """Read a study's scores, or return None if there are none.

        Raises `ValueError` if two models were scored on different items.
        """
        if config.evaluation is None:
            return None
        stored = {one: read_scores(scores_file(root, one)) for one in config.subjects()}
        scores = {subject: model for subject, model in stored.items() if model is not None}
        if not scores:
            return None
        references = {
            subject.name: Entry(name=subject.name, seeds=[model])
            for subject, model in scores.items()
            if not subject.is_run
        }
        return cls(
            cells=[_cell(root, config, cell_name(cell), scores) for cell in config.cells()],
            references=references,
            benchmarks=_benchmarks(root, scores),
            trade=config.evaluation.trade,
        )

    @property
    def entries(self) -> list[Entry]:
        return [*self.cells, *self.references.values()]

    def table(self) -> Table:
        """Build the table of all scores, in which each row is tested against the baseline."""
        rows = [self._row(entry, name) for name in self.benchmarks for entry in self.entries]
        frame = mark(rows, CONFIDENCE).assign(is_best=False)  # The references would win.
        names = [entry.name for entry in self.entries]
        return Table(frame=frame, systems=names, confidence=CONFIDENCE)

    def _row(self, entry: Entry, name: str) -> dict[str, Any]:
        benchmark = self.benchmarks[name]
        sample = entry.sample(name)
        baseline = self.cells[0].sample(name)
        interval = Interval(value=math.nan, low=math.nan, high=math.nan)
        p_value = math.nan
        remark = ""
        if len(entry.seeds) < entry.num_planned:
            remark = f"{len(entry.seeds)} of {entry.num_planned} runs"
        if sample is None:
            scores = (model.benchmarks.get(name) for model in entry.seeds)
            reasons = [one.remark for one in scores if one is not None and not one.has_score]
            remark = reasons[0] if reasons else remark or "not measured"
        else:
            interval = sample.interval(is_share=benchmark.is_share)
            # With one run on each side, a difference may be the seed's and not the method's.
            is_testable = len(entry.seeds) + len(self.cells[0].seeds) > 2
            is_testable &= entry.starts_from_base == self.cells[0].starts_from_base
            if baseline is not None and entry is not self.cells[0] and is_testable:
                p_value = score_statistics.p_value(sample, baseline)
        return {
            "system": entry.name,
            "block": benchmark.block,
            "benchmark": name,
            "title": benchmark.title,
            "items": len(benchmark.values),
            "is_share": benchmark.is_share,
            "higher_is_better": benchmark.higher_is_better,
            "score": interval.value,
            "low": interval.low,
            "high": interval.high,
            "p_adjusted": p_value,
            "answers": 0 if sample is None else sample.values_SI.size,
            "holes": 0 if sample is None else int((sample.weights_I == 0).sum()),
            "remark": remark,
        }

    def comparisons(self) -> Iterator[dict[str, dict[str, str]]]:
        """Yield tables of row -> column -> text that compare the two `trade` scores.

        Recoveries have one table, and runs that train the base model have another.
        """
        for starts_from_base in (False, True):
            rows = {
                entry.name: dict(self._comparisons(entry))
                for entry in self.entries
                if entry.name not in (BASE, SPECIALIST)
                and entry.starts_from_base == starts_from_base
            }
            columns = max(rows.values(), key=len, default={})
            if columns:
                yield {
                    name: {column: row.get(column, ABSENT) for column in columns}
                    for name, row in rows.items()
                    if row
                }

    def _comparisons(self, entry: Entry) -> Iterator[tuple[str, str]]:
        general, domain = self.trade
        if not entry.starts_from_base and self.references.keys() >= {BASE, SPECIALIST}:
            base = self.references[BASE]
            specialist = self.references[SPECIALIST]
            for title, name, zero, full in (
                ("general loss regained, %", general, specialist, base),
                ("domain gain kept, %", domain, base, specialist),
            ):
                sample, low, high = (one.sample(name) for one in (entry, zero, full))
                if sample and low and high:
                    share = score_statistics.share(sample, zero=low, full=high)
                    yield title, _text(share, 100, ".0f")
        # Methods that train the base model are compared with each other, and not with recoveries.
        peers = [cell for cell in self.cells if cell.starts_from_base == entry.starts_from_base]
        baseline = (peers or self.cells)[0]
        if entry is baseline:
            return
        for name in self.trade:
            if (sample := entry.sample(name)) and (other := baseline.sample(name)):
                title = f"{self.benchmarks[name].title}: lead over {baseline.name}"
                yield title, self._score_text(name, score_statistics.difference(sample, other), "+")
        if entry.starts_from_base and baseline.curve:
            yield from self._at_equal_domain_score(entry, baseline)

    def _at_equal_domain_score(self, entry: Entry, baseline: Entry) -> Iterator[tuple[str, str]]:
        models = [entry.seeds, *([model] for _, model in baseline.curve)]
        general, domain = self.trade
        points = [
            (first, second)
            for seeds in models
            if (first := _sample(seeds, general)) and (second := _sample(seeds, domain))
        ]
        if len(points) < len(models):
            return
        compared = score_statistics.lead_at_equal_domain_score(points[0], points[1:])
        equal, lead = compared or (None, None)
        title = f"{self.benchmarks[general].title} of {baseline.name} at an equal domain score"
        yield title, self._score_text(general, equal)
        yield "lead at an equal domain score", self._score_text(general, lead, "+")

    def _score_text(self, name: str, interval: Interval | None, sign: str = "") -> str:
        digits = 1 if self.benchmarks[name].is_share else 3
        return _text(interval, self._scale(name), f"{sign}.{digits}f")

    def _scale(self, name: str) -> float:
        return 100 if self.benchmarks[name].is_share else 1

    def _point(self, seeds: Sequence[ModelScores], name: str) -> tuple[float, float, float] | None:
        """Return a score and the ends of its interval, in the unit in which they are shown."""
        if (sample := _sample(seeds, name)) is None:
            return None
        interval = sample.interval(is_share=self.benchmarks[name].is_share)
        scale = self._scale(name)
        return scale * interval.value, scale * interval.low, scale * interval.high

    def curves(self) -> Iterator[Curves]:
        """Yield the first seed's `trade` scores by step, with the references as flat lines."""
        cells = [cell for cell in self.cells if cell.curve]
        if not cells:
            return
        last_step = max(step for cell in cells for step, _ in cell.curve)
        for name in filter(self.benchmarks.__contains__, self.trade):
            series = []
            for color, cell in enumerate(cells):
                scored = [(step, self._point([model], name)) for step, model in cell.curve]
                points = [Point(step, at[0], (at[2] - at[1]) / 2) for step, at in scored if at]
                series.append(Series(cell.name, points, color))
            for color, entry in enumerate(self.references.values(), start=len(cells)):
                if level := self._point(entry.seeds, name):
                    ends = [Point(0, level[0]), Point(last_step, level[0])]
                    series.append(Series(entry.name, ends, color))
            yield Curves(title=self.benchmarks[name].title, series=series)

    def plane(self) -> Plane | None:
        """Plot every row's general score against its domain score, with the path of plain training.

        That is the first run that starts from the base model and has a curve.
        """
        general, domain = self.trade
        marks = [
            Mark(entry.name, x, y)
            for entry in self.entries
            if (x := self._point(entry.seeds, domain)) and (y := self._point(entry.seeds, general))
        ]
        if not marks:
            return None
        curves = (cell.curve for cell in self.cells if cell.starts_from_base and cell.curve)
        path = [
            (x[0], y[0])
            for _, model in next(curves, ())
            if (x := self._point([model], domain)) and (y := self._point([model], general))
        ]
        titles = {"x": self.benchmarks[domain].title, "y": self.benchmarks[general].title}
        return Plane(
            title="generated answers", x=titles["x"], y=titles["y"], marks=marks, line=path
        )


def _text(interval: Interval | None, scale: float, pattern: str) -> str:
    if interval is None:
        return ABSENT
    ends = interval.value, interval.low, interval.high
    return "{} [{}, {}]".format(*(format(scale * end, pattern) for end in ends))


def _benchmarks(root: Path, scores: Mapping[Subject, ModelScores]) -> dict[str, BenchmarkScores]:
    """Return the first model's scores on each benchmark. All others must have the same items."""
    first: dict[str, tuple[Subject, BenchmarkScores]] = {}
    for subject, model in scores.items():
        for name, actual in model.benchmarks.items():
            other, expected = first.setdefault(name, (subject, actual))
            if (actual.items, len(actual.values)) != (expected.items, len(expected.values)):
                raise ValueError(
                    f"{scores_file(root, subject)}: {name}: found other items than in "
                    f"{scores_file(root, other).name}. Evaluate all models on the same items."
                )
    return {name: benchmark for name, (_, benchmark) in first.items()}


def _cell(
    root: Path, config: StudyConfig, name: str, scores: Mapping[Subject, ModelScores]
) -> Entry:
    """Gather a cell's scores. Its curve starts at the reference model that is its student."""
    assert config.evaluation is not None
    runs = [run for run, (cell, _) in config.runs().items() if cell_name(cell) == name]
    finals = [Subject(name=run, is_run=True) for run in runs]
    curve = {
        subject.step: model
        for subject, model in scores.items()
        if subject.name == runs[0] and subject.step is not None
    }
    start = None
    first = RunDir(root / "runs" / runs[0])
    if first.config_file.exists():
        student = first.look_at_config().student.path
        start = next(
            (key for key, path in config.evaluation.models.items() if path == student), None
        )
    if curve and start is not None and (model := scores.get(Subject(name=start, is_run=False))):
        curve[0] = model
    if curve and finals[0] in scores:
        curve[first.exported_step(first.read_progress().step)] = scores[finals[0]]
    return Entry(
        name=name,
        seeds=[scores[subject] for subject in finals if subject in scores],
        num_planned=len(runs),
        curve=sorted(curve.items(), key=lambda point: point[0]),
        starts_from_base=start == BASE,
    )
