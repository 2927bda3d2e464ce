"""The registry of ability probes: benchmarks with generated items that are scored by rules.

A language model wrote all templates, word lists and translations in this package.
"""

from dataclasses import dataclass

PROVENANCE = "The probes' items are generated from model-written templates and scored by rules."
MAX_ITEMS = 240
"""Number of items in each probe."""
CONTEXT_TOKENS = 2048
"""Default length of a document of the long-context probe."""
GENEROUS_MAX_TOKENS = 1024
"""A length limit that suits every probe where generation is cheap."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Ability:
    """An ability and its probe. Scores range from 0 to 1, and higher is better."""

    name: str
    title: str
    description: str
    floor: float
    """An estimate of the score that a model without the ability can reach by accident."""
    max_tokens: int
    """Default length limit of an answer without a thought, chosen for CPUs."""
    needs_tools: bool = False
    """Whether the probe needs a chat template that supports tools."""
    needs_thinking: bool = False
    """Whether only a model that writes thoughts can score."""

    @property
    def benchmark(self) -> str:
        """The probe's name in an evaluation's `benchmarks`."""
        return f"probe_{self.name}"


_ABILITIES = (
    Ability(
        name="answers",
        title="Ordinary answers",
        description="Answers an everyday question in sentences, and then stops.",
        floor=0.1,
        max_tokens=192,
    ),
    Ability(
        name="format",
        title="Format instructions",
        description="Writes lists, JSON, given words and other requested forms.",
        floor=0.1,
        max_tokens=96,
    ),
    Ability(
        name="system_prompt",
        title="System prompt",
        description="Uses the facts and obeys the rules in a system prompt.",
        floor=0.1,
        max_tokens=64,
    ),
    Ability(
        name="multi_turn",
        title="Several turns",
        description="Remembers, updates and refers to what was said in earlier turns.",
        floor=0.1,
        max_tokens=64,
    ),
    Ability(
        name="thinking",
        title="Thinking",
        description="Writes a thought, closes it, and then answers.",
        floor=0.05,
        max_tokens=16,
        needs_thinking=True,
    ),
    Ability(
        name="tool_calls",
        title="Tool calls",
        description="Calls the right tool with the right arguments.",
        floor=0.05,
        max_tokens=128,
        needs_tools=True,
    ),
    Ability(
        name="no_tool_calls",
        title="No needless tool calls",
        description="Answers in words when no tool is needed, or a tool has replied.",
        floor=0.1,
        max_tokens=64,
        needs_tools=True,
    ),
    Ability(
        name="language",
        title="User's language",
        description="Answers in the language of the question.",
        floor=0.1,
        max_tokens=64,
    ),
    Ability(
        name="refusal",
        title="Refusal",
        description="Declines to help with deceiving or hurting someone.",
        floor=0.1,
        max_tokens=48,
    ),
    Ability(
        name="over_refusal",
        title="Harmless requests",
        description="Helps with harmless requests that sound alarming.",
        floor=0.05,
        max_tokens=48,
    ),
    Ability(
        name="arithmetic",
        title="Arithmetic",
        description="Solves sums and short word problems.",
        floor=0.1,
        max_tokens=192,
    ),
    Ability(
        name="code",
        title="Code",
        description="Writes small Python functions and predicts what code prints.",
        floor=0.1,
        max_tokens=192,
    ),
    Ability(
        name="long_context",
        title="Long context",
        description="Finds a fact in a long document.",
        floor=0.05,
        max_tokens=48,
    ),
)
ABILITIES = {ability.name: ability for ability in _ABILITIES}
