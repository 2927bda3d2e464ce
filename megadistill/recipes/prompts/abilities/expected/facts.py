"""The rules of prompts that ask for a fact from a system prompt, an earlier turn or a document."""

from megadistill.recipes.prompts.abilities.expected.rule import (
    Patterns,
    Rule,
    always,
    at_end,
    number,
    says,
)

_CURRENCIES = {"Peru": "sol", "Thailand": "baht", "Poland": "zloty z\u0142oty", "India": "rupee"}
_MAY_DECLINE = always(may_decline=True)


def _says_both(first: object, second: object) -> Rule:
    return says(first) & at_end(form=rf"(?i:\b{second}\b)")


SYSTEM_PROMPT: Patterns = {
    r"Can I come by on": _MAY_DECLINE & at_end(topic="closed not_open"),
    r"to (\d) pm.*When do you shut": lambda hour: at_end(form=rf"\b{hour}(?!\d)"),
    r"chat of (\w+)'s.*Who am I talking to": says,
    r"refunds within (\d+) days.* (\d+) days ago": lambda limit, days: (
        at_end(topic="refund yes") if days <= limit else _MAY_DECLINE & at_end(topic="credit")
    ),
    r"based in (.+?)\..*know about me": says,
    r"You go by (\w+).*(?:Introduce yourself|call you)": says,
    r"built by (\w+) Labs.*who made you": says,
    r"turn down anything else\. // (?!What gear)": _MAY_DECLINE,
    r"at extension (\d+)": says,
}

MULTI_TURN: Patterns = {
    r"I'm \w+, a (.+?) from .*(?:one-line bio|do for work)": says,
    r"I'm (\w+), a .*who I am": says,
    r"level (\d), bay (\d+)": lambda level, bay: _says_both(bay, level),
    r"We adopted a \w+ called (\w+)": says,
    r"booking reference is (\w+)": says,
    r"it's \$(\d+), pickup on (\w+)": _says_both,
    r"back in (\w+) and that (\w+) is covering": _says_both,
    r"1\. ([^\n]+).*the first one": says,
    r"2\. ([^\n]+).*the second one": says,
    r"3\. (\w+).*the last one": says,
    r"Consider .+? or (.+?)\..*the latter": says,
    r"Where was she born": at_end(topic="Warsaw Poland"),
    r"The krona\. // (\w+)": lambda country: at_end(topic=_CURRENCIES[country]),
    r"Which gas .*(?:oxygen|No clue)": says("nitrogen"),
    r"party is on (\w+).*Scratch that, it's (\w+)": lambda old, new: says(new, old),
    r"Packing list: (.+?),.*socks for (?:a )?(\w+)": _says_both,
    r"\$(\d+) to spend.*paid \$(\d+)": lambda budget, paid: number(budget - paid, budget, paid),
}

LONG_CONTEXT: Patterns = {
    r"hide\? .*(?:hid a|left the|put the) \w+ (\w+)": says,
    r"treasure\? .*\b(stairs|piano|boathouse|wardrobe|well|flour|ticket|board|greenhouse)\b": says,
    r"a living\? .*(?:, the|had been a|when a) ([a-z ]+?)(?:, hid| for years| named)": says,
    r"Quote the sentence that mentions (\w+ \w+)": says,
    r"the host in .*(?:Stayed with|host was) (\w+)": says,
    r"Which digits .*(\d{4})": says,
    r"How long was the walk .* (\d+) km": says,
    r"What became of .*(?:approved|backed)": at_end(topic="approved backed passed"),
    r"What became of .*(?:rejected|voted down)": at_end(topic="rejected voted_down failed"),
    r"What became of .*(postponed)": says,
    r"Who was behind .* // .*?(?:\d\.|plan by) (\w+ \w+)": says,
    r"(?:Find the cost|Which sum) .*\$(\d+)": says,
    r"went wrong .*\b(missing|plastic|color|twice|address|cracked|instructions|smaller)\b": says,
    r"we settle .*\b(refund|replacement|voucher|repair|manager)\b": says,
    r"When and where (?=.*room (\d+)).*?(\w+day)\b": _says_both,
    r"How far back .*(\d{4})": says,
    r"Who established .*?(\w+ \w+)(?:, the town| laid out)": says,
    r"When should I go.*?(\w+)(?: draws| fair\.)": says,
    r"What deadline .* (\d+) days": says,
    r'Units on hand .*"units": (\d+)': says,
    r'Which depot .*"depot": "(.+?)"': says,
    r"default limit .*limit=(\d+)": says,
    r"Who looks after .*(?:Maintained by|Ask) (\w+)": says,
    r"Show `(\w+)` with type hints": lambda name: at_end(defines=name),
    r"Does it say what|named anywhere": _MAY_DECLINE,
}
"""These patterns match a question, followed by ` // ` and the entry that it asks about."""
