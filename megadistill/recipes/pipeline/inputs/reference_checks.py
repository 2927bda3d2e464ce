"""Reports the references in a pipeline's data files that cannot be right, before work starts."""

import logging
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from megadistill.config.data import FileSource, RowsSource, Source
from megadistill.data.records import last_question, trainable_turns
from megadistill.data.rows.structured_answers import MIN_ROWS_PER_LABEL, label_key
from megadistill.data.split import stable_hash
from megadistill.data.tokens.thoughts import split_thought
from megadistill.evaluate.answers.label_sets import (
    are_sentences,
    are_separated_labels,
    labels_of,
    whole_array,
)
from megadistill.evaluate.answers.options import chosen_option, is_bare_choice, options_in
from megadistill.evaluate.answers.programs import is_code
from megadistill.evaluate.answers.text import normalize
from megadistill.evaluate.matching import MAX_INSPECTED
from megadistill.recipes.pipeline.inputs.domain_sources import (
    HIDDEN_LABELS,
    context_override,
    name_of,
    prompt_fields,
    read_records,
)

log = logging.getLogger(__name__)

EXPORT_ERRORS = frozenset(
    (
        *("nan", "<NA>", "NaT", "[object Object]", "[deleted]", "[removed]"),
        *("#N/A", "#REF!", "#VALUE!", "#DIV/0!", "#NAME?", "#NUM!", "#NULL!"),
    )
)
"""What programs write in place of a value, in their exact spelling. `NaN` may be an answer."""
ARTIFACTS = frozenset(
    (
        *map(str.casefold, EXPORT_ERRORS),
        *("null", "undefined", "n/a", "\\n", "?", "??", "???", "-", "--", "[redacted]", "<unk>"),
        *("todo", "tbd", "unlabeled", "unlabelled", "inf", "-inf"),
    )
)
"""What programs and annotators write for a missing value."""
DOUBTFUL = frozenset(("none", "na", "unknown", "hidden", "missing", "test", "...", "[]", "{}"))
"""Placeholders that are also ordinary answers."""
SENTINELS = frozenset((-1, -9, -99, -100, -999, 99, 255, 999, 9999))
"""The numbers that stand for a missing class."""
MAX_LABEL_CHARS = 100
MIN_ROWS = 10
"""Number of references from which it is no coincidence that all are the same."""
RARE_SHARE = 0.02
"""Share of the rows below which a value is an outlier."""
CONFLICT_SHARE = 0.1
"""Share of the rows with contradicting labels that noise does not explain."""
_UNFILLED = re.compile(
    r"\{\{ ?[A-Za-z][\w ]{0,30}\}\}|\$?[{<\[](?:(?:MODEL|BOT|ASSISTANT)_)?(?:NAME|AUTHOR)[}>\]]"
    r"|\$?\{(?:(?:model|bot|assistant)_)?(?:name|author)\}"
)
"""A slot that a trainer or a script may have filled, as in the rows that teach a model's name."""
_INTEGER = re.compile(r"-?\d{1,9}")


def check_references(
    source: Source,
    key: str,
    test: Source | None = None,
    *,
    warn_of_fields: bool = False,
    is_strict: bool = False,
) -> list[str]:
    """Read the files whole, and warn of the references that are probably wrong.

    The sources come from `with_fields`, and `key` is the first one's place in the config. With
    `warn_of_fields`, its unused fields are named too. Returns a caveat for each suspicion, which
    quotes no row. Raises `ValueError` if no reference of a file can be right, or with
    `is_strict`, if any is one of the `EXPORT_ERRORS`.
    """
    files = [_References(source, key, warn=warn_of_fields)]
    if test is not None:
        files.append(_References(test, "domain.test", warn=False))
    sample = files[0].sample()
    are_separated = not any(map(whole_array, sample)) and are_separated_labels(sample)
    for file in files:
        file.reject_placeholders()
        if is_strict:
            file.reject_export_errors()
        if are_separated:
            file.separate_labels()
    findings = [finding for file in files for finding in file.findings(files[0])]
    findings += [finding for file in files for finding in file.unfilled_slots()]
    if test is not None:
        findings += _unseen_labels(*files)
    if isinstance(source, FileSource) and isinstance(test, FileSource):
        _warn_of_missing_fields(source, test)
    for finding in findings:
        log.warning("%s", finding.warning)
    return [finding.caveat for finding in findings]


def _warn_of_missing_fields(source: FileSource, test: FileSource) -> None:
    """Warn if the test file's prompts have fewer parts, whatever their fields are called."""
    expected = prompt_fields(source)
    actual = prompt_fields(test)
    if len(actual) < len(expected):
        log.warning(
            "%s: its prompts come only from %s, but those of %s from %s. If they lack a part, the "
            "scores will be too low. Add its column to the file, or name it by adding %s to the "
            "command.",
            *(test.path, list(actual), source.path, list(expected)),
            context_override(test, "domain.test"),
        )


@dataclass(frozen=True, slots=True)
class _Finding:
    """A warning for the user, and what the model card may say of it."""

    warning: str
    caveat: str


class _References:
    """The counts of one file's references."""

    def __init__(self, source: Source, key: str, *, warn: bool) -> None:
        self.name = name_of(source)
        self.key = key
        self.num_rows = 0
        self.answers: Counter[str] = Counter()
        """Rows by their reference. A long one is shortened."""
        self.labels: Counter[str] = Counter()
        """The same, but a list counts toward each of its members."""
        self.num_quoted = 0
        """Rows whose prompt contains their reference, such as a span or an offered class."""
        self._num_conflicts = 0
        self._slots: Counter[str] = Counter()
        self._num_choices = 0
        self._outside_options: list[tuple[str, str]] = []
        """The reference and the ID of each row that has options, but names none of them."""
        self._context_override = context_override(source, key)
        self._first: dict[str, tuple[str, str]] = {}
        self._role = "test" if key.endswith("test") else "domain"
        self.is_reviewed = not isinstance(source, RowsSource) or source.unlabeled is not None
        by_prompt: dict[int, str] = {}
        for record in read_records(source, key, warn=warn):
            self.num_rows += not record.masked
            if not (turns := trainable_turns(record.conversation)):
                continue
            turn = record.at_turn(turns[-1])
            text = split_thought(turn.raw_answer).answer or str(turn.answer_fields)
            text = self._as_letter(text, last_question(turn.messages), record.id)
            answer = self._add(text, record.id)
            slots = [one for one in _UNFILLED.findall(text) if one not in turn.question]
            if slots and not is_code(text):
                self._slots[slots[0]] += 1
            self.num_quoted += len(answer) > 2 and answer in turn.question.casefold()
            prompt = stable_hash(turn.question)
            self._num_conflicts += by_prompt.setdefault(prompt, answer) != answer

    def unfilled_slots(self) -> Iterator[_Finding]:
        """Report references with a placeholder such as `{{name}}` that their prompts lack."""
        for slot, _ in self._slots.most_common(1):
            count = self._slots.total()
            yield _Finding(
                f"{self.name}: {count} references have a placeholder such as {slot}. If a model "
                "should write a value there, the score cannot see it. To fill it in, add "
                f"""'{self.key}.placeholders={{"{slot}": VALUE}}' to the command.""",
                f"{count} {self._role} references have placeholders that were not filled in.",
            )

    def sample(self) -> list[str]:
        """Return a limited number of the references, in about the proportions of the file."""
        return list(self.answers.elements())[:: 1 + self.answers.total() // MAX_INSPECTED]

    def separate_labels(self) -> None:
        """Count a reference such as `leak, urgent` toward each of its labels."""
        self.labels.clear()
        for answer, count in self.answers.items():
            for label in map(str, labels_of(answer)):
                self.labels[label] += count
                self._first.setdefault(label, (label, self._first[answer][1]))

    def _as_letter(self, text: str, prompt: str, record_id: str) -> str:
        """Reduce a choice to its letter, since files write it in different ways."""
        if not (options := options_in(prompt)):
            return text
        letter = chosen_option(text, options)
        if letter is None:
            self._outside_options.append((text[:MAX_LABEL_CHARS], record_id))
        elif is_bare_choice(text, prompt):
            self._num_choices += 1
            return letter
        return text

    def _add(self, text: str, record_id: str) -> str:
        answer = _short(text)
        self.answers[answer] += 1
        members = whole_array(text) if len(text) <= 10 * MAX_LABEL_CHARS else None
        for member in [text] if members is None else map(str, members):
            self.labels[label := _short(member)] += 1
            self._first.setdefault(label, (member[:MAX_LABEL_CHARS], record_id))
        self._first.setdefault(answer, (text[:MAX_LABEL_CHARS], record_id))
        return answer

    @property
    def has_classes(self) -> bool:
        """Whether the labels recur so much that a new row is unlikely to have a new one."""
        total = self.labels.total()
        num_single = sum(count == 1 for count in self.labels.values())
        is_closed = 0 < len(self.labels) * MIN_ROWS_PER_LABEL <= total
        are_short = all(len(one) <= MAX_LABEL_CHARS and one[:1] != "{" for one in self.labels)
        do_recur = is_closed and are_short and num_single <= max(2, RARE_SHARE * total)
        return do_recur and not are_sentences(self._first[label][0] for label in self.labels)

    @property
    def has_choices(self) -> bool:
        """Whether most references name one of the options in their prompt."""
        return 2 * self._num_choices > self.answers.total()

    def shown(self, labels: Sequence[str]) -> str:
        """List the first few labels as the file spells them."""
        texts = [repr(self._first[label][0]) for label in labels[:4]]
        return ", ".join(texts) + (", ..." if len(labels) > len(texts) else "")

    def reject_placeholders(self) -> None:
        """Raise `ValueError` if the file has nothing but placeholders for its references."""
        answers = list(self.answers)
        hidden = DOUBTFUL if self._role == "test" else ()
        is_constant = len(answers) == 1 and (answers[0] in hidden or _is_sentinel(answers[0]))
        if self.is_reviewed or not answers or not (is_constant or ARTIFACTS.issuperset(answers)):
            return
        advice = (
            HIDDEN_LABELS
            if self._role == "test"
            else f"Use a file with answers, or add {self._override(answers)} to the command to use "
            "only its prompts."
        )
        raise ValueError(
            f"{self.name}: all {self.answers.total()} references are {self.shown(answers)}, which "
            f"means that the rows are unlabeled. {advice}"
        )

    def reject_export_errors(self) -> None:
        """Raise `ValueError` if a reference is a program's way to write a missing value."""
        errors = [one for one in self.answers if self._first[one][0].strip() in EXPORT_ERRORS]
        if errors and not self.is_reviewed:
            raise ValueError(
                f"{self.name}: {sum(self.answers[one] for one in errors)} references are "
                f"{self.shown(errors)} (first in {self._first[errors[0]][1]!r}), which stands for "
                f"a missing value. To treat those rows as unlabeled, add {self._override(errors)} "
                f"to the command, or '{self.key}.unlabeled=[]' if they are right."
            )

    def findings(self, train: _References) -> Iterator[_Finding]:
        """Yield what is suspicious in this file. `train` has the domain's classes."""
        total = self.answers.total()
        if 0 < total < self.num_rows:
            missing = self.num_rows - total
            log.warning("%s: %d of %d rows have no answer.", self.name, missing, self.num_rows)
        if len(self.answers) == 1 and total >= MIN_ROWS:
            yield _Finding(
                f"{self.name}: all {total} references are {self.shown(list(self.answers))}, so a "
                f"model that always says so scores 100%. If another field holds the answers, add "
                f"{self.key}.answer=FIELD to the command.",
                f"All references in the {self._role} file are the same.",
            )
        elif not self.is_reviewed and (suspects := self._placeholders(train)):
            count = sum(self.labels[label] for label in suspects)
            yield _Finding(
                f"{self.name}: {count} of {total} references are {self.shown(suspects)} (first in "
                f"{self._first[suspects[0]][1]!r}), which looks like a missing or invalid label. "
                "They are trained on and scored as answers. To treat those rows as unlabeled, add "
                f"{self._override(suspects)} to the command, or '{self.key}.unlabeled=[]' if they "
                "are right.",
                f"{count} references in the {self._role} file look like placeholders.",
            )
        if self._outside_options and self.has_choices:
            count = len(self._outside_options)
            text, record_id = self._outside_options[0]
            yield _Finding(
                f"{self.name}: {count} of {total} references are not one of their row's options, "
                f"such as {text!r} in {record_id!r}. Correct those rows, or treat a value as no "
                f"answer by adding '{self.key}.unlabeled=[VALUE]' to the command.",
                f"{count} references in the {self._role} file are not one of their row's options.",
            )
        if self.has_classes and self._num_conflicts >= CONFLICT_SHARE * total:
            yield _Finding(
                f"{self.name}: {self._num_conflicts} of {total} rows repeat the prompt of another "
                "row with a different answer. If a field that tells them apart is missing from "
                f"the prompt, add {self._context_override} to the command.",
                f"{self._num_conflicts} rows in the {self._role} file contradict another row.",
            )

    def _placeholders(self, train: _References) -> list[str]:
        suspects = [label for label in self.labels if label in ARTIFACTS]
        if self.has_classes or train.has_classes:
            others = [label for label in self.labels if label not in DOUBTFUL | ARTIFACTS]
            are_numbers = all(map(_INTEGER.fullmatch, others))
            rare = RARE_SHARE * self.labels.total()
            suspects += [
                label
                for label, count in self.labels.items()
                if label in DOUBTFUL
                # Python and R write a missing value with capitals.
                and (are_numbers or count <= rare or self._first[label][0] in ("None", "NA"))
            ]
            suspects += _out_of_range(self.labels | train.labels)
        return [label for label in suspects if label in self.labels]

    def _override(self, labels: Sequence[str]) -> str:
        texts = (self._first[label][0].replace("\\", "\\\\") for label in labels)
        values = ", ".join(text if _INTEGER.fullmatch(text) else f'"{text}"' for text in texts)
        return f"'{self.key}.unlabeled=[{values}]'"


def _short(text: str) -> str:
    """Normalize a reference. A long one becomes its start and a hash, to save memory."""
    if len(text) <= MAX_LABEL_CHARS:
        return label_key(normalize(text))
    return f"{text[:MAX_LABEL_CHARS]}{stable_hash(text)}"


def _is_sentinel(label: str) -> bool:
    return _INTEGER.fullmatch(label) is not None and int(label) in SENTINELS


def _out_of_range(labels: Counter[str]) -> list[str]:
    """List the numbers outside the range of the other classes, and stray texts among numbers."""
    numbers = {int(label) for label in labels if _INTEGER.fullmatch(label)}
    names = [label for label in labels if not _INTEGER.fullmatch(label)]
    rare = max(1, RARE_SHARE * labels.total())
    if names := [name for name in names if name not in DOUBTFUL | ARTIFACTS]:
        if len(numbers) > 1 and sum(labels[name] for name in names) <= rare:
            return names
        return [str(n) for n in numbers] if numbers <= SENTINELS else []
    end = 1 if 0 not in numbers else 0
    while end in numbers:
        end += 1
    outside = sorted(number for number in numbers if not 0 <= number < end)
    if len(numbers) - len(outside) < 2 or len(outside) > 2 or {-1, -2} <= numbers:
        return []
    return [str(n) for n in outside if n in SENTINELS or labels[str(n)] <= rare]


def _unseen_labels(train: _References, test: _References) -> Iterator[_Finding]:
    """Compare the test file's labels with the classes. Raises `ValueError` if they share none."""
    if not train.has_classes or len(train.labels) < 2 or train.has_choices or test.has_choices:
        return
    labels = [label for label, _ in test.labels.most_common() if label not in ARTIFACTS]
    unseen = [label for label in labels if label not in train.labels and not _is_sentinel(label)]
    if not unseen:
        return
    theirs = train.shown([label for label, _ in train.labels.most_common()])
    advice = "Spell the labels in the same way in both files, as names or as the same numbers."
    is_offered = 2 * test.num_quoted > test.answers.total()
    are_numbers = [all(map(_INTEGER.fullmatch, one)) for one in (train.labels, labels)]
    is_other_kind = are_numbers[0] != are_numbers[1]
    is_disjoint = train.labels.keys().isdisjoint(labels)
    # Numbers may be quantities, and a prompt may offer classes of its own.
    are_other_names = test.has_classes and not is_offered and not all(are_numbers)
    if is_disjoint and (is_other_kind or are_other_names) and not test.is_reviewed:
        raise ValueError(
            f"{test.name}: its labels are {test.shown(unseen)}, but those of {train.name} are "
            f"{theirs}, so no answer can be right. {advice} If they are meant to differ, add "
            f"'{test.key}.unlabeled=[]' to the command."
        )
    count = sum(test.labels[label] for label in unseen)
    yield _Finding(
        f"{test.name}: {count} references have a label that {train.name} lacks: "
        f"{test.shown(unseen)}. That file has {theirs}. {advice}",
        f"{count} references in the test file have a label that the domain file lacks.",
    )
