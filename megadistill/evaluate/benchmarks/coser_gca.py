"""CoSER's given-circumstance acting (arXiv:2502.09082): scene simulation and scoring.

Speakers are passed in as callbacks, so any model can play any role.
"""

import random
import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from megadistill.evaluate.answers.json_values import outer_values

DIMENSIONS = (
    "Storyline Consistency",
    "Anthropomorphism",
    "Character Fidelity",
    "Storyline Quality",
)
ENVIRONMENT = "Environment"
END = "<END CHAT>"
ROUNDS = 20
FIRST_END = 5
"""First round index at which the scene may end."""
SEED = 42
_NEXT = re.compile(r"next\s+speaker\W*(?:is\b)?\W*([^\n*]+)", re.IGNORECASE)
_THOUGHT = re.compile(r"\[[^\[\]]*\]")


@dataclass(frozen=True, slots=True, kw_only=True)
class Line:
    """One turn of a character, including inner thoughts."""

    speaker: str
    text: str

    @property
    def heard(self) -> str:
        """The text without inner thoughts, as the other characters and the judge see it."""
        return re.sub(r"[ \t]{2,}", " ", _THOUGHT.sub("", self.text)).strip()

    @property
    def with_name(self) -> str:
        """The heard text after the speaker's name, which models trained on CoSER write too."""
        has_name = re.search(
            rf"^[ *]*{re.escape(self.speaker)}\**[:\uff1a]", self.heard, re.MULTILINE
        )
        return self.heard if has_name else f"{self.speaker}: {self.heard}"


Speak = Callable[[str, Sequence[Line]], Awaitable[str]]
"""(character, scene so far) -> the character's next line."""
Predict = Callable[[Sequence[Line]], Awaitable[str]]
"""Scene so far -> the director's reply, which names the next speaker or ends the scene."""


async def simulate(
    speakers: Sequence[str], major: Sequence[str], speak: Speak, predict: Predict
) -> list[Line]:
    """Simulate one scene.

    The first of `speakers` opens it. When the director's choice is invalid, the next speaker is
    drawn at random from `major` and the environment.
    """
    chooser = random.Random(SEED)
    scene: list[Line] = []
    speaker = speakers[0]
    for index in range(ROUNDS):
        scene.append(Line(speaker=speaker, text=await speak(speaker, scene)))
        name = named(await predict(scene))
        if name == END and index >= FIRST_END:
            break
        speaker = next_speaker(name, speaker, speakers, major, chooser)
    return scene


def named(reply: str) -> str:
    """Extract the next speaker, or `END`, from the director's reply.

    Use the name after the last `Next speaker`, or else the text before the first colon.
    """
    if END.strip("<>") in reply.strip().rpartition("\n")[2]:
        return END
    names = _NEXT.findall(reply)
    return (names[-1] if names else reply.partition(":")[0]).strip().strip(".,!\"'*")


def next_speaker(
    name: str, last: str, speakers: Sequence[str], major: Sequence[str], chooser: random.Random
) -> str:
    """Return the predicted speaker, or a random one if the name is unknown or just spoke."""
    # The director may add a remark to the name, and one name may begin with another.
    known = (*speakers, ENVIRONMENT)
    matches = [
        one for one in known if re.match(rf"{re.escape(one)}(?! ?\w|')", name, re.IGNORECASE)
    ]
    if matches and (speaker := max(matches, key=len)) != last:
        return speaker
    others = [other for other in dict.fromkeys((*major, ENVIRONMENT)) if other != last]
    return chooser.choice(others)


def severities(reply: str) -> list[int] | None:
    """Parse the severities of the flaws in a judge's reply. Return None if it has no valid list.

    A flaw without a severity counts as 1. Non-integer severities are skipped, but if all of them
    are, the reply is invalid. Unlike the official code, this accepts integers written as "3" or
    3.0.
    """
    lists = [flaws for value in outer_values(reply) if (flaws := _flaws(value)) is not None]
    if not lists:
        return None
    flaws = max(reversed(lists), key=bool)  # A `[]` in the judge's remarks is not its verdict.
    levels = (re.fullmatch(r"(\d+)(?:\.0*)?", str(flaw.get("severity", 1))) for flaw in flaws)
    parsed = [int(level[1]) for level in levels if level]
    return None if flaws and not parsed else parsed


def _flaws(values: Any) -> list[Mapping[str, Any]] | None:
    """Find the flaws in a judge's JSON, at any depth. Return None if there is no such list."""
    if isinstance(values, list):
        listed: list[Mapping[str, Any]] = [flaw for flaw in values if isinstance(flaw, dict)]
        return listed if listed or not values else None
    if isinstance(values.get("flaws"), list):
        return _flaws(values["flaws"])
    inner = [_flaws(part) for part in values.values() if isinstance(part, dict)]
    lists = [flaws for flaws in inner if flaws is not None]
    return [flaw for flaws in lists for flaw in flaws] if lists else None


def dimension_score(levels: Sequence[int], num_actor_messages: int) -> float:
    """Compute clip(100 - 5 * (sum of severities - 0.3 * n), 0, 100) for n actor messages.

    The second term corrects for length, since longer scenes have more flaws.
    """
    return max(0.0, min(100.0, 100.0 - 5.0 * (sum(levels) - 0.3 * num_actor_messages)))


def scene_scores(scene: Sequence[Line], replies: Mapping[str, str]) -> dict[str, float]:
    """Score each dimension for which the judge's reply can be parsed."""
    spoken = sum(line.speaker != ENVIRONMENT for line in scene)
    return {
        dimension: dimension_score(levels, spoken)
        for dimension, reply in replies.items()
        if (levels := severities(reply)) is not None
    }
