"""The teachers' view of a rollout: the student's response, after the prompt as each one reads it.

A teacher reads the student's tokens unless it has `chat_template: own` or `tokenizer: own`, or its
branch has a `teacher_context`. Its prompt is then rendered again from the messages. Only
`alignment` changes a response's tokens.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

import numpy as np

from megadistill.common.utils.hashing import hash_of
from megadistill.config.distillation import BranchConfig
from megadistill.config.rows import Message
from megadistill.config.teacher_context import TeacherContext
from megadistill.data.tokens.direct_answers import DIRECT
from megadistill.data.tokens.prefills import prefill_of
from megadistill.data.tokens.system_tools import reads_system_tools, with_system_tools
from megadistill.data.tokens.targets import with_target
from megadistill.data.tokens.teacher_prompt import in_context, is_raw, raw_text
from megadistill.data.tokens.template import template_of
from megadistill.data.tokens.tokenizer import answer_end, generation_ids, text_ids
from megadistill.types import Prompt, Rollout, TokenSpan

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase


@dataclass(frozen=True, slots=True)
class TeacherViews:
    """Converts the student's prompts and rollouts into those that each teacher reads."""

    tokenizers: Mapping[str, PreTrainedTokenizerBase] = field(default_factory=dict)
    """The tokenizers of the teachers that read their own chat template, by name."""
    student: PreTrainedTokenizerBase | None = None
    """The student's tokenizer, which renders the other teachers' prompts under a context."""
    branches: Sequence[BranchConfig] = ()
    """The run's branches, whose contexts also apply to held-out prompts."""

    def fingerprints(self) -> dict[str, str]:
        """Return the entries that the teachers' own templates add to the run's data manifest."""
        return {
            f"the chat template of teachers.{name}": hash_of([str(t.chat_template).encode()])
            for name, t in self.tokenizers.items()
        }

    def prompt(
        self,
        teacher: str,
        prompt: Prompt,
        context: TeacherContext | None = None,
        *,
        is_fixed: bool = False,
        is_episode: bool = False,
    ) -> Prompt:
        """Return the prompt that the teacher reads before a sampled response or a fixed answer."""
        shown = in_context(prompt, context)
        if shown is prompt and teacher not in self.tokenizers:
            return prompt
        tokenizer = self.tokenizers.get(teacher, self.student)
        assert tokenizer is not None, "a teacher's context needs the student's tokenizer"
        token_ids: Sequence[int]
        if is_raw(context):
            token_ids = text_ids(raw_text(shown), tokenizer, add_special_tokens=True)
        elif is_fixed and (teacher not in self.tokenizers or DIRECT in shown.answer_fields):
            # The text before a rendered answer can differ from the generation prompt.
            token_ids = with_target(replace(shown, token_ids=(), target=None), tokenizer).token_ids
        else:
            messages: Sequence[Message] = shown.messages
            if is_episode and reads_system_tools(tokenizer):  # As in the student's opening.
                messages = with_system_tools(messages, shown.chat.tools)
            token_ids = generation_ids(messages, tokenizer, shown.chat)
        if not (is_raw(context) or prefill_of(shown.chat)):  # A prefill brings its own header.
            header = self._missing_header(tokenizer)
            if header and list(token_ids[-len(header) :]) != header:  # A direct answer has it.
                token_ids = [*token_ids, *header]
        return replace(shown, token_ids=tuple(token_ids), target=None)

    def _missing_header(self, teacher: PreTrainedTokenizerBase) -> list[int]:
        """Return the header before a teacher's answers, if the student does not write one."""
        channels = template_of(teacher).channels
        if channels is None or self.student is None or template_of(self.student).channels:
            return []
        return list(teacher.encode(channels.answer, add_special_tokens=False))

    def rollouts(
        self, teacher: str, rollouts: Sequence[Rollout], context: TeacherContext | None = None
    ) -> list[Rollout]:
        """Return the rollouts with the teacher's prompts, and without the student's MoE routing."""
        if context is None and teacher not in self.tokenizers:
            return list(rollouts)
        # An environment can open the same record differently in each episode.
        keys = [(r.prompt.pool, r.prompt.id, r.prompt.token_ids, r.is_fixed) for r in rollouts]
        prompts = {
            key: self.prompt(
                teacher,
                rollout.prompt,
                context,
                is_fixed=rollout.is_fixed,
                is_episode=rollout.episode is not None,
            )
            for key, rollout in dict(zip(keys, rollouts, strict=True)).items()
        }
        return [
            replace(rollout, prompt=prompts[key], routing_NLE=None)
            for key, rollout in zip(keys, rollouts, strict=True)
        ]

    def heldout_context(self, teacher: str, pool: str) -> TeacherContext | None:
        """Return the context of the first branch with this teacher and pool, if there is one."""
        matching = (b for b in self.branches if b.teacher == teacher and b.pool == pool)
        return next((branch.teacher_context for branch in matching), None)

    def heldout_prompt(self, teacher: str, prompt: Prompt) -> Prompt:
        """Return the prompt from which the teacher samples a held-out text."""
        return self.prompt(teacher, prompt, self.heldout_context(teacher, prompt.pool))

    def heldout_span(self, teacher: str, prompt: Prompt, sampled: Rollout) -> TokenSpan:
        """Return the student's span of a text that the teacher sampled for its view of `prompt`."""
        response_R = sampled.response_ids_R
        if teacher in self.tokenizers:
            # The engines stop at the student's end tokens, which the teacher may not write.
            ends = np.flatnonzero(response_R == answer_end(self.tokenizers[teacher])[-1])
            if len(ends):
                response_R = response_R[: ends[0] + 1]
        elif self.heldout_context(teacher, prompt.pool) is None:
            return sampled.span
        text = replace(sampled, response_ids_R=response_R, routing_NLE=None)
        return paired(replace(text, prompt=prompt).span, text.span)


def paired(student: TokenSpan, teacher: TokenSpan) -> TokenSpan:
    """Return the span for a divergence in which each model reads its own tokens."""
    if np.array_equal(student.token_ids_N, teacher.token_ids_N):
        return student
    return replace(student, for_teacher=teacher)
