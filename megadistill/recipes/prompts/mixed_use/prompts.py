"""Wraps domain questions in tasks, and shows a teacher the answer as a hint."""

import random
import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import cycle, islice
from statistics import fmean
from typing import Any

from megadistill.config.rows import Message, Tool, define_tool
from megadistill.data.records import Record, last_question
from megadistill.data.tokens.template import SYSTEM, TOOLS
from megadistill.data.tokens.thoughts import split_thought
from megadistill.inference.transcript import turn_text
from megadistill.recipes.prompts.abilities.grammar import Grammar, read_templates
from megadistill.recipes.prompts.contexts.drawing import chat, system_of
from megadistill.recipes.prompts.contexts.modes import in_mode

PLAIN = "plain"
REWRITE = "rewrite"
"""The tasks without a wrapper: the row's own prompt with thinking on, and a model's rewrite."""
REWRITE_WORDS = 8
MIN_TRIALS = 3
"""The failures after which a task is given up. With fewer, mostly the easy formats remain."""
FOLLOW_UP_SHARE = 0.2
THINKING_SHARE = 0.25
"""The shares of the tasks that are spread over several turns, and that have thinking on."""
SENTENCE_WORDS = 4
"""A shorter reference needs a sentence around it to be understood as a hint."""
UNHINTED = "none"
"""The hint that shows nothing. A thought that finds the answer by itself cannot cite a hint."""


@dataclass(frozen=True, slots=True)
class DomainRow:
    """A training row with an answer, and the passage that it is about, if there is one."""

    record: Record
    passage: str = ""

    @property
    def question(self) -> str:
        return last_question(self.record.messages)

    @property
    def reference(self) -> str:
        return split_thought(turn_text(self.record.answer_turn or {})).answer


@dataclass(frozen=True, slots=True, kw_only=True)
class Task:
    """A task with its slots filled in. templates/mixed.yaml explains the fields."""

    name: str
    kind: str
    ask: str = ""
    example: str = ""
    pattern: str = ""
    own_words: int = 0
    key: str = ""
    tool: str = ""
    description: str = ""

    @property
    def tools(self) -> tuple[Tool, ...]:
        properties = {self.key: {"type": "string"}}
        return (define_tool(self.tool, self.description, properties),) if self.tool else ()


@dataclass(frozen=True, slots=True, kw_only=True)
class MixedPrompt:
    """One task about one row, as the student and as the teacher see it."""

    row: DomainRow
    task: Task
    hint: str
    student: Record
    teacher: Record

    @property
    def kind(self) -> str:
        is_follow_up = len(self.student.messages) > len(self.row.record.messages)
        return "follow-up" if is_follow_up else self.task.kind


@dataclass(kw_only=True)
class PromptWriter:
    """A seeded source of prompts. It tries every task with every hint until it has `learn`ed."""

    facts: Sequence[DomainRow]
    rows: Sequence[DomainRow]
    """The rows of the wrapped prompts, and those of the plain ones."""
    ignored: Collection[str] = ()
    """The parts of a conversation that a model's chat template leaves out."""
    has_modes: bool = False
    """Whether the model thinks, and its chat template can turn that off."""
    seed: int = 0
    _results: dict[tuple[str, str], list[bool]] = field(default_factory=lambda: defaultdict(list))

    def __post_init__(self) -> None:
        self._texts = read_templates("mixed")
        self._rng = random.Random(f"mixed/{self.seed}")
        self._grammar = Grammar(self._texts["slots"], self._rng)
        self._facts = cycle(self.facts)
        self._asked: set[tuple[int, str]] = set()
        self._solved: set[str] = set()
        self._tasks: dict[str, Mapping[str, Any]] = {
            name: {"kind": kind, **task}
            for kind, tasks in self._texts["tasks"].items()
            for name, task in tasks.items()
            if kind != "tool" or TOOLS not in self.ignored
        }

    def learn(self, results: Iterable[tuple[MixedPrompt, bool]]) -> None:
        """Note which answers passed. Later prompts use the tasks and hints that worked."""
        for prompt, has_passed in results:
            self._results[prompt.task.name, prompt.hint].append(has_passed)
            if has_passed and prompt.kind == PLAIN:
                self._solved.add(prompt.row.record.id)

    def wrapped(self, count: int) -> list[MixedPrompt]:
        """Write `count` prompts with packaged tasks, or none if the teacher has failed them all."""
        if self._results:
            options = [(name, self._ranked(name)[0]) for name in self._promising()]
        else:
            options = [(name, hint) for name in self._tasks for hint in self._hints(name)]
        prompts: list[MixedPrompt] = []
        while options and self.facts and len(prompts) < count:
            # Shuffling keeps a row from meeting the same task again. Each task's first hint leads.
            self._rng.shuffle(options)
            options.sort(key=lambda option: self._hints(option[0]).index(option[1]))
            for name, hint in options[: count - len(prompts)]:
                prompts.append(self._wrap(next(self._facts), self._task(name), hint))
        return prompts

    def rewritten(self, rewrites: Iterable[tuple[DomainRow, str]]) -> list[MixedPrompt]:
        """Make a prompt of each row's rewritten question."""
        task = Task(name=REWRITE, kind=REWRITE, own_words=REWRITE_WORDS)
        hint = self._ranked(REWRITE)[0]
        return [self._prompt(row, replace(task, ask=text), hint, [text]) for row, text in rewrites]

    def plain(self, count: int) -> list[MixedPrompt]:
        """Ask up to `count` rows as they are, with thinking on. No row gets the same hint twice."""
        hints = self._ranked(PLAIN)
        numbers = [n for n, row in enumerate(self.rows) if row.record.id not in self._solved]
        options: Iterable[tuple[int, str]] = zip(numbers, cycle(hints))
        if self._results:
            options = ((number, hint) for hint in hints for number in numbers)
        chosen = list(islice((one for one in options if one not in self._asked), count))
        self._asked.update(chosen)
        task = Task(name=PLAIN, kind=PLAIN)
        return [
            self._prompt(self.rows[n], task, hint, [self.rows[n].question]) for n, hint in chosen
        ]

    def _promising(self) -> list[str]:
        """List the tasks that have passed, and with them those that have had too few trials."""
        trials = {
            name: [ok for hint in self._hints(name) for ok in self._results.get((name, hint), ())]
            for name in self._tasks
        }
        if not any(map(any, trials.values())):
            return []
        return [name for name, oks in trials.items() if any(oks) or len(oks) < MIN_TRIALS]

    def _hints(self, name: str) -> list[str]:
        hints = ["example"] if "example" in self._tasks.get(name, ()) else []
        hints += ["before"] if SYSTEM in self.ignored else ["system", "before"]
        return [*hints, UNHINTED] if name == PLAIN else hints

    def _ranked(self, name: str) -> list[str]:
        """Sort a task's hints by their success. That on all tasks counts as one more trial."""

        def success(hint: str) -> float:
            everywhere = [ok for key, oks in self._results.items() if key[1] == hint for ok in oks]
            return fmean([*self._results.get((name, hint), ()), fmean(everywhere or [0])])

        return sorted(self._hints(name), key=success, reverse=True)

    def _task(self, name: str) -> Task:
        slots: dict[str, str] = {}
        fields: dict[str, Any] = {
            key: self._grammar.write(value, slots) if isinstance(value, str) else value
            for key, value in self._tasks[name].items()
        }
        return Task(name=name, **fields)

    def _wrap(self, row: DomainRow, task: Task, hint: str) -> MixedPrompt:
        frame = task.ask
        if "{question}" not in frame:
            frames = "follow_ups" if self._rng.random() < FOLLOW_UP_SHARE else "frames"
            frame = _filled(self._grammar.write(self._texts[frames]), task=task.ask)
        if "\n" in row.question or row.question.rstrip()[-1:].isalnum():  # It would run on.
            frame = re.sub(r"(?<=\{question\}) (?!//)", "\n\n", frame)
        values = {"question": row.question, "answer": row.reference}
        return self._prompt(
            row, task, hint, [_filled(one, **values) for one in frame.split(" // ")]
        )

    def _prompt(self, row: DomainRow, task: Task, hint: str, texts: Sequence[str]) -> MixedPrompt:
        record = row.record
        roles = cycle(("user", "assistant"))
        turns = ({"role": next(roles), "content": text} for text in texts)
        student = Record(
            id=record.id,
            prompt=(*record.messages[:-1], *turns),
            tools=(*record.tools, *task.tools),
            template_kwargs=record.template_kwargs,
        )
        if self.has_modes:
            thinks = task.kind in (PLAIN, "thinking") or self._rng.random() < THINKING_SHARE
            student = in_mode(student, thinks=thinks)
        teacher = replace(student, prompt=self._hinted(student, row, task, hint))
        return MixedPrompt(row=row, task=task, hint=hint, student=student, teacher=teacher)

    def _hinted(
        self, student: Record, row: DomainRow, task: Task, hint: str
    ) -> tuple[Message, ...]:
        """State the answer without calling it a hint or a source, which a response would repeat."""
        if hint == UNHINTED:
            return student.messages
        known = row.reference
        if len(known.split()) < SENTENCE_WORDS:
            known = f"The answer is: {known}"
        known = "\n\n".join(filter(None, (row.passage, known)))
        start = int(student.messages[0]["role"] == "system")
        *earlier, last = student.messages[start:]
        if hint == "system":
            system = f"{system_of(student)}\n\nYou know this from memory: {known}".lstrip()
            return ({"role": "system", "content": system}, *earlier, last)
        if hint == "example":
            question, answer = self._rng.choice(self._texts["examples"])
            ask = task.ask if "{question}" in task.ask else f"{{question}} {task.ask}"
            request = f"{answer}\n\n{_filled(ask, question=question)}"
            # The new turns follow the row's own, so that the roles still alternate.
            place = len(row.record.messages) - 1 - start
            earlier[place:place] = chat(request, _filled(task.example, answer=answer))
        last = {**last, "content": f"{known}\n\n{last['content']}"}
        return (*student.messages[:start], *earlier, last)


def _filled(template: str, **values: str) -> str:
    """Fill in placeholders in one pass, since a task and a row may have braces of their own."""
    return re.sub(r"\{(\w+)\}", lambda match: values.get(match[1], match[0]), template)
