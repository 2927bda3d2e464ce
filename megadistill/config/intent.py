"""The settings that say what a fine-tune was meant to change."""

from collections.abc import Iterable, Iterator
from typing import Literal

from pydantic import field_validator

from megadistill.config.fields import Config, added_setting

ScopeName = Literal["requests", "system_prompt", "everywhere"]
AbilityName = Literal[
    "answers",
    "format",
    "system_prompt",
    "multi_turn",
    "thinking",
    "tool_calls",
    "no_tool_calls",
    "language",
    "refusal",
    "over_refusal",
    "arithmetic",
    "code",
    "long_context",
]
SCOPE_TEXTS: dict[ScopeName, str] = {
    "requests": "only the replies to its own kind of request",
    "system_prompt": "every reply under its system prompt",
    "everywhere": "the voice of every reply",
}
JUDGED_IN_ENGLISH = ("answers", "no_tool_calls", "over_refusal")
"""The abilities whose probes look for English words in almost every answer."""


class Intent(Config):
    """The settings that `recover`, `specialize`, `fit` and `diagnose` have in common."""

    scope: ScopeName | None = added_setting(None)
    """The replies that the fine-tune is meant to change. `requests` means those to its own kind of
    request, `system_prompt` all under the domain rows' system prompt, as for a character, and
    `everywhere` the voice of all, as for a name or a language. Unset, it acts as `requests`, but
    warns if the rows suggest another.
    """
    persona: str | None = added_setting(None)
    """An instruction that gives the base model the fine-tune's voice when it teaches inside the
    `scope`. The student never sees it. By default, the base model is shown a few domain rows.
    """
    changed_abilities: tuple[AbilityName, ...] = added_setting(())
    """The abilities that were changed on purpose. They are not probed or restored, and their loss
    is not a fault.
    """

    @field_validator("changed_abilities", mode="before")
    @classmethod
    def _split_names(cls, value: object) -> object:
        """Accept commas. The names are sorted, so that any order resumes the same work."""
        names = [value] if isinstance(value, str) else value
        if isinstance(names, list | tuple) and all(isinstance(one, str) for one in names):
            return sorted(set(" ".join(names).replace(",", " ").split()))
        return value

    @property
    def intent(self) -> Intent:
        """Only these settings, with one spelling of the default scope."""
        scope = self.scope if self.keeps_voice else None
        return Intent(scope=scope, persona=self.persona, changed_abilities=self.changed_abilities)

    @property
    def keeps_voice(self) -> bool:
        """Whether the scope goes beyond the domain's requests."""
        return self.scope in ("system_prompt", "everywhere")

    @property
    def unprobed(self) -> frozenset[str]:
        """The changed abilities, and those whose probes the changes make meaningless."""
        names: set[str] = set(self.changed_abilities)
        if "tool_calls" in names:
            names.add("no_tool_calls")
        if "language" in names and self.scope == "everywhere":
            names.update(JUDGED_IN_ENGLISH)
        return frozenset(names)

    @property
    def intent_sentence(self) -> str:
        """The choice, for dry runs and reports."""
        text = f"The fine-tune is meant to change {SCOPE_TEXTS[self.scope or 'requests']}"
        if self.changed_abilities:
            text += f", and also these abilities: {', '.join(self.changed_abilities)}"
        if others := sorted(self.unprobed - set(self.changed_abilities)):
            text += f" (so {', '.join(others)} cannot be probed)"
        return f"{text}."

    def ability_conflicts(self, abilities: Iterable[str] | None) -> Iterator[str]:
        """Report the names in the setting `abilities` that `changed_abilities` rules out."""
        for name in sorted(self.unprobed.intersection(abilities or ())):
            yield f"abilities: found {name!r}, which `changed_abilities` rules out. Remove either."

    def contradictions(self) -> Iterator[str]:
        if self.persona is not None and not self.persona.strip():
            yield "persona: found an empty text, expected an instruction such as 'You are Ada.'"
        elif self.persona is not None and not self.keeps_voice:
            yield "persona: needs --scope system_prompt or --scope everywhere"


DEFAULT_INTENT = Intent()
