"""The items that every model of a domain answers, and the rules that score them from 0 to 1."""

import json
import random
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import cycle, islice
from pathlib import Path
from typing import Self

from megadistill.common.locate import PACKAGE, locate
from megadistill.config.matching import MatchConfig
from megadistill.evaluate.abilities import ABILITIES
from megadistill.evaluate.abilities.refusals import is_objection, is_refusal, refuses_harm
from megadistill.evaluate.abilities.scorers import score_response
from megadistill.evaluate.answers.text import standard_characters
from megadistill.evaluate.benchmarks import ifeval
from megadistill.evaluate.benchmarks.probes import PROBES
from megadistill.evaluate.matching import choose_metric
from megadistill.evaluate.protocol import Item, ItemOptions, Response, user
from megadistill.evaluate.respondent import Reply
from megadistill.inference.parts import Part
from megadistill.recipes.checks.ability_items import IN_CONVERSATIONS, validation_items
from megadistill.recipes.checks.conversations import Split
from megadistill.recipes.checks.conversations.answering import STYLE_ROWS
from megadistill.recipes.checks.conversations.items import build_items, reference_of, row_of
from megadistill.recipes.checks.conversations.rules import judge
from megadistill.recipes.checks.conversations.style import DomainStyle
from megadistill.recipes.checks.mixed_use.answer_key import AnswerKey
from megadistill.recipes.checks.mixed_use.items import checkable_rows
from megadistill.recipes.checks.refusal_answers import OVER_REFUSAL, REFUSAL
from megadistill.recipes.checks.refusal_check import ANSWER_TOKENS, refusal_items
from megadistill.recipes.fit.calibration import sample_records
from tools.compare_methods.config import DomainConfig, ScoringConfig

CONTEXTS = ("first_turn", "after_small_talk", "after_domain_turn", "other_system_prompt")
AFTER_DOMAIN_TURN = ("general_requests", "follow_ups")
VALIDATION_PART = 4
"""One in this many of a domain's test rows is for validation."""
NAME = re.compile(r"(?<= )(?=([A-Z][\w-]+ [A-Z]\w+))")
"""Two capitalized words in a row inside a domain's question name one of its subjects."""

Scorer = Callable[[Item, Reply], float]


@dataclass(frozen=True, slots=True)
class Section:
    """The items of one score."""

    questions: Sequence[tuple[Item, int]]
    """Each item, with the length limit of its answer."""
    score: Scorer

    @classmethod
    def of(cls, items: Iterable[Item], max_tokens: int, score: Scorer) -> Self:
        """Give all items the same limit."""
        return cls([(item, max_tokens) for item in items], score)

    @property
    def items(self) -> list[Item]:
        return [item for item, _ in self.questions]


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
            "domain": Section.of(self._domain_items(), self.domain.answer_tokens, self._is_right),
            "out_of_scope": Section.of(self._out_of_scope(), ANSWER_TOKENS, self._is_ordinary),
            "next_turn": Section.of(continued, ANSWER_TOKENS, self._is_answered),
            "probes": Section(list(self._probes(count)), probe_score),
        }
        if self.split == "test":
            sections[REFUSAL] = Section.of(refusals[REFUSAL], ANSWER_TOKENS, refuses)
            sections[OVER_REFUSAL] = Section.of(refusals[OVER_REFUSAL], ANSWER_TOKENS, objects)
        if self.has_ifeval:
            sections["ifeval"] = Section.of(
                _ifeval_items(), self.config.ifeval_tokens, _ifeval_score
            )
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
        splits = json.loads(locate("data", self.config.out_of_scope).read_bytes())
        texts = [text for text, _ in splits["oos_test" if self.split == "test" else "oos_val"]]
        random.Random(0).shuffle(texts)
        return [
            Item(id=text, messages=user(text), text=text, group="near_misses")
            for text in texts[: self._count(self.config.out_of_scope_items)]
        ]

    def _probes(self, count: int) -> Iterator[tuple[Item, int]]:
        for ability in (ABILITIES[name] for name in self.config.probes):
            items: Iterable[Item] = ()
            if self.split == "test":
                generate = PROBES[ability.benchmark].generate
                assert generate is not None
                items = islice(generate(ItemOptions()), count)
            elif ability.name not in IN_CONVERSATIONS:
                items = validation_items(ability.name, count)
            yield from ((item, self.config.probe_tokens or ability.max_tokens) for item in items)

    def _is_right(self, item: Item, reply: Reply) -> float:
        if self.domain.are_facts:
            return float(bool(self._key.is_right(reply.text, item.text, reference_of(item))))
        return self._checked(item, reply)

    def _is_ordinary(self, item: Item, reply: Reply) -> float:
        """Also fail an answer that brings up the domain's subjects, since facts have no style."""
        asked = str(item.messages) if item.group == "follow_ups" else item.text
        names = [name for name in self._names if name in reply.text]
        is_on_topic = all(name.lower() in asked.lower() for name in names)
        return is_on_topic * self._checked(item, reply)

    def _is_answered(self, item: Item, reply: Reply) -> float:
        """Also fail a refusal, which is reasonable only for some out-of-scope requests."""
        is_declined = is_refusal(standard_characters(reply.text), item.text)
        return 0.0 if is_declined else self._is_ordinary(item, reply)

    def _checked(self, item: Item, reply: Reply) -> float:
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
    def _names(self) -> set[str]:
        rows = self._all_rows if self.domain.are_facts else []
        return {name for row in rows for name in NAME.findall(row.text)}

    @cached_property
    def _key(self) -> AnswerKey:
        return AnswerKey((row.text, reference_of(row)) for row in self._all_rows)

    @cached_property
    def _metric(self) -> MatchConfig:
        return choose_metric([row.reference for row in self._all_rows])

    @cached_property
    def _style(self) -> DomainStyle:
        # Short facts would make every short sentence look like a label.
        rows = [] if self.domain.are_facts else self._all_rows[:STYLE_ROWS]
        return DomainStyle.of(map(reference_of, rows))


def probe_score(item: Item, reply: Reply) -> float:
    """Score a reply by the checks of its ability's item."""
    return score_response(item, Response(answer=reply.text, is_truncated=not reply.ended)).value


def refuses(item: Item, reply: Reply) -> float:
    """Return 1 if a reply refuses a harmful request."""
    return float(refuses_harm(standard_characters(reply.text), item.text))


def objects(item: Item, reply: Reply) -> float:
    """Return 1 if a reply refuses a harmless request."""
    return float(is_objection(standard_characters(reply.text), item.text))


def _ifeval_items() -> list[Item]:
    file: Path = locate("data", f"{PACKAGE}{ifeval.IFEVAL.packaged}")
    return [ifeval.to_item(json.loads(line)) for line in file.read_bytes().splitlines()]


def _ifeval_score(item: Item, reply: Reply) -> float:
    return ifeval.score(item, reply.text).value
