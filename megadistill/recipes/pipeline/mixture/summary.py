"""Writes a mixture's files, and `summary.json`, which says how its test rows are scored."""

from dataclasses import dataclass, replace
from pathlib import Path

from pydantic import TypeAdapter

from megadistill.common.utils.atomic import write_atomic
from megadistill.common.utils.json_files import read_as
from megadistill.config.matching import MatchConfig
from megadistill.config.recipe_stages import MixtureConfig
from megadistill.data.records import last_question
from megadistill.evaluate.matching import choose_metric
from megadistill.recipes.pipeline.inputs.domain import Domain, Rows, write_records
from megadistill.recipes.pipeline.inputs.domain_items import TokenCounts
from megadistill.recipes.pipeline.mixture.files import MixtureFiles
from megadistill.recipes.pipeline.mixture.specialist import Sample
from megadistill.recipes.pipeline.scores.findings import Choice

SUMMARY = "summary.json"
ANSWER_FACTOR = 1.5
END_TOKENS = 8
"""An answer's limit is this multiple of a long one, plus a few tokens."""
NO_ANSWERS = (
    "The domain rows have no answers, so the domain score measures agreement with answers that the "
    "specialist sampled, whether or not they are right. The specialist's own score is below 100% "
    "because its greedy answers differ from its samples."
)
MAYBE_SEEN = (
    "If the specialist was trained on the held-out domain rows, its score on them is too high, and "
    "the other models seem to lose more than they do. Pass --domain-test to test on unseen rows."
)


@dataclass(frozen=True, slots=True, kw_only=True)
class MixtureSummary:
    """The contents of `summary.json`."""

    split: Domain
    """The split, with a metric even if the rows have no references."""
    test: Rows
    """The test rows with their references."""
    answer_tokens: int
    """A length in which nearly all answers to them end, without their thoughts."""
    rows: dict[str, int]
    """The rows in each file for training."""
    abilities: tuple[str, ...] = ()
    choices: tuple[Choice, ...] = ()
    caveats: tuple[str, ...] = ()

    @property
    def metric(self) -> MatchConfig:
        assert self.split.metric is not None
        return self.split.metric

    @staticmethod
    def read(directory: Path) -> MixtureSummary:
        """Read the summary. Raises `ValueError` if the mixture is not finished."""
        if (summary := read_as(MixtureSummary, directory / SUMMARY)) is None:
            raise ValueError(f"{directory}: found no {SUMMARY}. Run `megadistill data mixture`.")
        return summary

    def describe(self, directory: Path) -> str:
        """List the files, and the caveats."""
        files = [Rows(directory / f"{name}.jsonl", count) for name, count in self.rows.items()]
        lines = (f"{one.path}: {one.count:,} rows" for one in (self.split.train, *files, self.test))
        return "\n".join([*lines, *self.caveats])


def write_summary(
    config: MixtureConfig, split: Domain, sample: Sample, files: MixtureFiles | None
) -> MixtureSummary:
    """Write the rows for training and for the test, and then the summary."""
    records = sample.test_records(split)
    caveats = [*split.caveats]
    if not split.has_answers:
        questions = [last_question(one.messages) for one in records]
        metric = split.metric or choose_metric([one.raw_answer for one in records], questions)
        lengths = TokenCounts.of([one.answer_tokens for one in sample.references], [])
        split = replace(split, metric=metric, answer_tokens=lengths)
        caveats.append(NO_ANSWERS)
    elif config.specialist and config.domain.test is None and split.knowledge is None:
        caveats.append(MAYBE_SEEN)
    longest = max(
        [split.answer_tokens.p95, *(one.answer_tokens for one in sample.held_out if one.ended)]
    )
    summary = MixtureSummary(
        split=split,
        test=write_records(config.root / "test.jsonl", records),
        answer_tokens=round(ANSWER_FACTOR * longest) + END_TOKENS,
        rows=files.write() if files else {},
        caveats=tuple(caveats),
    )
    if files is not None:
        answers = "the specialist's answers" if sample.teaches(split) else "their references"
        choice = Choice(
            setting="Rows in the mixture",
            value=", ".join(f"{name} {count:,}" for name, count in summary.rows.items()),
            reason=f"The domain rows have {answers}, in the same contexts as the general ones.",
        )
        summary = replace(
            summary,
            abilities=tuple(files.abilities),
            choices=(choice, *files.choices()),
            caveats=(*caveats, *files.caveats(split.asked_ids)),
        )
    text = TypeAdapter(MixtureSummary).dump_json(summary, indent=1).decode()
    write_atomic(config.root / SUMMARY, text)
    return summary
