"""The rules that compare an answer with a reference answer, without a judge."""

import re
from collections.abc import Iterator
from typing import Annotated, Any, Literal, get_args

from pydantic import AfterValidator, Field
from pydantic_core import PydanticCustomError

from megadistill.config.fields import Config, added_setting

MatchKind = Literal[
    "exact_match",
    "token_f1",
    "numeric",
    "regex",
    "json_fields",
    "label_set",
    "multiple_choice",
    "math_result",
]
MATCH_KINDS: tuple[MatchKind, ...] = get_args(MatchKind)
_KINDS_OF_OPTION: dict[str, tuple[MatchKind, ...]] = {
    "case_sensitive": ("exact_match", "regex", "json_fields", "label_set"),
    "pattern": ("regex",),
    "tolerance": ("numeric",),
    "relative_tolerance": ("numeric",),
    "fields": ("json_fields",),
}


def _valid_pattern(pattern: str) -> str:
    if "\b" in pattern:
        raise PydanticCustomError(
            "pattern",
            "but it contains a backspace, which is how YAML reads \\b in double quotes. Use single "
            "quotes.",
        )
    try:
        re.compile(pattern)
    except (re.error, OverflowError) as error:
        why = "which is not a valid regular expression: {error}"
        raise PydanticCustomError("pattern", why, {"error": str(error)}) from None
    return pattern


Text = Annotated[str, Field(min_length=1)]


class MatchOptions(Config):
    """The options of all rules. Each applies to only some of them."""

    case_sensitive: bool = added_setting(False)
    """For exact_match, regex, json_fields and label_set: whether `CO` differs from `Co`."""
    pattern: Annotated[Text, AfterValidator(_valid_pattern)] | None = added_setting(None)
    """For regex: a Python regular expression. Its last match is compared, or that match's groups
    if it has any. A reference that it does not match is compared as a whole."""
    tolerance: Annotated[float, Field(ge=0)] | None = added_setting(None)
    """For numeric: the largest absolute difference that counts as correct."""
    relative_tolerance: Annotated[float, Field(ge=0, lt=1)] | None = added_setting(None)
    """For numeric: the largest difference that counts as correct, as a fraction of the reference.
    If both tolerances are set, meeting either is enough."""
    fields: Annotated[list[Text], Field(min_length=1)] | None = added_setting(None)
    """For json_fields: the fields to compare, such as `name` or `address.city`. The default is
    every field of the reference and of the answer."""

    @property
    def match_options(self) -> dict[str, Any]:
        """The options that differ from their defaults."""
        return self.model_dump(include=set(_KINDS_OF_OPTION))

    def option_problems(self, kind: str) -> Iterator[str]:
        """Report the options that `kind` lacks or does not take, each as `key: problem`."""
        for option in self.match_options:
            if kind not in (kinds := _KINDS_OF_OPTION[option]):
                yield f"{option}: applies to {', '.join(kinds)}, but not to {kind}. Remove it."
        if kind == "regex" and self.pattern is None:
            yield r"pattern: missing; regex needs one, such as 'Answer: (\w+)'"


class MatchConfig(MatchOptions):
    """A rule that scores an answer against its reference, from 0 to 1."""

    kind: MatchKind
    """The name of the rule."""

    def contradictions(self) -> Iterator[str]:
        return self.option_problems(self.kind)
