"""Places requests in contexts, and decides how much of each context the teacher sees.

The specialist sees a domain row alone, as it was trained. The base model sees everything but the
earlier domain turns, whose style it would imitate. `scopes` has the exceptions.
"""

import json
import os
import random
import statistics
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import cycle, islice

from megadistill.common.utils.hashing import content_hash
from megadistill.config.rows import Message, Tool
from megadistill.data.records import Record, last_question
from megadistill.evaluate.answers.degenerate import words_of
from megadistill.evaluate.answers.languages import LANGUAGES, language_of
from megadistill.recipes.prompts.abilities.grammar import Grammar, read_templates
from megadistill.recipes.prompts.contexts.drawing import (
    Context,
    ContextSource,
    Exchange,
    chat,
    system_of,
)
from megadistill.recipes.prompts.contexts.scopes import DEFAULT_SCOPE, Scope
from megadistill.recipes.prompts.contexts.styles import MAX_CHARS, styled_like

ROWS_PER_CONTEXT = 3
"""The consecutive rows of each side that share a context, which is then computed only once."""
MAX_ROWS_PER_CONTEXT = 12
GENERAL_KINDS = (*("given", "near_miss") * 4, "given", "remark") * 2 + ("text_task",)
"""The kinds of the general requests that do not depend on their context, in turn."""
GIVEN_SHARE = GENERAL_KINDS.count("given") / len(GENERAL_KINDS)
"""The largest share of the general rows that are given prompts. Templates write the others."""
WRITTEN_PER_TEMPLATE = 2
"""The near misses of the base model that follow each templated one, until they run out."""
FOLLOW_UPS = ("follow_up", "thanks", "follow_up")
GENERAL_RESTYLED = 0.5
DOMAIN_RESTYLED = 0.15
"""The share of each side's requests that get the other side's letter case and punctuation."""
STYLES = ("A sentence.", "A question?", "No period", "lower case")
"""The styles of general requests."""
LEAD_IN_SHARE = 0.1
MIN_ROW_CHARS = 64
"""The least cost of a row, with its turn markers."""
SAMPLE = 64
WRITTEN_ID = "context"
"""The ID of every general request that depends on its context, such as a follow-up."""
LANGUAGE_SHARE = 0.2
"""The share of that many domain rows from which their language gets general requests too."""


@dataclass(frozen=True, slots=True)
class PairedRow:
    """One request, as the student and as its teacher see it. Both have the same answer."""

    student: Record
    teacher: Record


@dataclass(frozen=True, kw_only=True)
class Contexts:
    """The contexts for one domain. The n-th rows of the two sides have the same one."""

    domain: Sequence[Record]
    """Training rows, from which earlier domain turns are drawn."""
    ignored: Collection[str] = ()
    """The parts of a conversation that a model's chat template leaves out."""
    system_prompts: Sequence[str] = ()
    """System prompts to use beside the packaged ones."""
    near_misses: Sequence[str] = ()
    """Requests that the base model has written in the domain's voice."""
    restyles_domain: bool = True
    """Whether domain requests may be restyled. A reference that quotes one would become wrong."""
    rows_per_context: int | None = None
    """By default, this follows from the domain's prompts."""
    scope: Scope = DEFAULT_SCOPE
    seed: int = 0

    def domain_rows(self, records: Iterable[Record]) -> Iterator[PairedRow]:
        """Yield each record in a context. It keeps its own system prompt, tools and turns."""
        rng = random.Random(f"domain/{self.seed}")
        contexts = (context for context in self._contexts() for _ in range(self.group_size))
        for record, context in zip(records, contexts, strict=False):
            if self.restyles_domain and rng.random() < DOMAIN_RESTYLED:
                # The teacher sees it too, as the answer may change.
                record = _restyled(record, rng.choice(STYLES))
            yield PairedRow(_placed(self._with_lead_in(record, context, rng), context), record)

    def general_rows(self, records: Iterable[Record]) -> Iterator[PairedRow]:
        """Yield each record in a context, among requests that are written for the contexts.

        The `part` of such a request is its kind.
        """
        rng = random.Random(f"general/{self.seed}")
        texts = read_templates("contexts")
        grammar = Grammar(texts["slots"], rng)
        requests = filter(self._is_general, self._general_requests(iter(records), grammar, rng))
        follow_ups = cycle(FOLLOW_UPS)
        for context in self._contexts():
            context = self._with_setup(context)
            seen = _without_domain_turns(context)
            dependents = (_request(text, "dependent") for text in context.dependents)
            pairs = [(self.scope.on_either_side(record), seen) for record in dependents]
            if context.history and context.history[-1].is_domain:
                quoted = replace(seen, history=(*seen.history, _quoted(context.history[-1])))
                pairs += [
                    (
                        _request(grammar.write(texts[kind]), kind),
                        seen if kind == "thanks" else quoted,
                    )
                    for kind in islice(follow_ups, self.group_size // ROWS_PER_CONTEXT)
                ]
            pairs = [(record, view) for record, view in pairs if self._is_general(record)]
            others = islice(requests, self.group_size - len(pairs))
            pairs += [(self._with_lead_in(record, context, rng), seen) for record in others]
            for record, view in pairs:
                if self.domain and record.answer is None and rng.random() < GENERAL_RESTYLED:
                    record = _restyled(record, last_question(rng.choice(self.domain).messages))
                student = self.scope.in_mode(_placed(record, context))
                yield PairedRow(student, self.scope.for_base(_placed(record, view)))
            if len(pairs) < self.group_size:
                return

    def answered_rows(self, records: Iterable[Record], *, is_seen: bool) -> Iterator[PairedRow]:
        """Yield each answered general request in a context, which its teacher sees if `is_seen`.

        A request that brings its own system prompt, turns or tools stays as it is, apart from the
        system prompt that marks a scope. `Scope.for_base` has not been applied to the teacher.
        """
        contexts = (context for context in self._contexts() for _ in range(self.group_size))
        for record, context in zip(records, map(self._with_setup, contexts), strict=False):
            has_context = len(record.messages) > 1 or record.tools
            record = self.scope.in_mode(self.scope.on_either_side(record))
            if has_context:
                yield PairedRow(record, record)
            else:
                view = _placed(record, _without_domain_turns(context)) if is_seen else record
                yield PairedRow(_placed(record, context), view)

    @cached_property
    def group_size(self) -> int:
        """The rows per context. An instruction that opens every request is computed again in each
        context, so a long one must be shared by more rows.

        The answers play no part, so that the requests stay the same once they have been sampled.
        """
        if self.rows_per_context is not None:
            return self.rows_per_context
        sample = self.domain[:SAMPLE]
        texts = [f"{r.tools or ''}{last_question(r.messages)}" for r in sample]
        if len(set(texts)) < 2:
            return ROWS_PER_CONTEXT
        shared = len(os.path.commonprefix(texts))  # noqa: RUF071 - these are not paths
        own = max(statistics.fmean(map(len, texts)) - shared, MIN_ROW_CHARS)
        return min(max(round(shared / own), ROWS_PER_CONTEXT), MAX_ROWS_PER_CONTEXT)

    @cached_property
    def languages(self) -> list[str]:
        """The codes of the domain's main languages, apart from English."""
        sample = self.domain[:SAMPLE]
        counts = Counter(language_of(last_question(record.messages)) for record in sample)
        return [
            code
            for code in read_templates("language")["prompts"]
            if counts[LANGUAGES.get(code, "")] > LANGUAGE_SHARE * len(sample)
        ]

    def _with_lead_in(self, record: Record, context: Context, rng: random.Random) -> Record:
        """Open a request with a few words. On one side alone, they would be a cue."""
        if not (context.history and self.restyles_domain) or rng.random() >= LEAD_IN_SHARE:
            return record
        lead_in = rng.choice(read_templates("contexts")["lead_in"])
        return _with_text(record, f"{lead_in} {last_question(record.messages)}")

    def _contexts(self) -> ContextSource:
        scope = self.scope
        systems = [
            one
            for one in self.system_prompts
            if not (scope.is_prompted and scope.persona_under(one))
        ]
        changed = scope.intent.changed_abilities
        return ContextSource(self.domain, systems, self.ignored, self.seed, changed)

    def _with_setup(self, context: Context) -> Context:
        """Add the domain's tools, and its system prompt unless that marks the scope."""
        if (setup := context.setup) is None:
            return context
        system = _joined("" if self.scope.is_prompted else system_of(setup), context.system)
        return replace(context, system=system, tools=_distinct((*setup.tools, *context.tools)))

    def _is_general(self, record: Record) -> bool:
        """Return whether the base model may teach a request."""
        if self.scope.persona_under(system_of(record)) is None:
            return True
        is_domain = _wording(record) in self._domain_wordings
        return not (is_domain or self.scope.leaves_to_specialist(record.part))

    @cached_property
    def _domain_wordings(self) -> set[str]:
        return set(map(_wording, self.domain))

    def _general_requests(
        self, given: Iterator[Record], grammar: Grammar, rng: random.Random
    ) -> Iterator[Record]:
        """Mix the given requests with some that look like the domain's, until the first run out."""
        texts = read_templates("contexts")
        written = (_request(text, "near_miss") for text in self.near_misses)
        for kind in cycle(GENERAL_KINDS):
            if kind == "given":
                if (record := next(given, None)) is None:
                    return
                yield record
            elif kind == "near_miss":
                options = texts[kind]
                if self.languages:
                    options = read_templates("language")["prompts"][grammar.draw(self.languages)]
                yield _request(grammar.write(options).rpartition(" // ")[2], kind)
                yield from islice(written, WRITTEN_PER_TEMPLATE)
            elif kind == "remark":
                yield _request(grammar.write(texts[kind]), kind)
            elif self.domain:
                text = last_question(rng.choice(self.domain).messages)
                yield _request(grammar.write(texts[kind]).format(text), kind)


def _request(text: str, kind: str) -> Record:
    """Make a written request. One that stands alone has the same ID in every context."""
    name = f"{kind}-{content_hash(words_of(text))[:12]}" if kind in GENERAL_KINDS else WRITTEN_ID
    return Record(id=name, prompt=text, part=kind)


def _without_domain_turns(context: Context) -> Context:
    return replace(context, history=tuple(one for one in context.history if not one.is_domain))


def _placed(record: Record, context: Context) -> Record:
    system = _joined(system_of(record), context.system)
    own = record.messages[record.messages[0]["role"] == "system" :]
    turns: list[Message] = [{"role": "system", "content": system}] if system else []
    if own and own[0]["role"] == "user":  # Templates may insist that the roles alternate.
        turns += [turn for exchange in context.history for turn in exchange.turns]
    tools = _distinct((*record.tools, *context.tools))
    return replace(record, prompt=(*turns, *own), options=None, tools=tools)


def _wording(record: Record) -> str:
    return " ".join(words_of(last_question(record.messages)[:MAX_CHARS]))


def _joined(*systems: str) -> str:
    return "\n\n".join(dict.fromkeys(filter(None, systems)))


def _distinct(tools: Iterable[Tool]) -> tuple[Tool, ...]:
    by_name: dict[str, Tool] = {}
    for tool in tools:
        by_name.setdefault(str(tool.get("function", tool).get("name", tool)), tool)
    return tuple(by_name.values())


def _quoted(exchange: Exchange) -> Exchange:
    """Retell a domain turn in the user's voice, so that the base model can discuss it in prose."""
    question, answer, *_ = exchange.turns
    calls = [call["function"] for call in answer.get("tool_calls", ())]
    reply = answer["content"] or json.dumps(calls, ensure_ascii=False)
    quote = f'I wrote "{question["content"]}", and you replied "{reply}".'
    return Exchange(chat(quote, "Yes, that is what I said."))


def _restyled(record: Record, model: str) -> Record:
    return _with_text(record, styled_like(last_question(record.messages), model))


def _with_text(record: Record, text: str) -> Record:
    *earlier, last = record.messages
    if last["role"] != "user":
        return record
    return replace(record, prompt=(*earlier, {**last, "content": text}), options=None)
