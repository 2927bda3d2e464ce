"""Checks how the teachers read the run's prompts, at startup and in `config check --models`."""

import json
import logging
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain

from transformers import PreTrainedTokenizerBase

from megadistill.algorithms.raft_prompt import conditioned, raw_text, reference_text
from megadistill.config import ConfigError, RunConfig
from megadistill.config.algorithm import RaftConfig
from megadistill.data.pools import PromptPool, answer_counts
from megadistill.data.tokens.controls import UnreadableTextError
from megadistill.data.tokens.targets import describe
from megadistill.data.tokens.teacher_view import TeacherViews, teacher_tokenizer
from megadistill.data.tokens.template import parts_in, template_of
from megadistill.data.tokens.template_diff import first_difference, prompt_text, representatives
from megadistill.data.tokens.tokenizer import answer_end, generation_ids, text_ids
from megadistill.inference.thoughts import open_thought
from megadistill.rollout.teachers.limits import teacher_context
from megadistill.types import Prompt

log = logging.getLogger(__name__)


def check_templates(
    config: RunConfig,
    tokenizer: PreTrainedTokenizerBase,
    pools: Mapping[str, PromptPool],
    views: TeacherViews | None = None,
) -> None:
    """Warn about the teachers' chat templates, given the student's `tokenizer`.

    Raises `ConfigError` if a teacher cannot read one of its prompts. Call it on one rank only.
    """
    views = views or TeacherViews.of(config)
    for name, teacher in config.teachers.items():
        trained = [pools[pool].train for pool in _scored_pools(config, name)]
        own = views.tokenizers.get(name)
        if config.algorithm.answers_in_context and trained:
            _check_conditioned(config, name, own or tokenizer, trained[0], every=own is not None)
        if own is not None and trained:
            _check_scored(config, name, own, chain(*trained))
            _check_fixed(config, name, own, pools)
        if _is_raw(config):
            trained = []
        heldout = _heldout_prompts(config, name, pools)
        if own is not None:
            for prompts, max_tokens in heldout:
                _check_sampled(config, name, own, prompts, max_tokens)
        groups = [*trained, *(prompts for prompts, _ in heldout)]
        if not groups or teacher.path == config.student.path or teacher.chat_template == "student":
            continue
        if own is None:
            warnings = _student_template_warnings(tokenizer, teacher_tokenizer(teacher), groups)
        else:
            prompts = representatives(chain(*groups))
            maps_end = teacher.tokenizer == "own"
            warnings = _own_template_warnings(tokenizer, own, prompts, maps_end=maps_end)
        for warning in warnings:
            log.warning("teachers.%s.chat_template: %s", name, warning)


def _scored_pools(config: RunConfig, teacher: str) -> list[str]:
    """List the pools whose rollouts a teacher scores. References and probes read all branches."""
    branches = config.algorithm.all_branches().values()
    is_reference = config.algorithm.teachers.get("advantage.reference") == teacher
    is_probed = config.evaluate.probe.every and any(b.teacher == teacher for b in branches)
    return sorted({b.pool for b in branches if b.teacher == teacher or is_reference or is_probed})


def _heldout_prompts(
    config: RunConfig, teacher: str, pools: Mapping[str, PromptPool]
) -> list[tuple[Sequence[Prompt], int]]:
    """List the held-out prompts that a teacher answers, with the length limit of its answers."""
    return [
        (pools[metric.pool].heldout[: metric.prompts], metric.max_tokens)
        for metric in config.evaluate.heldout.values()
        if metric.teacher == teacher and config.evaluate.every
    ]


def _is_raw(config: RunConfig) -> bool:
    """Return whether the teacher reads its training prompts without any chat template."""
    raft = config.algorithm
    is_raw = isinstance(raft, RaftConfig) and raft.teacher_prompt_style == "raw"
    return is_raw and raft.answers_in_context > 0


def _student_template_warnings(
    student: PreTrainedTokenizerBase,
    teacher: PreTrainedTokenizerBase,
    groups: Iterable[Sequence[Prompt]],
) -> Iterator[str]:
    """Describe how the prompts that a teacher reads differ from its own format."""
    if not teacher.chat_template:
        yield (
            "this teacher has no chat template, so it scores prompts in the student's, which it "
            "may not have been trained on. Set this key to `student` to accept that."
        )
        return
    prompts = representatives(chain(*groups))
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


def _check_scored(
    config: RunConfig, name: str, tokenizer: PreTrainedTokenizerBase, prompts: Iterable[Prompt]
) -> None:
    """Require that a teacher can read each prompt in its own template, followed by a response."""
    if not config.algorithm.needs_rollouts:
        return
    room = _room(config, name)
    if problem := _unreadable(prompts, tokenizer, room):
        raise ConfigError(
            f"teachers.{name}.chat_template: found own, but {problem}. Edit or remove such "
            "records, or use the value student. If they are too long for this teacher's context, "
            "lower data.max_prompt_tokens or rollout.max_tokens."
        )


def _check_fixed(
    config: RunConfig,
    name: str,
    tokenizer: PreTrainedTokenizerBase,
    pools: Mapping[str, PromptPool],
) -> None:
    """Require that a teacher can read the prompts of its fixed answers, followed by the answers."""
    branches = config.algorithm.all_branches()
    names = {branches[b].pool for b, one in config.algorithm.fixed_teachers.items() if one == name}
    tables = [pools[pool].train for pool in sorted(names)]
    context = teacher_context(config, name)
    for prompt, length in chain(
        *(zip(table, answer_counts(table), strict=True) for table in tables)
    ):
        if problem := _unreadable([prompt], tokenizer, context - length):
            raise ConfigError(
                f"teachers.{name}.chat_template: found own, but {problem}. Edit or remove such "
                "records, or use the value student. If they are too long for this teacher's "
                "context, lower algorithm.max_tokens."
            )


def _check_sampled(
    config: RunConfig,
    name: str,
    tokenizer: PreTrainedTokenizerBase,
    prompts: Iterable[Prompt],
    max_tokens: int,
) -> None:
    """Require that the rollout engines can sample a teacher's answers to its own prompts."""
    if problem := _unreadable(prompts, tokenizer, config.context - max_tokens):
        raise ConfigError(
            f"teachers.{name}.chat_template: found own, but in evaluate.heldout, {problem}. Edit "
            "or remove such records, or use the value student. If they are too long for the "
            f"rollout engines, raise rollout.max_model_len above {config.context}."
        )


def _check_conditioned(
    config: RunConfig,
    name: str,
    tokenizer: PreTrainedTokenizerBase,
    prompts: Sequence[Prompt],
    *,
    every: bool,
) -> None:
    """Require that RAFT's teacher can read each prompt with an answer, followed by a response.

    The pool's length limit already ensures that for plain answers in the student's template, which
    are checked only with `every`.
    """
    controls = template_of(tokenizer).controls.pattern

    def needs_check(prompt: Prompt) -> bool:
        has_control = controls.search(prompt.answer or "")
        return bool(every or prompt.answer_fields or prompt.chat.tools or has_control)

    with_answers: Iterable[Prompt] = (conditioned(p, p) for p in prompts if needs_check(p))
    if config.algorithm.answers_in_context > 1 and any(map(needs_check, prompts)):
        # Any answer may be shown with any question.
        longest = max(prompts, key=lambda prompt: len(reference_text(prompt).encode()))
        with_answers = chain(with_answers, (conditioned(prompt, longest) for prompt in prompts))
    if problem := _unreadable(with_answers, tokenizer, _room(config, name), raw=_is_raw(config)):
        raise ConfigError(
            f"teachers.{name}: with the reference answer in the teacher's prompt, {problem}. Edit "
            "or remove such records. If they are too long for this teacher's context, lower "
            "algorithm.max_tokens or rollout.max_tokens."
        )


def _room(config: RunConfig, teacher: str) -> int:
    """Return the number of prompt tokens that fit in a teacher's context before a response."""
    assert config.rollout is not None
    return teacher_context(config, teacher) - config.rollout.max_tokens


def _unreadable(
    prompts: Iterable[Prompt], tokenizer: PreTrainedTokenizerBase, room: int, *, raw: bool = False
) -> str | None:
    """Describe the first prompt that a tokenizer rejects or that has more than `room` tokens."""
    controls = template_of(tokenizer).controls.pattern
    for prompt in prompts:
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
