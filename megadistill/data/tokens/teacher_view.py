"""The teachers' view of a rollout: the student's response, after the prompt as each one reads it.

A teacher reads the student's tokens unless it has `chat_template: own` or `tokenizer: own`. Its
prompt is then rendered again from the messages. Only `alignment` changes a response's tokens.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Self

import numpy as np

from megadistill.config import ConfigError, RunConfig
from megadistill.config.schema import TeacherConfig
from megadistill.data.tokens.tokenizer import answer_end, generation_ids, read_tokenizer
from megadistill.resolve import teacher_directory
from megadistill.support.hashing import hash_of
from megadistill.types import Prompt, Rollout, TokenSpan

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase


@dataclass(frozen=True, slots=True)
class TeacherViews:
    """Converts the student's prompts and rollouts into those that each teacher reads."""

    tokenizers: Mapping[str, PreTrainedTokenizerBase] = field(default_factory=dict)
    """The tokenizers of the teachers that read their own chat template, by name."""

    @classmethod
    def of(cls, config: RunConfig) -> Self:
        """Load the views of a run's teachers. Raises `ConfigError` if a template is missing."""
        tokenizers = {}
        for name, teacher in config.teachers.items():
            key = "tokenizer" if teacher.tokenizer == "own" else "chat_template"
            is_student = teacher.path == config.student.path and teacher.tokenizer != "own"
            if not teacher.has_own_template or is_student:
                continue
            tokenizers[name] = teacher_tokenizer(teacher)
            if not tokenizers[name].chat_template:
                raise ConfigError(
                    f"teachers.{name}.{key}: found own, but {teacher.path} has no chat "
                    "template. Add one to its tokenizer, or use the value student."
                )
        return cls(tokenizers)

    def fingerprints(self) -> dict[str, str]:
        """Return the entries that the teachers' own templates add to the run's data manifest."""
        return {
            f"the chat template of teachers.{name}": hash_of([str(t.chat_template).encode()])
            for name, t in self.tokenizers.items()
        }

    def prompt(self, teacher: str, prompt: Prompt) -> Prompt:
        """Return the prompt with the token IDs that the teacher reads."""
        if teacher not in self.tokenizers:
            return prompt
        token_ids = generation_ids(prompt.messages, self.tokenizers[teacher], prompt.chat)
        return replace(prompt, token_ids=tuple(token_ids), target=None)

    def rollouts(self, teacher: str, rollouts: Sequence[Rollout]) -> list[Rollout]:
        """Return the rollouts with the teacher's prompts, and without the student's MoE routing."""
        if teacher not in self.tokenizers:
            return list(rollouts)
        distinct = {(r.prompt.pool, r.prompt.id): r.prompt for r in rollouts}
        prompts = {key: self.prompt(teacher, prompt) for key, prompt in distinct.items()}
        return [
            replace(r, prompt=prompts[r.prompt.pool, r.prompt.id], routing_NLE=None)
            for r in rollouts
        ]

    def heldout_span(self, teacher: str, prompt: Prompt, sampled: Rollout) -> TokenSpan:
        """Return the student's span of a text that the teacher sampled for its view of `prompt`."""
        if teacher not in self.tokenizers:
            return sampled.span
        # The engines stop at the student's end tokens, which the teacher may not write.
        response_R = sampled.response_ids_R
        ends = np.flatnonzero(response_R == answer_end(self.tokenizers[teacher])[-1])
        if len(ends):
            response_R = response_R[: ends[0] + 1]
        text = replace(sampled, response_ids_R=response_R, routing_NLE=None)
        return paired(replace(text, prompt=prompt).span, text.span)


def teacher_tokenizer(teacher: TeacherConfig) -> PreTrainedTokenizerBase:
    """Load a teacher's tokenizer. Raises as `load_tokenizer` does."""
    return read_tokenizer(teacher_directory(teacher))


def paired(student: TokenSpan, teacher: TokenSpan) -> TokenSpan:
    """Return the span for a divergence in which each model reads its own tokens."""
    if np.array_equal(student.token_ids_N, teacher.token_ids_N):
        return student
    return replace(student, for_teacher=teacher)
