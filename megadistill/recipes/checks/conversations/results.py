"""One model's judged answers in the conversation checks, as plain data."""

from dataclasses import dataclass, replace
from typing import Literal, Self

from megadistill.inference.parts import join_groups
from megadistill.recipes.checks.conversations import CHECKS, FIRST_TURN, VOICE_CHECKS, Kind
from megadistill.recipes.checks.mixed_use.results import MixedScores

Fault = Literal[
    "domain style", "repeat", "empty", "garbled", "other language", "unfinished thought", "wrong"
]


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckedAnswer:
    """A model's greedy answer in one conversation."""

    item: str
    turns: tuple[tuple[str, str], ...]
    """The role and the text of each earlier turn. Long texts are shortened."""
    text: str
    """The answer without its thought."""
    ended: bool = True
    value: float
    """The score, from 0 to 1. Higher is better in every check."""
    fault: Fault | None = None
    has_voice: bool | None = None
    """Whether it has the fine-tune's voice, if it should and rules can recognize that voice."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DialogueTurn:
    """One exchange of a whole conversation."""

    check: str
    answer: CheckedAnswer
    """The reply, whose `turns` hold only the request."""
    reference: str = ""
    """The right answer to a domain row. A long one is shortened."""


Dialogue = tuple[DialogueTurn, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class ConversationScores:
    """A model's results. With smaller sizes, each check has a prefix of the same items."""

    answers: dict[str, tuple[CheckedAnswer, ...]]
    """The answers by check. A check that the chat template rules out is absent."""
    notes: tuple[str, ...] = ()
    """Sentences about what the checks cannot show. They quote no row."""
    mixed_use: MixedScores | None = None
    dialogues: tuple[Dialogue, ...] = ()
    """The whole conversations. They are not in `answers`, by which models are ranked."""

    def with_dialogue_answers(self) -> Self:
        """Add the turns of the whole conversations to `answers`, under their checks."""
        turns = ({turn.check: [turn.answer]} for dialogue in self.dialogues for turn in dialogue)
        return replace(self, answers=self.answers | join_groups(turns)).with_voice_checks()

    def with_voice_checks(self) -> Self:
        """Add a check of the voice for each check whose answers should have it."""
        voices = (
            {check: [replace(one, value=float(one.has_voice), fault=None)]}
            for name, check in VOICE_CHECKS.items()
            for one in self.answers.get(name, ())
            if one.has_voice is not None
        )
        return replace(self, answers=self.answers | join_groups(voices))

    def values(self, check: str) -> list[float]:
        """Return the score of each item of a check."""
        return [answer.value for answer in self.answers.get(check, ())]

    def checks_of(self, kind: Kind) -> list[str]:
        """Name the checks of one kind. The first turn is left out, since it is only a baseline."""
        names = (name for name in CHECKS if name in self.answers and name != FIRST_TURN)
        return [name for name in names if CHECKS[name].kind == kind]
