"""CoSER: the system role-plays scenes from novels, and a judge model scores them.

The judge model also plays the environment and picks the next speaker. Turn-taking and scoring
follow the paper (see `coser_gca`). The prompts are our own (model-written and unreviewed), so
scores are comparable under the same judge, but not with published scores.
"""

import functools
import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import islice
from typing import Any

from megadistill.common.locate import PACKAGE, locate
from megadistill.config.core_yaml import read_yaml
from megadistill.config.rows import Message
from megadistill.evaluate.benchmarks import coser_gca
from megadistill.evaluate.benchmarks.coser_gca import DIMENSIONS, ENVIRONMENT, Line
from megadistill.evaluate.protocol import (
    Benchmark,
    Chat,
    Fields,
    Item,
    Judged,
    PublishedFile,
    Score,
)
from megadistill.evaluate.shortening import shorten, truncation_fractions
from megadistill.inference.chat import ContextError
from megadistill.inference.requests import ChatRequest, SamplingParams
from megadistill.inference.templates import Template, load_template

TRIES = 5
"""Maximum number of attempts to get a non-empty line. Retries sample at temperature 1."""


def to_item(row: Fields) -> Item:
    """Convert a conversation from CoSER's test_set.json."""
    plot = row["plot"]
    speakers = list(row["speaking_characters_w_env"])
    if not speakers or not row["dialogues"]:
        raise ValueError("the scene has no speakers or no dialogue")
    scene = {
        "book": row["book"],
        "plot": plot["summary"],
        "scenario": row["scenario"],
        "speakers": speakers if ENVIRONMENT in speakers else [*speakers, ENVIRONMENT],
        "major": [name for name in row["major_characters"] if name != ENVIRONMENT],
        "profiles": profiles(row),
        "motivations": {
            character["name"]: character.get("motivation", "")
            for character in row["key_characters"]
        },
        "original": [[line["character"], line["message"]] for line in row["dialogues"]],
    }
    name = f"{row['book']}-{plot['i_p']}-{row['i_c']}"
    return Item(id=name, messages=opening("next", scene), text=row["scenario"], reference=scene)


def profiles(row: Fields) -> dict[str, str]:
    """Build each speaker's description from their role in the plot and their profile."""
    in_plot = {
        character["name"]: character.get("description", "")
        for character in row["plot"]["key_characters"]
    }
    descriptions = {}
    for name in row["speaking_characters_w_env"]:
        parts = (in_plot.get(name, ""), row["character_profiles"].get(name, ""))
        text = "\n\n".join(part.strip() for part in parts if part and part.strip())
        if text and name != ENVIRONMENT:
            descriptions[name] = text
    return descriptions


def opening(role: str, scene: Mapping[str, Any], name: str = "") -> tuple[Message, ...]:
    """Build the messages that a participant sees before the scene. `role` selects the template."""
    others = [f"{who}: {text}" for who, text in scene["profiles"].items() if who != name]
    values = {
        "name": name,
        "book": scene["book"],
        "scenario": scene["scenario"],
        "profile": scene["profiles"].get(name, "-"),
        "others": "\n\n".join(others) or "-",
        "motivation": scene["motivations"].get(name) or "-",
        "names": ", ".join(scene["speakers"]),
        "major": ", ".join(scene["major"]),
    }
    return tuple(_template(role).fill(values))


def seen_by(name: str, start: Sequence[Message], scene: Sequence[Line]) -> tuple[Message, ...]:
    """Render the scene as a chat from the viewpoint of `name`, hiding the others' thoughts."""
    chat = [dict(message) for message in start]
    for line in scene:
        is_own = line.speaker == name
        role = "assistant" if is_own else "user"
        text = line.text if is_own else line.with_name
        if chat[-1]["role"] == role:
            chat[-1]["content"] += f"\n\n{text}"
        else:
            chat.append({"role": role, "content": text})
    return tuple(chat)


async def scene_of(item: Item, actor: Chat, director: Chat) -> str:
    """Play one scene and return it as a JSON list of [speaker, text] pairs."""
    scene = item.reference
    director_start = opening("next", scene)

    async def speak(name: str, lines: Sequence[Line]) -> str:
        if name == ENVIRONMENT:
            return await _next_line(director, name, opening("environment", scene), lines)
        return await _next_line(actor, name, opening("actor", scene, name), lines)

    async def predict(lines: Sequence[Line]) -> str:
        return await _next_line(director, "", director_start, lines)

    lines = await coser_gca.simulate(scene["speakers"], scene["major"], speak, predict)
    return json.dumps([[line.speaker, line.text] for line in lines], ensure_ascii=False)


async def _next_line(
    model: Chat, name: str, start: Sequence[Message], lines: Sequence[Line]
) -> str:
    """Ask for the next turn, showing as much of the scene as fits the model's context."""
    partial_reply = ""
    for context in _shorter_scenes(lines):
        try:
            return await _line(model, seen_by(name, start, context))
        except ContextError as error:
            partial_reply = error.partial_reply
    if not partial_reply:
        raise ContextError
    return partial_reply


def _shorter_scenes(lines: Sequence[Line]) -> Iterator[Sequence[Line]]:
    """Yield the scene, then drop its oldest turns one by one, then shorten the latest turn."""
    yield lines
    for first in range(1, len(lines)):
        yield lines[first:]
    if lines:
        for share in islice(truncation_fractions(len(lines[-1].heard)), 1, None):
            yield _shortened(lines[-1:], share)


def _shortened(lines: Sequence[Line], share: float) -> list[Line]:
    """Shorten every turn, removing thoughts first because truncation could expose them."""
    return [replace(line, text=shorten(line.heard, share)) for line in lines]


async def _line(model: Chat, chat: tuple[Message, ...]) -> str:
    """Ask a model for its next line, retrying empty replies up to `TRIES` times in total."""
    greedy = SamplingParams(temperature=0.0, max_tokens=512)
    sampled = SamplingParams(temperature=1.0, max_tokens=512)
    return await model(
        ChatRequest(messages=chat, sampling=sampled if attempt else greedy, seed=attempt)
        for attempt in range(TRIES)
    )


def requests(item: Item, answer: str) -> Sequence[ChatRequest]:
    """Build one judge request per dimension."""
    return [_question(item, dimension, lines_of(answer)) for dimension in DIMENSIONS]


def shortened_requests(item: Item, answer: str, share: float) -> Sequence[ChatRequest]:
    """Build the judge requests with shortened turns.

    No turn is dropped, because the score depends on the number of turns.
    """
    lines = _shortened(lines_of(answer), share)
    return [_question(item, dimension, lines) for dimension in DIMENSIONS]


def score_replies(item: Item, answer: str, replies: Sequence[str]) -> Score:
    """Average the four dimensions. If a verdict is unreadable, the scene's weight is 0."""
    lines = lines_of(answer)
    scores = coser_gca.scene_scores(lines, dict(zip(DIMENSIONS, replies, strict=True)))
    if len(scores) < len(DIMENSIONS):
        return Score(value=0.0, weight=0.0)
    details = {**scores, "turns": float(len(lines))}
    return Score(value=sum(scores.values()) / len(scores) / 100, details=details)


def lines_of(answer: str) -> list[Line]:
    """Parse a scene that `scene_of` wrote."""
    return [Line(speaker=speaker, text=text) for speaker, text in json.loads(answer)]


def _question(item: Item, dimension: str, lines: Sequence[Line]) -> ChatRequest:
    scene = item.reference
    original = [Line(speaker=speaker, text=text) for speaker, text in scene["original"]]
    values = {
        "dimension": dimension,
        **_dimensions()[dimension],
        "book": scene["book"],
        "plot": scene["plot"],
        "scenario": scene["scenario"],
        "major": ", ".join(scene["major"]),
        "profiles": "\n\n".join(f"{who}: {text}" for who, text in scene["profiles"].items()),
        "original": "\n\n".join(line.with_name for line in original),
        "simulated": "\n\n".join(line.with_name for line in lines),
    }
    messages = _template("judge").fill(values)
    return ChatRequest(messages=messages, sampling=SamplingParams(max_tokens=4096))


@functools.cache
def _dimensions() -> dict[str, dict[str, str]]:
    """Load each dimension's `question` for the judge and its types of `flaws`."""
    file = locate("data", f"{PACKAGE}megadistill/inference/templates/coser-dimensions-v1.yaml")
    dimensions: dict[str, dict[str, str]] = read_yaml(file.read_text(encoding="utf-8"))
    return dimensions


def _template(role: str) -> Template:
    return load_template(f"packaged:coser-{role}-v1", ())


COSER = Benchmark(
    title="CoSER GCA",
    block="domain",
    sampling=SamplingParams(max_tokens=512),
    rows=to_item,
    multi_turn=scene_of,
    judged=Judged(
        requests=requests,
        parse=coser_gca.severities,
        score_replies=score_replies,
        shortened_requests=shortened_requests,
    ),
    strip_thinking=False,
    # The GitHub repository's copy calls each motivation `thought`, which the official code ignores.
    published=(
        PublishedFile(
            "Neph0s/CoSER@7cc80430f92532cda85df45015a4aca8ecc068d0", "test/test_set.json"
        ),
    ),
    hint="`path: hub` downloads test/test_set.json from Neph0s/CoSER",
    size=200,
)
