"""Checks how the teachers read the run's prompts, at startup and in `config check --models`."""

import json
import logging
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import chain

from transformers import PreTrainedTokenizerBase

from megadistill.config import ConfigError, RunConfig
from megadistill.config.teacher_context import (
    AnswerContext,
    TeacherContext,
    TemplateContext,
    column_name,
)
from megadistill.data.pools import PromptPool, answer_counts
from megadistill.data.tokens.channels import check_readable
from megadistill.data.tokens.controls import UnreadableTextError
from megadistill.data.tokens.targets import describe
from megadistill.data.tokens.teacher_prompt import (
    conditioned,
    in_context,
    is_raw,
    raw_text,
    reference_text,
)
from megadistill.data.tokens.teacher_view import TeacherViews
from megadistill.data.tokens.template import parts_in, render, template_of
from megadistill.data.tokens.template_diff import first_difference, prompt_text, representatives
from megadistill.data.tokens.thoughts import (
    THOUGHT,
    THOUGHT_BLOCK,
    THOUGHT_END,
    may_think,
    open_thought,
)
from megadistill.data.tokens.tokenizer import answer_end, generation_ids, text_ids
from megadistill.inference.rollout.teachers.limits import teacher_context
from megadistill.launch.rundir import RunDir
from megadistill.models.tokenizers import load_teacher_views, teacher_tokenizer
from megadistill.types import Prompt

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class _Reading:
    """Prompts that a teacher reads in one context, each before a response."""

    prompts: Sequence[Prompt]
    context: TeacherContext | None
    rooms: Sequence[int]
    """The number of tokens that fit before the response, for each prompt."""
    remedy: str
    """The advice for prompts that are too long."""
    section: str = ""
    """The config section that reads the prompts, if they are held out."""

    def shown(self) -> Iterator[Prompt]:
        """Yield the prompts as the teacher sees them."""
        return (in_context(prompt, self.context) for prompt in self.prompts)


def check_templates(
    config: RunConfig,
    tokenizer: PreTrainedTokenizerBase,
    pools: Mapping[str, PromptPool],
    views: TeacherViews | None = None,
) -> None:
    """Warn about the teachers' chat templates, given the student's `tokenizer`.

    Raises `ConfigError` if a teacher cannot read one of its prompts. Call it on one rank only.
    """
    views = views or load_teacher_views(config, tokenizer)
    _check_columns(config, pools)
    for name, teacher in config.teachers.items():
        own = views.tokenizers.get(name)
        readings = [*_trained(config, name, pools), *_heldout(config, name, pools, views)]
        for reading in readings:
            if own is not None or reading.context is not None:
                _check_reading(config, name, own or tokenizer, reading, is_own=own is not None)
        groups = [reading.shown() for reading in readings if not is_raw(reading.context)]
        if not groups or teacher.path == config.student.path or teacher.chat_template == "student":
            continue
        if own is None:
            warnings = _student_template_warnings(tokenizer, teacher_tokenizer(teacher), groups)
        else:
            try:
                check_readable(template_of(tokenizer).channels, template_of(own).channels)
            except ValueError as error:
                raise ConfigError(f"teachers.{name}.path: {error}") from None
            prompts = representatives(chain(*groups))
            maps_end = teacher.tokenizer == "own"
            warnings = _own_template_warnings(tokenizer, own, prompts, maps_end=maps_end)
        for warning in warnings:
            log.warning("teachers.%s.chat_template: %s", name, warning)


def _check_columns(config: RunConfig, pools: Mapping[str, PromptPool]) -> None:
    """Report the columns of a context that none of its rows has, which are usually misspelled."""
    algorithm = config.algorithm
    uses = [
        (algorithm.context_key(name), context, algorithm.all_branches()[name].pool, "training")
        for name, context in algorithm.teacher_contexts.items()
    ]
    uses += [
        (f"evaluate.answers.{name}.teacher_context", one.teacher_context, one.pool, "held-out")
        for name, one in config.evaluate.answers.items()
        if one.teacher_context is not None
    ]
    for key, context, pool, side in uses:
        prompts = pools[pool].train if side == "training" else pools[pool].heldout
        for column in context.columns:
            if any(column in prompt.teacher_prompts for prompt in prompts):
                continue
            problem = f"no {side} row of pool {pool!r} has a value in {column_name(column)!r}"
            if isinstance(context, TemplateContext):
                raise ConfigError(
                    f"{key}.text: found {column}, but {problem}. Name one of its columns, or use "
                    "{answer} for the reference answer."
                )
            message = f"{key}.name: {problem}, so the teacher always sees the student's prompt."
            # The setting cannot change once the run has begun.
            if side == "training" and not RunDir.of(config).whole_checkpoints():
                raise ConfigError(f"{message} Name one of its columns, or remove the context.")
            log.warning("%s", message)


def _trained(
    config: RunConfig, teacher: str, pools: Mapping[str, PromptPool]
) -> Iterator[_Reading]:
    """Yield the training prompts that a teacher reads.

    As a reference, and for `evaluate.gradients`, it reads those of all branches.
    """
    algorithm = config.algorithm
    branches = algorithm.all_branches()
    is_reference = algorithm.teachers.get("advantage.reference") == teacher
    is_measured = config.evaluate.gradients.every and any(
        b.teacher == teacher for b in branches.values()
    )
    uses: list[tuple[str, TeacherContext | None, bool]] = []
    for name, branch in branches.items():
        context = algorithm.teacher_contexts.get(name)
        if branch.samples and (branch.teacher == teacher or is_measured):
            uses.append((branch.pool, context, False))
        if branch.samples and is_reference:
            uses.append((branch.pool, None, False))
        if algorithm.fixed_teachers.get(name) == teacher or (is_measured and not branch.samples):
            uses.append((branch.pool, context, True))
    for pool, context, is_fixed in dict.fromkeys(uses):
        prompts = pools[pool].train
        limit = teacher_context(config, teacher)
        if is_fixed:
            rooms = (limit - answer_counts(prompts)).tolist()
            keys = "algorithm.max_tokens"
        else:
            assert config.rollout is not None
            rooms = [limit - config.rollout.max_tokens] * len(prompts)
            shows_answer = context is not None and context.shows_answer
            keys = "algorithm.max_tokens" if shows_answer else "data.max_prompt_tokens"
            keys += " or rollout.max_tokens"
        if config.teachers[teacher].serve is not None:
            keys += f", or raise teachers.{teacher}.serve.max_model_len"
        remedy = f"If they are too long for this teacher's context, lower {keys}."
        yield _Reading(prompts=prompts, context=context, rooms=rooms, remedy=remedy)


def _heldout(
    config: RunConfig, teacher: str, pools: Mapping[str, PromptPool], views: TeacherViews
) -> Iterator[_Reading]:
    """Yield the held-out prompts that a teacher reads before stored answers, or answers itself."""
    for answers in config.evaluate.answers.values():
        if answers.teacher == teacher and config.evaluate.every:
            heldout = pools[answers.pool].heldout
            rooms = teacher_context(config, teacher) - answer_counts(heldout)
            yield _Reading(
                prompts=heldout[: answers.prompts],
                context=answers.teacher_context or views.heldout_context(teacher, answers.pool),
                rooms=rooms[: answers.prompts].tolist(),
                remedy="If they are too long for this teacher, lower data.max_prompt_tokens.",
                section="evaluate.answers",
            )
    for metric in config.evaluate.heldout.values():
        if metric.teacher == teacher and config.evaluate.every:
            prompts = pools[metric.pool].heldout[: metric.prompts]
            yield _Reading(
                prompts=prompts,
                context=views.heldout_context(teacher, metric.pool),
                rooms=[config.context - metric.max_tokens] * len(prompts),
                remedy="If they are too long for the rollout engines, raise "
                f"rollout.max_model_len above {config.context}.",
                section="evaluate.heldout",
            )


def _student_template_warnings(
    student: PreTrainedTokenizerBase,
    teacher: PreTrainedTokenizerBase,
    groups: Iterable[Iterable[Prompt]],
) -> Iterator[str]:
    """Describe how the prompts that a teacher reads differ from its own format."""
    if not teacher.chat_template:
        yield (
            "this teacher has no chat template, so it scores prompts in the student's, which it "
            "may not have been trained on. Set this key to `student` to accept that."
        )
        return
    prompts = representatives(chain(*groups))
    yield from _thinking_warnings(student, teacher, prompts)
    if difference := first_difference(prompts, ("student", student), ("teacher", teacher)):
        yield (
            "this teacher scores prompts in the student's chat template, but its own differs, for "
            f"example on {difference}\n"
            "Set this key to `own` to have it read its own template, or to `student` to keep the "
            "student's without this warning."
        )


def _own_template_warnings(
    student: PreTrainedTokenizerBase,
    teacher: PreTrainedTokenizerBase,
    prompts: Sequence[Prompt],
    *,
    maps_end: bool,
) -> Iterator[str]:
    """Describe where the student's responses do not fit the teacher's own prompts."""
    for prompt in prompts:
        opens = [bool(open_thought(prompt_text(prompt, t), "")) for t in (student, teacher)]
        if opens[0] != opens[1]:
            opener, other = ("student", "teacher") if opens[0] else ("teacher", "student")
            yield (
                f"the {opener}'s prompt ends inside a thought and the {other}'s does not "
                f"({describe(prompt.pool, prompt.id)}), so the teacher expects another start of "
                "the response than the student writes. Set data.enable_thinking if that makes "
                "them agree, or use the value `student`."
            )
            break
    else:
        yield from _thinking_warnings(student, teacher, prompts)
    thinks = any(may_think(student, p.chat.variables.get("enable_thinking")) for p in prompts)
    if thinks and template_of(teacher).channels and not template_of(student).channels:
        yield (
            "this teacher reads the whole response as its final answer, including any thought of "
            "the student. Set data.enable_thinking to false."
        )
    ends = [t.decode(answer_end(t)[-1]) for t in (teacher, student)]
    if ends[0] != ends[1] and not maps_end:
        yield (
            f"this teacher's template ends a turn with {ends[0]!r} and the student's with "
            f"{ends[1]!r}. The teacher scores the student's token, and may teach it not to stop. "
            "Watch the capped_fraction metric, or use the value `student`."
        )
    parts = {part for prompt in prompts for part in parts_in(prompt.messages, (), prompt.chat)}
    if lost := sorted(parts & template_of(teacher).ignored - template_of(student).ignored):
        yield f"this teacher's template leaves out {' and '.join(lost)}, which the student sees."


def _thinking_warnings(
    student: PreTrainedTokenizerBase, teacher: PreTrainedTokenizerBase, prompts: Sequence[Prompt]
) -> Iterator[str]:
    """Report that only one of the two models starts its responses with a thought."""
    for prompt in prompts:
        with suppress(ValueError):  # The other checks report a prompt that a template rejects.
            thinks = [_thinks(prompt, tokenizer) for tokenizer in (student, teacher)]
            if set(thinks) == {True, False}:
                thinker, other = ("student", "teacher") if thinks[0] else ("teacher", "student")
                yield (
                    f"by their chat templates, the {thinker} starts its responses with a thought "
                    f"and the {other} does not ({describe(prompt.pool, prompt.id)}), so the "
                    "teacher expects another kind of response than it scores. If the "
                    f"{thinker} can stop thinking, set `data.enable_thinking: false` and "
                    "`chat_template: own`. To keep the difference, set `chat_template: student`."
                )
                return


def _thinks(prompt: Prompt, tokenizer: PreTrainedTokenizerBase) -> bool | None:
    """Return whether a model answers with a thought, or None if its template does not show it."""

    def text_with(**variables: bool) -> str:
        chat = replace(prompt.chat, variables={**prompt.chat.variables, **variables})
        return prompt_text(replace(prompt, chat=chat), tokenizer)

    if open_thought(text_with(), ""):
        return True
    if (direct := text_with(enable_thinking=False)) != text_with(enable_thinking=True):
        return text_with() != direct
    # An empty thought marks a direct answer, as in Qwen3-Instruct-2507's original template.
    answered = [*prompt.messages, {"role": "assistant", "content": "Yes."}]
    turn = render(answered, tokenizer, prompt.chat).removeprefix(direct)
    if re.match(rf"\s*{THOUGHT}\s*{THOUGHT_END}", turn):
        return False
    has_markers = re.search(f"{THOUGHT_BLOCK}|{THOUGHT_END}", str(tokenizer.chat_template), re.S)
    return None if has_markers or template_of(tokenizer).channels else False


def _check_reading(
    config: RunConfig,
    name: str,
    tokenizer: PreTrainedTokenizerBase,
    reading: _Reading,
    *,
    is_own: bool,
) -> None:
    """Require that a teacher can read each prompt, followed by a response."""
    context = reading.context
    shown: Iterable[tuple[Prompt, int]] = zip(reading.shown(), reading.rooms, strict=True)
    if isinstance(context, AnswerContext) and not reading.section:
        shown = _with_answers(config, tokenizer, reading, every=is_own)
    problem = _unreadable(shown, tokenizer, raw=is_raw(context))
    if problem is None:
        return
    if reading.section:
        problem = f"in {reading.section}, {problem}"
    if context is None:
        raise ConfigError(
            f"teachers.{name}.chat_template: found own, but {problem}. Edit or remove such "
            f"records, or use the value student. {reading.remedy}"
        )
    cause = f"teacher_context.kind {context.kind}"
    if isinstance(context, AnswerContext):
        cause = "the reference answer in the teacher's prompt"
    raise ConfigError(
        f"teachers.{name}: with {cause}, {problem}. Edit or remove such records. {reading.remedy}"
    )


def _with_answers(
    config: RunConfig, tokenizer: PreTrainedTokenizerBase, reading: _Reading, *, every: bool
) -> Iterator[tuple[Prompt, int]]:
    """Yield the prompts that may be unreadable with an answer in them, each with its room.

    The pool's length limit already covers plain answers in the student's template, which are
    included only with `every`.
    """
    controls = template_of(tokenizer).controls.pattern
    prompts = reading.prompts
    context = reading.context
    assert isinstance(context, AnswerContext)

    def needs_check(prompt: Prompt) -> bool:
        has_control = controls.search(prompt.answer or "")
        return bool(every or prompt.answer_fields or prompt.chat.tools or has_control)

    for prompt, room in zip(prompts, reading.rooms, strict=True):
        if needs_check(prompt):
            yield conditioned(prompt, prompt, context), room
    if config.algorithm.answers_in_context > 1 and any(map(needs_check, prompts)):
        # Any answer may be shown with any question.
        longest = max(prompts, key=lambda prompt: len(reference_text(prompt).encode()))
        shown = (conditioned(prompt, longest, context) for prompt in prompts)
        yield from zip(shown, reading.rooms, strict=True)


def _unreadable(
    prompts: Iterable[tuple[Prompt, int]], tokenizer: PreTrainedTokenizerBase, *, raw: bool
) -> str | None:
    """Describe the first prompt that a tokenizer rejects or that has more tokens than its room."""
    controls = template_of(tokenizer).controls.pattern
    for prompt, room in prompts:
        try:
            text = raw_text(prompt) if raw else prompt_text(prompt, tokenizer)
            # Tokenizing takes most of the time, and a text has no more tokens than bytes.
            contents = json.dumps([prompt.messages, prompt.chat.tools], ensure_ascii=False)
            if len(text.encode()) < room and not controls.search(contents):
                continue
            if raw:
                length = len(text_ids(text, tokenizer, add_special_tokens=True))
            else:
                length = len(generation_ids(prompt.messages, tokenizer, prompt.chat))
        except UnreadableTextError as error:
            return f"{describe(prompt.pool, prompt.id)} is unreadable ({error})"
        if length > room:
            return f"{describe(prompt.pool, prompt.id)} has {length} tokens, and only {room} fit"
    return None
