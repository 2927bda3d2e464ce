"""Decides from a few of the specialist's answers whether they replace the domain's references."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import islice
from pathlib import Path
from typing import Self

from megadistill.config.data import FileSource
from megadistill.config.recipe_stages import MixtureConfig
from megadistill.data.records import Record
from megadistill.data.rows.document_rows import PASSAGE
from megadistill.data.sources import source_records
from megadistill.data.tokens.thoughts import split_thought
from megadistill.evaluate.protocol import Item
from megadistill.evaluate.respondent import Question, Respondent
from megadistill.inference.requests import SamplingParams
from megadistill.inference.rollout.seeds import seed_for
from megadistill.migrations.files.stored_reading import rules_as_begun
from megadistill.recipes.fit.sizes import reasoning_style, wordy_tokens
from megadistill.recipes.pipeline.inputs.domain import Domain, Rows
from megadistill.recipes.pipeline.mixture.responses import SampledResponse, greedy_responses
from megadistill.recipes.pipeline.scores.metric_checks import reject_memorization

SAMPLE_ROWS = 12
REFERENCE_ROWS = {False: 256, True: 2048}
"""The most test rows that get the specialist's answers as references, by whether it has GPUs."""
UNANSWERED_SHARE = 0.25
"""The share of training rows without a reference from which the specialist answers all."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Sample:
    """The specialist's responses to the first rows."""

    held_out: Sequence[SampledResponse] = ()
    trained: Sequence[SampledResponse] = ()
    references: Sequence[SampledResponse] = ()
    """Its responses at temperature 1 to the test rows, if these have no references."""

    @classmethod
    def ask(cls, model: Respondent, config: MixtureConfig, split: Domain, *, gpu: bool) -> Self:
        held_out = first_records([split.validation], SAMPLE_ROWS)
        trained = first_records([split.train], SAMPLE_ROWS * split.may_be_facts)
        limit, thought_tokens = config.answer_tokens, config.thought_tokens
        responses = greedy_responses(model, held_out + trained, limit, thought_tokens)
        unanswered = first_records(split.tested, 0 if split.has_answers else REFERENCE_ROWS[gpu])
        sampling = SamplingParams(temperature=1.0, max_tokens=limit)
        room = model.context - limit - 1
        questions = (
            Question(Item.of(one, reference=None), sampling, seed_for(0, 0, one.id), room)
            for one in unanswered
        )
        exchanges = model.sample(questions, limit + thought_tokens)
        return cls(
            held_out=responses[: len(held_out)],
            trained=responses[len(held_out) :],
            references=[SampledResponse.of(model, exchange) for exchange in exchanges],
        )

    def check(self, config: MixtureConfig, split: Domain) -> None:
        """Raise `ValueError` if the test rows could not show the specialist's skill."""
        count = sum(one.is_thinking for one in self.held_out)
        if 2 * count > len(self.held_out):
            raise ValueError(
                f"The specialist was still thinking after {config.thought_tokens:,} tokens on "
                f"{count} of {len(self.held_out)} domain prompts, so its answers cannot be scored. "
                "Add a larger thought_tokens=N to the command, or enable_thinking=false if its "
                "chat template can turn thinking off."
            )
        texts = ([one.text for one in group] for group in (self.trained, self.held_out))
        reject_memorization(split, *texts)

    def reasons(self, split: Domain) -> bool:
        """Return whether it thinks, or writes far more than the references."""
        if not self.held_out:
            return False
        thoughts = (split_thought(one.text).thought or "" for one in self.held_out)
        wordy_limit = wordy_tokens(split.answer_tokens.mean) * split.has_answers
        lengths = [len(one.token_ids) for one in self.held_out]
        return bool(reasoning_style(lengths, sum(bool(t.strip()) for t in thoughts), wordy_limit))

    def teaches(self, split: Domain) -> bool:
        """Return whether its answers are trained on, in place of the references."""
        is_unanswered = split.num_unanswered > UNANSWERED_SHARE * split.train.count
        return bool(self.held_out) and (
            is_unanswered or not split.has_answers or self.reasons(split)
        )

    def test_records(self, split: Domain) -> list[Record]:
        """Return the test rows, with its answers if they have no references."""
        records = first_records(split.tested, None)
        if split.has_answers:
            return records
        pairs = zip(records, self.references, strict=False)
        return [replace(record, answer=one.text) for record, one in pairs if one.text.strip()]


def first_records(files: Sequence[Rows], count: int | None) -> list[Record]:
    """Read the first rows of these files, or all of them."""
    given = (FileSource(path=str(rows.path), ignore=(PASSAGE,)) for rows in files)
    sources = (rules_as_begun(source, Path(source.path).parent) for source in given)
    return list(islice((one for source in sources for one in source_records(source)), count))
