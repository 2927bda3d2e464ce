"""Chooses and shortens the answers that show most clearly how an ability has changed."""

from collections import Counter
from dataclasses import dataclass

from megadistill.evaluate.protocol import Item
from megadistill.inference.transcript import turn_text
from megadistill.recipes.diagnose.results import ProbeScores, ScoredAnswer

MAX_TURN_CHARS = 500


@dataclass(frozen=True, slots=True)
class Example:
    """Both models' answers to an item."""

    before: ScoredAnswer
    after: ScoredAnswer


def shortened(text: str, max_chars: int) -> str:
    """Leave out the middle of a long text."""
    half = max_chars // 2
    if len(text) <= max_chars + half:
        return text
    return f"{text[:half]}\n[... {len(text) - 2 * half:,} characters ...]\n{text[-half:]}"


def prompt_text(item: Item) -> str:
    """Describe an item's conversation, with only the names of its tools."""
    names = [tool.get("function", tool).get("name", "") for tool in item.tools]
    lines = [f"Tools: {', '.join(names)}"] if names else []
    for turn in item.messages:
        text = shortened(turn_text(turn), MAX_TURN_CHARS)
        lines.append(f"{turn['role'].capitalize()}: {text}")
    return "\n".join(lines)


def clearest(base: ProbeScores, model: ProbeScores, count: int) -> list[Example]:
    """Return up to `count` items on which the model is worse, or else one of its best answers.

    Large drops, complete base answers and short texts come first, and the templates take turns.
    """
    remark = f"not asked, because {model.obstacle}"
    answers = model.answers or [
        ScoredAnswer(item=one.item, prompt=one.prompt, remark=remark) for one in base.answers
    ]
    examples = [Example(*pair) for pair in zip(base.answers, answers, strict=True)]
    examples.sort(key=lambda e: (e.before.is_truncated, len(e.before.prompt + e.before.text)))
    worse = [example for example in examples if example.after.value < example.before.value]
    if not worse:
        return [max(examples, key=lambda example: example.after.value)]
    worse.sort(key=lambda example: example.after.value - example.before.value)
    seen: Counter[str] = Counter()
    rounds = {}
    for example in worse:
        rounds[example] = seen[example.before.group]
        seen[example.before.group] += 1
    return sorted(worse, key=rounds.__getitem__)[:count]
