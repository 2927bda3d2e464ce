"""Recognizes Hydra's overrides and OmegaConf's interpolations, and names the form that works."""

import re

_PREFIXED_KEY = re.compile(r"(?P<prefix>~|\+\+?)(?P<key>\w[\w.\[\]-]*)(?P<value>=.*)?", re.DOTALL)
_ENVIRONMENT = re.compile(r"(?<!\\)\$\{(?:oc\.)?env:\s*(\w+)\s*(?:,\s*([^{}]*))?\}")
INTERPOLATION = re.compile(r"(?<!\\)\$\{(?:\w*\.[\w.]+[:}]|(?:env|hydra|now):(?![-+]))")
"""Matches the start of a reference to another setting, or of a call to a resolver."""


def override_advice(word: str) -> str | None:
    """Say what to write instead of `~key`, `+key=value` or `++key=value`."""
    if (match := _PREFIXED_KEY.fullmatch(word)) is None:
        return None
    key = match["key"]
    if match["prefix"] != "~":
        return f"Hydra's {match['prefix']} is not needed. Write {key}{match['value'] or '=VALUE'}."
    return (
        f"Hydra's ~KEY is not supported. Write {key}=VALUE to change the setting, {key}=null to "
        "unset an optional one, or 'SECTION={}' to reset a section to its defaults."
    )


def interpolation_advice(text: str) -> str | None:
    """Say what to write instead of `${oc.env:NAME}` or `${other.key}`."""
    if match := _ENVIRONMENT.search(text):
        default = "" if match[2] is None else ":-" + match[2].strip("'\" ")
        return f"Write ${{{match[1]}{default}}} instead of Hydra's {match[0]}."
    if INTERPOLATION.search(text):
        return "Hydra's interpolation is not supported. Write the value, or use a YAML anchor."
    return None
