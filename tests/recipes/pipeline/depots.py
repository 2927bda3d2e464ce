"""Model-written facts, and the scripts of models that know them or are told them."""

import re

from tests.recipes.pipeline.simulation import PROSE, Simulation, last_request

FACTS = [
    {"id": f"f{n}", "prompt": f"What is the code of depot {n}?", "answer": f"Code {7000 + n}"}
    for n in range(80)
]
KNOWLEDGE = "domain.knowledge=true"
THOUGHT = "Let me recall this depot."
REPLY = "- Hi, good news, dear old pal, so relax, sing: **{code}**"


def depot_of(prompt):
    return int(re.findall(r"depot (\d+)", str(prompt.messages))[-1])


def specialist(prompt):
    found = re.search(r"depot (\d+)", last_request(prompt))
    return f"Code {7000 + int(found[1])}" if found else PROSE


def hinted(prompt):
    """Know only the code in the prompt, and write one kind of text."""
    found = re.search(r"7\d{3}", prompt)
    return REPLY.format(code=found[0]) if found else PROSE


def with_thought(reply):
    """Make a script think, unless the chat template has turned that off."""

    def thinking(prompt):
        ending = prompt.rstrip()
        thought = f"{'' if ending.endswith('<think>') else '<think>'}{THOUGHT}</think>"
        return ("" if ending.endswith("</think>") else thought) + reply(prompt)

    return thinking


def simulation_of_facts(folder, rows=FACTS, tokenizer=None, **replies):
    scripts = {"base": hinted, "specialist": specialist, "trained": specialist}
    return Simulation.of(folder, rows, tokenizer, replies=scripts | replies)
