"""Decides which requests are in a fine-tune's scope, and how the base model is asked there.

Only the base model has the abilities that the specialist has lost, so it also teaches inside the
scope. There it reads a persona that the student does not see.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import islice
from typing import Self

from megadistill.config.intent import DEFAULT_INTENT, Intent
from megadistill.data.records import Record, last_question
from megadistill.data.split import stable_hash
from megadistill.data.tokens.template import SYSTEM, ChatTemplate
from megadistill.data.tokens.thoughts import split_thought
from megadistill.evaluate.answers.degenerate import words_of
from megadistill.recipes.checks.conversations.scope_hints import NO_SYSTEM_PROMPT
from megadistill.recipes.prompts.contexts.drawing import chat, system_of, with_system
from megadistill.recipes.prompts.contexts.frames import NO_FRAME, Frame
from megadistill.recipes.prompts.contexts.modes import has_thinking_switch, in_mode

SAMPLE = 1000
MAX_PERSONAS = 16
EXAMPLES = 3
EXAMPLE_BYTES = 240
"""The domain rows that show the base model a voice, and the length limit of each of their turns."""
COPIED_WORDS = 4
"""The consecutive words of one example from which an answer counts as a copy of it."""
IMITATE = "Keep the identity and the manner of speaking of your first replies in every reply."
KEEP_LANGUAGE = "Always reply in their language, whatever language the user writes in."
SMALL_TALK = ("remark", "thanks", "follow_up")
NO_SWITCH = (
    "Thinking was changed on purpose, but the chat template has no switch for it. Ordinary "
    "requests may therefore be answered with or without a thought, as the base model does."
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Persona:
    """The private context that gives the base model a fine-tune's voice."""

    system: str
    """The system prompt under which it applies. An empty one stands for all conversations."""
    instruction: str
    examples: tuple[str, ...] = ()
    """Alternating requests and answers. Small models imitate turns better than they obey."""
    frame: Frame = NO_FRAME

    def is_copied_in(self, answer: str) -> bool:
        """Return whether an answer repeats an example's content. What they share is their voice."""
        replies = [words_of(text) for text in self.examples[1::2]]

        def phrases(words: Sequence[str]) -> set[tuple[str, ...]]:
            own = [word for word in words if not all(word in reply for reply in replies)]
            return set(zip(*(own[n:] for n in range(COPIED_WORDS)), strict=False))

        counts = Counter(phrase for reply in replies for phrase in phrases(reply))
        return any(counts[phrase] == 1 for phrase in phrases(words_of(answer)))


@dataclass(frozen=True, slots=True, kw_only=True)
class Scope:
    """The user's intent, with what the rows and the chat template add. The default does nothing."""

    intent: Intent = DEFAULT_INTENT
    personas: tuple[Persona, ...] = ()
    has_specialist: bool = True
    has_system_role: bool = True
    stops_thinking: bool = False
    """Whether the base model teaches with thinking off, so that it does not restore thoughts."""

    @classmethod
    def of(
        cls,
        intent: Intent,
        domain: Sequence[Record],
        templates: Sequence[ChatTemplate],
        *,
        has_specialist: bool = True,
    ) -> Self:
        """Find the personas in shuffled training rows. Raises `ValueError` if they have none."""
        has_system_role = all(SYSTEM not in one.ignored for one in templates)
        if intent.scope == "system_prompt" and not has_system_role:
            raise ValueError(
                "scope: found 'system_prompt', but a chat template does not support system "
                "prompts. Use --scope everywhere."
            )
        has_changed = "thinking" in intent.changed_abilities
        return cls(
            intent=intent,
            personas=_personas(intent, domain[:SAMPLE]) if intent.keeps_voice else (),
            has_specialist=has_specialist,
            has_system_role=has_system_role,
            stops_thinking=has_changed and all(map(has_thinking_switch, templates)),
        )

    @property
    def is_prompted(self) -> bool:
        """Whether the domain's system prompt marks the scope."""
        return self.intent.scope == "system_prompt"

    @property
    def warnings(self) -> list[str]:
        has_changed = "thinking" in self.intent.changed_abilities
        return [NO_SWITCH] if has_changed and not self.stops_thinking else []

    def leaves_to_specialist(self, kind: str) -> bool:
        """Return whether the base model never teaches general requests of this kind."""
        return self.intent.scope == "everywhere" and self.has_specialist and kind in SMALL_TALK

    def persona_under(self, system: str) -> Persona | None:
        """Return the persona that applies under a system prompt, or None outside the scope."""
        matches = (one for one in self.personas if system.startswith(one.system))
        return max(matches, key=lambda one: len(one.system), default=None)

    def on_either_side(self, record: Record) -> Record:
        """Put half of all requests under the system prompt that marks the scope, if one does."""
        number, is_inside = divmod(stable_hash(last_question(record.messages)), 2)
        if not (self.is_prompted and self.personas and is_inside):
            return record
        return with_system(record, self.personas[number % len(self.personas)].system)

    def in_mode(self, record: Record) -> Record:
        """Return a row of the base model as the student sees it."""
        return in_mode(record, thinks=False) if self.stops_thinking else record

    def for_base(self, record: Record) -> Record:
        """Return that row as the base model sees it."""
        record = self.in_mode(record)
        if (persona := self.persona_under(system_of(record))) is None:
            return record
        system, *turns = with_system(record, persona.instruction).messages
        if turns and turns[0]["role"] == "user":  # Templates may insist that the roles alternate.
            turns = [*chat(*persona.examples), *turns]
        if self.has_system_role:
            return replace(record, prompt=(system, *turns), options=None)
        first = {**turns[0], "content": f"{persona.instruction}\n\n{turns[0]['content']}"}
        return replace(record, prompt=(first, *turns[1:]), options=None)


DEFAULT_SCOPE = Scope()


def _personas(intent: Intent, domain: Sequence[Record]) -> tuple[Persona, ...]:
    by_system: dict[str, list[Record]] = defaultdict(list)
    for record in domain:
        by_system[system_of(record)].append(record)
    systems = sorted(by_system, key=lambda system: -len(by_system[system]))
    if intent.scope == "system_prompt":
        if not (systems := list(filter(None, systems))[:MAX_PERSONAS]):
            raise ValueError(NO_SYSTEM_PROMPT)
        return tuple(_persona(intent, system, by_system[system]) for system in systems)
    persona = _persona(intent, "", domain)
    if intent.persona is None and systems and 2 * len(by_system[systems[0]]) > len(domain):
        persona = replace(persona, instruction=f"{systems[0]}\n\n{persona.instruction}".strip())
    if not persona.instruction:
        raise ValueError(
            "scope: found 'everywhere', but the domain rows have neither answers nor a system "
            "prompt that show the voice. Describe it, as in persona='You are Ada.'"
        )
    return (persona,)


def _persona(intent: Intent, system: str, rows: Sequence[Record]) -> Persona:
    pairs = ((last_question(one.messages), split_thought(one.answer or "").answer) for one in rows)
    usable = dict.fromkeys(filter(all, pairs))
    frame = Frame.of([answer for _, answer in usable])
    if intent.persona is not None:
        return Persona(system=system, instruction=intent.persona, frame=frame)
    whole_first = sorted(usable, key=lambda pair: sum(_start(text) != text for text in pair))
    examples = tuple(_start(text) for pair in islice(whole_first, EXAMPLES) for text in pair)
    instruction = IMITATE + f" {KEEP_LANGUAGE}" * ("language" in intent.changed_abilities)
    return Persona(
        system=system, instruction=instruction if examples else "", examples=examples, frame=frame
    )


def _start(text: str) -> str:
    """Shorten a long turn, if possible to whole sentences."""
    start = text.encode()[:EXAMPLE_BYTES].decode(errors="ignore")
    sentences = re.match(r".*(?:[.!?](?=\s)|[\u3002\uff01\uff1f])", start, re.DOTALL)
    return sentences[0] if sentences and start != text else start
