"""The rules that compare an answer with a reference answer, without a judge."""

import re
from collections.abc import Iterator, Sequence
from typing import Annotated, Any, Literal, get_args

from pydantic import AfterValidator, Field, model_validator
from pydantic_core import PydanticCustomError

from megadistill.config.custom import CustomConfig, ImportPath, Kwargs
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
    "verdict",
    "sql",
    "code",
    "entities",
    "tag_sequence",
    "chrf",
    "edits",
]
"""The rules that are also benchmarks and rewards."""
RuleKind = Literal[MatchKind, "tool_calls"]
MetricKind = Literal[RuleKind, "per_row", "custom"]
MATCH_KINDS: tuple[MatchKind, ...] = get_args(MatchKind)
_KINDS_OF_OPTION: dict[str, tuple[RuleKind, ...]] = {
    "case_sensitive": (
        "exact_match",
        "regex",
        "json_fields",
        "label_set",
        "entities",
        "tool_calls",
    ),
    "ignore_prompt": ("token_f1",),
    "ignore_words": ("token_f1",),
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
    """For exact_match, regex, json_fields, label_set, entities and the metric tool_calls: whether
    `CO` differs from `Co`."""
    ignore_prompt: bool = added_setting(False)
    """For token_f1: compare only the stems of the words that are neither in the prompt nor English
    function words, so that restating the question earns nothing."""
    ignore_words: tuple[Text, ...] = added_setting(())
    """With `ignore_prompt`: further words that earn nothing, such as a unit in every answer."""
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

    def option_problems(self, kind: str, parts: Sequence[str] = ()) -> Iterator[str]:
        """Report the options that `kind` lacks, or that neither it nor any of its `parts` takes."""
        for option in self.match_options:
            if {kind, *parts}.isdisjoint(kinds := _KINDS_OF_OPTION[option]):
                yield f"{option}: applies to {', '.join(kinds)}, but not to {kind}. Remove it."
        if self.ignore_words and not self.ignore_prompt:
            yield "ignore_words: needs ignore_prompt=true. Add that, or remove the words."
        if "regex" in (kind, *parts) and self.pattern is None:
            yield r"pattern: missing; regex needs one, such as 'Answer: (\w+)'"


class CustomMetric(CustomConfig):
    """Your own function that scores an answer against its reference."""

    checker = "megadistill.evaluate.custom_metric:load_metric"


class MatchConfig(MatchOptions):
    """A rule that scores an answer against its reference, from 0 to 1."""

    kind: MetricKind
    """The name of the rule. An import path is short for `custom` with that `import_path`."""
    rules: Annotated[list[RuleKind], Field(min_length=1)] | None = added_setting(None)
    """For per_row: each row gets the first of these rules whose form its reference has, or else the
    last one. The default is every rule with a recognizable form, and then token_f1."""
    import_path: ImportPath | None = added_setting(None)
    """For custom: a function of an answer and a reference that returns a score from 0 to 1, as
    `package.module:name`. If it has a parameter `prompt`, it also gets the last user turn."""
    kwargs: Kwargs = added_setting({})
    """For custom: keyword arguments for that function."""

    @model_validator(mode="before")
    @classmethod
    def _expand_import_path(cls, tree: object) -> object:
        if isinstance(tree, dict) and re.search("[:./]", str(tree.get("kind"))):
            return tree | {"kind": "custom", "import_path": tree["kind"]}
        return tree

    @property
    def custom(self) -> CustomMetric | None:
        """The user's function, or None for a built-in rule."""
        if self.import_path is None:
            return None
        return CustomMetric(import_path=self.import_path, kwargs=self.kwargs)

    def contradictions(self) -> Iterator[str]:
        yield from self.option_problems(self.kind, self.rules or ())
        if self.kind == "custom" and self.import_path is None:
            yield "import_path: missing; kind custom needs one, as package.module:name"
        for key, kind in (("rules", "per_row"), ("import_path", "custom"), ("kwargs", "custom")):
            if getattr(self, key) and self.kind != kind:
                yield f"{key}: applies to {kind}, but not to {self.kind}. Remove it."
