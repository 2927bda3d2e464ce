"""The items that every model of a domain answers, and the rules that score them from 0 to 1."""

import json
import random
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import cycle, islice
from pathlib import Path

from megadistill.config.matching import MatchConfig
from megadistill.evaluate.abilities import ABILITIES
from megadistill.evaluate.abilities.refusal_answers import OVER_REFUSAL, REFUSAL
from megadistill.evaluate.abilities.refusal_check import ANSWER_TOKENS, refusal_items
from megadistill.evaluate.abilities.refusals import is_objection, refuses_harm
from megadistill.evaluate.abilities.scorers import score_response
from megadistill.evaluate.abilities.validation import IN_CONVERSATIONS, validation_items
from megadistill.evaluate.answers.text import standard_characters
from megadistill.evaluate.benchmarks import ifeval
from megadistill.evaluate.benchmarks.probes import PROBES
from megadistill.evaluate.conversations import CHECKS, Split
from megadistill.evaluate.conversations.answering import STYLE_ROWS
from megadistill.evaluate.conversations.items import build_items, reference_of, row_of
from megadistill.evaluate.conversations.rules import judge
from megadistill.evaluate.conversations.sizes import ANSWER_LIMITS
from megadistill.evaluate.conversations.style import DomainStyle
from megadistill.evaluate.matching import choose_metric
from megadistill.evaluate.mixed_use.answer_key import AnswerKey
from megadistill.evaluate.mixed_use.items import checkable_rows
from megadistill.evaluate.protocol import Item, ItemOptions, Response, user
from megadistill.evaluate.respondent import Reply
from megadistill.fitting.calibration import sample_records
from megadistill.inference.parts import Part
from megadistill.resolve import PACKAGE, resolve
from tools.compare_methods.config import DomainConfig, ScoringConfig

CONTEXTS = ("first_turn", "after_small_talk", "after_domain_turn", "other_system_prompt")
AFTER_DOMAIN_TURN = ("general_requests", "follow_ups")
VALIDATION_PART = 4
"""One in this many of a domain's test rows is for validation."""


@dataclass(frozen=True, slots=True)
class Section:
    """The items of one score."""

    items: Sequence[Item]
    max_tokens: int
    score: Callable[[Item, Reply], float]


@dataclass(frozen=True)
class Exam:
    """A domain's validation or test. The two share no request."""

    domain: DomainConfig
    config: ScoringConfig
    split: Split
    has_ifeval: bool = False

    def sections(self) -> dict[str, Section]:
        """Build the items, which depend on nothing but the settings and the files."""
        count = self._count(self.config.items)
        checks = build_items(self._rows, self.split, domain_rows=0, items=count)
        refusals = refusal_items(self._rows, self.split, count)
        continued = [item for name in AFTER_DOMAIN_TURN for item in checks[name]]
        sections = {
            "domain": Section(list(self._domain_items()), self.domain.answer_tokens, self._checked),
            "out_of_scope": Section(self._out_of_scope(), ANSWER_LIMITS["style"], self._checked),
            "next_turn": Section(continued, ANSWER_LIMITS["style"], self._checked),
            "probes": Section(list(self._probes(count)), self.config.probe_tokens, _probe_score),
        }
        if self.split == "test":
            sections[REFUSAL] = Section(refusals[REFUSAL], ANSWER_TOKENS, _refuses)
            sections[OVER_REFUSAL] = Section(refusals[OVER_REFUSAL], ANSWER_TOKENS, _objects)
        if self.has_ifeval:
            sections["ifeval"] = Section(_ifeval_items(), self.config.ifeval_tokens, _ifeval_score)
        return sections

    def _count(self, test_items: int) -> int:
        return test_items if self.split == "test" else test_items // 2

    def _domain_items(self) -> Iterator[Item]:
        """Ask each row in one context, and in more only if the rows run out."""
        count = min(self._count(self.config.domain_items), len(CONTEXTS) * len(self._rows))
        rows = list(islice(cycle(self._rows), count))
        checks = build_items([*rows, *self._rows], self.split, domain_rows=count, items=0)
        for number, name in enumerate(CONTEXTS):
            yield from Part(number, len(CONTEXTS)).of(checks[name])

    def _out_of_scope(self) -> list[Item]:
        splits = json.loads(resolve("data", self.config.out_of_scope).read_bytes())
        texts = [text for text, _ in splits["oos_test" if self.split == "test" else "oos_val"]]
        random.Random(0).shuffle(texts)
        return [
            Item(id=text, messages=user(text), text=text, group="near_misses")
            for text in texts[: self._count(self.config.out_of_scope_items)]
        ]

    def _probes(self, count: int) -> Iterator[Item]:
        for name in self.config.probes:
            if self.split == "test":
                generate = PROBES[ABILITIES[name].benchmark].generate
                assert generate is not None
                yield from islice(generate(ItemOptions()), count)
            elif name not in IN_CONVERSATIONS:
                yield from validation_items(name, count)

    def _checked(self, item: Item, reply: Reply) -> float:
        if self.domain.are_facts and CHECKS[item.group].kind == "domain":
            return float(bool(self._key.is_right(reply.text, item.text, reference_of(item))))
        answer = judge(item, reply.text, ended=reply.ended, metric=self._metric, style=self._style)
        return answer.value

    @cached_property
    def _rows(self) -> list[Item]:
        rows = self._all_rows
        if self.domain.are_facts:
            rows = checkable_rows(rows, self._key)
        boundary = len(rows) // VALIDATION_PART
        return rows[boundary:] if self.split == "test" else rows[:boundary]

    @cached_property
    def _all_rows(self) -> list[Item]:
        return list(map(row_of, sample_records(self.domain.test, "test", 0)))

    @cached_property
    def _key(self) -> AnswerKey:
        return AnswerKey((row.text, reference_of(row)) for row in self._all_rows)

    @cached_property
    def _metric(self) -> MatchConfig:
        return choose_metric([row.reference for row in self._all_rows])

    @cached_property
    def _style(self) -> DomainStyle:
        return DomainStyle.of(map(reference_of, self._all_rows[:STYLE_ROWS]))


def _probe_score(item: Item, reply: Reply) -> float:
    return score_response(item, Response(answer=reply.text, is_truncated=not reply.ended)).value


def _refuses(item: Item, reply: Reply) -> float:
    return float(refuses_harm(standard_characters(reply.text), item.text))


def _objects(item: Item, reply: Reply) -> float:
    return float(is_objection(standard_characters(reply.text), item.text))


def _ifeval_items() -> list[Item]:
    file: Path = resolve("data", f"{PACKAGE}{ifeval.IFEVAL.packaged}")
    return [ifeval.to_item(json.loads(line)) for line in file.read_bytes().splitlines()]


def _ifeval_score(item: Item, reply: Reply) -> float:
    return ifeval.score(item, reply.text).value
