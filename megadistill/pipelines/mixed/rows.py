"""Collects the hinted teacher's answers in two rounds, and stores those that pass the checks.

Which tasks a model can do, and where it heeds a hint, depends on the model. So the first round
tries them all, and the second asks for more of what worked. A hint goes in the system prompt,
before the request, or after a packaged example of the task.
"""

import json
from collections import Counter
from collections.abc import Generator, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path

from megadistill.config.pipelines import SpecializeConfig
from megadistill.data.records import TURN, Record
from megadistill.data.tokens.template import ChatTemplate
from megadistill.evaluate.mixed_use.answer_key import AnswerKey
from megadistill.inference.thoughts import THOUGHT, THOUGHT_END, split_thought
from megadistill.launch.workflow.phases import Phase
from megadistill.pipelines.context import Context
from megadistill.pipelines.measuring import SampledResponse
from megadistill.pipelines.mixed.asking import Asker
from megadistill.pipelines.mixed.plan import FIRST_SHARE, MIXED, REWRITE_SHARE, THINKING, MixedPlan
from megadistill.pipelines.mixture.prompts import domain_turns, paired_rows
from megadistill.pipelines.mixture.records import with_response, with_text, write_rows
from megadistill.pipelines.recover.ability_files import load_templates
from megadistill.pipelines.steps import ANSWER_MIXED, TRY_HINTS
from megadistill.prepare.contexts import PairedRow
from megadistill.prepare.contexts.modes import has_thinking_switch
from megadistill.prepare.mixed import rewrites
from megadistill.prepare.mixed.checking import Checker, complete_part
from megadistill.prepare.mixed.prompts import PLAIN, DomainRow, MixedPrompt, PromptWriter
from megadistill.support.atomic import write_atomic

DECISION = "mixed-rows"
MIN_ROWS = 24
"""The fewest checked answers that are worth a branch. A model would only memorize fewer."""
PASSAGE = "privileged_context"
REJECTED = "mixed-rejected.jsonl"
ALL_ASKED = (
    "The validation and test rows ask about nearly every fact, so the mixed prompts use those "
    "facts too. The results do not show whether the skill transfers to other facts."
)


@dataclass(frozen=True, slots=True, kw_only=True)
class BranchRows:
    """The teacher's answers for one branch."""

    path: Path
    kept: dict[str, int]
    """The number of answers that passed, by the kind of their task."""
    rejected: dict[str, int]
    """The number of the others, by their fault."""

    @property
    def count(self) -> int:
        return sum(self.kept.values())


@dataclass(frozen=True, slots=True)
class MixedRows:
    """The rows of the added branches. They are stored, so that other hardware keeps them."""

    branches: dict[str, BranchRows]
    caveats: tuple[str, ...] = ()

    @property
    def usable(self) -> dict[str, BranchRows]:
        return {name: rows for name, rows in self.branches.items() if rows.count >= MIN_ROWS}


@dataclass(frozen=True, slots=True)
class _Answer:
    prompt: MixedPrompt
    response: SampledResponse
    fault: str | None


@dataclass
class Collector:
    """The phases that make the rows."""

    asker: Asker
    specialist: str
    _answers: list[_Answer] = field(default_factory=list)
    _caveats: list[str] = field(default_factory=list)

    def collect(self) -> Generator[Phase, None, MixedRows]:
        """Make the rows, unless they are stored."""
        workspace = self._context.workspace
        if (stored := workspace.decision(DECISION, MixedRows)) is not None:
            first = [] if self._context.domain.has_answers else [TRY_HINTS]
            for step in (*first, TRY_HINTS, ANSWER_MIXED):  # These keep their working times.
                yield self.asker.timeline.phase(step, [])
            return stored
        rows = yield from self._domain_rows()
        key = AnswerKey((row.question, row.reference) for row in rows)
        yield from self._ask_teacher(rows, Checker(key, self._context.metric))
        branches = {name: self._write_branch(name, rows) for name in self._plan.prompts}
        self._write_rejected()
        result = MixedRows(branches, tuple(self._caveats))
        workspace.store(DECISION, result)
        return result

    def _ask_teacher(
        self, rows: Sequence[DomainRow], checker: Checker
    ) -> Generator[Phase, None, None]:
        config = self._context.workspace.config
        base, rewriter = config.base, self._rewriter
        num_mixed = self._plan.prompts.get(MIXED, 0)
        num_plain = self._plan.prompts.get(THINKING, 0)
        unasked = self._unasked(rows)
        facts = [row for row in unasked[:num_mixed] if checker.can_judge(row)]
        templates = load_templates(self._context.machine)
        may_think = self._plan.thought_tokens > 0 and config.enable_thinking is not False
        has_modes = may_think and has_thinking_switch(templates[-1])
        writer = PromptWriter(
            facts=facts,
            # Without a switch, the thinking rows are all that holds the domain.
            rows=unasked if has_modes and len(unasked) >= 2 * MIN_ROWS else rows,
            ignored={part for template in templates for part in template.ignored},
            has_modes=has_modes,
            seed=config.seed,
        )
        wrapped = writer.wrapped(round(FIRST_SHARE * num_mixed))
        plain = writer.plain(round(FIRST_SHARE * num_plain))
        requests = rewrites.requests(facts, round(REWRITE_SHARE * num_mixed), config.seed)
        first = [*wrapped, *plain]
        work = {base: [one.teacher for one in first]}
        work.setdefault(rewriter, []).extend(request for _, request in requests)
        responses = yield from self.asker.ask(TRY_HINTS, "mixed-hints", work)
        self._check(first, responses[base][: len(first)], checker)
        writer.learn((one.prompt, one.fault is None) for one in self._answers)

        written = responses[rewriter][len(work[rewriter]) - len(requests) :]
        second = writer.rewritten(
            (row, text)
            for (row, _), response in zip(requests, written, strict=True)
            if response.ended and (text := rewrites.accepted(row, response.text))
        )
        second += writer.wrapped(num_mixed - len(wrapped) - len(second))
        second += writer.plain(num_plain - len(plain))
        work = {base: [one.teacher for one in second]}
        responses = yield from self.asker.ask(ANSWER_MIXED, "mixed-answers", work)
        self._check(second, responses[base], checker)

    def _domain_rows(self) -> Generator[Phase, None, list[DomainRow]]:
        """Read the training rows. If they have no answers, the specialist gives them."""
        context = self._context
        records = [one for one in domain_turns(context) if one.messages[-1]["role"] == "user"]
        if not context.domain.has_answers:
            records = records[: max(self._plan.prompts.values()) // 2]
            work = {self.specialist: records}
            responses = yield from self.asker.ask(TRY_HINTS, "mixed-references", work)
            pairs = zip(records, responses[self.specialist], strict=True)
            records = [with_response(one, own, self._template) for one, own in pairs if own.ended]
        with context.domain.train.path.open("rb") as lines:
            passages = {
                row.get("id"): row[PASSAGE] for row in map(json.loads, lines) if PASSAGE in row
            }
        rows = (
            DomainRow(one, str(passages.get(one.id) or "")) for one in records if one.answer_turn
        )
        return [row for row in rows if row.reference]

    def _unasked(self, rows: Sequence[DomainRow]) -> Sequence[DomainRow]:
        """Leave out the validation and test facts, on which the skill must transfer."""
        asked = self._context.domain.asked_ids
        others = [r for r in rows if asked.isdisjoint((r.record.id, r.record.id.split(TURN)[0]))]
        if len(others) >= min(MIN_ROWS, len(rows) / 4):
            return others
        self._caveats += [ALL_ASKED] if MIXED in self._plan.prompts else []
        return rows

    def _check(
        self, prompts: Sequence[MixedPrompt], responses: Sequence[SampledResponse], checker: Checker
    ) -> None:
        for prompt, response in zip(prompts, responses, strict=True):
            fault = checker.fault(prompt, response.text, ended=response.ended)
            self._answers.append(_Answer(prompt, response, fault))

    def _write_branch(self, name: str, rows: Sequence[DomainRow]) -> BranchRows:
        answers = [one for one in self._answers if (one.prompt.kind == PLAIN) == (name == THINKING)]
        kept = [one for one in answers if one.fault is None]
        pairs = [PairedRow(self._answered(one), one.prompt.teacher) for one in kept]
        if name == THINKING and pairs:  # Otherwise, a context would turn thinking off.
            records = [pair.student for pair in pairs]
            placed = paired_rows(self._context, [row.record for row in rows], records)["domain"]
            records += [next(placed).student for _ in pairs]
            pairs = [PairedRow(one, one) for one in records]
        path = self._context.workspace.data / f"mixed-{name}-rows.jsonl"
        write_rows(path, pairs)
        return BranchRows(
            path=path,
            kept=dict(Counter(one.prompt.kind for one in kept).most_common()),
            rejected=dict(Counter(one.fault for one in answers if one.fault).most_common()),
        )

    def _answered(self, answer: _Answer) -> Record:
        prompt, response = answer.prompt, answer.response
        if prompt.kind == PLAIN:  # The teacher gives only the thought.
            own = prompt.row.record
            final = split_thought(own.raw_answer).answer
            thought = f"{THOUGHT}\n{split_thought(response.text).thought}\n{THOUGHT_END}\n\n"
            record = with_text(prompt.student, thought + final, self._template)
            fields = {**own.answer_fields, **record.answer_fields}
            text = final if record.answer_fields else record.answer
            return replace(record, answer=text, answer_fields=fields)
        if response.ended:
            return with_response(prompt.student, response, self._template)
        return with_text(prompt.student, complete_part(response.text), self._template)

    def _write_rejected(self) -> None:
        rows = (
            {"fault": one.fault, "prompt": one.prompt.teacher.messages, "answer": one.response.text}
            for one in self._answers
            if one.fault
        )
        lines = (json.dumps(row, ensure_ascii=False) + "\n" for row in rows)
        write_atomic(self._context.workspace.data / REJECTED, "".join(lines))

    @property
    def _rewriter(self) -> str:
        config = self._context.workspace.config
        shared = config.rewriter if isinstance(config, SpecializeConfig) else None
        return self._plan.config.rewriter or shared or config.base

    @cached_property
    def _template(self) -> ChatTemplate:
        return load_templates(self._context.machine)[0]

    @property
    def _plan(self) -> MixedPlan:
        return self.asker.plan

    @property
    def _context(self) -> Context:
        return self.asker.plan.context
