"""Fixes the date that a chat template reads from `strftime_now`.

transformers 5.27 passes no functions to a template, so the template gets a macro of that name.
"""

import datetime
import json
import string
from functools import lru_cache

DIRECTIVES = tuple(
    f"%{flag}{code}" for flag in ("", "-", "_", "^") for code in string.ascii_letters
)
_MACRO = """\
{% macro strftime_now(format) %}
{% for part in format.split("%%") %}
{% set text = namespace(value=part) %}
{% for directive, value in VALUES if directive in part %}
{% set text.value = text.value.replace(directive, value) %}
{% endfor %}
{{ text.value }}{{ "" if loop.last else "%" -}}
{% endfor %}
{% endmacro %}
"""


@lru_cache(maxsize=16)
def on_date(template: str, date: datetime.date) -> str:
    """Return a template that renders like `template` at the start of the day `date`."""
    if "strftime_now" not in template:
        return template
    values = [(directive, date.strftime(directive)) for directive in DIRECTIVES]
    return _MACRO.replace("VALUES", json.dumps(values)) + template
