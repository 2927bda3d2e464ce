"""Compares a specialist with its base model, for the checks and the report."""

from collections.abc import Iterator
from pathlib import Path

from megadistill.common.locate import locate
from megadistill.config.pipelines import PipelineConfig, RecoverConfig
from megadistill.data.tokens.tokenizer_files import end_token
from megadistill.data.tokens.vocabularies import Vocabulary, can_stop_at, describe_added_tokens
from megadistill.models.resolve import resolve_model
from megadistill.models.weights.lineage import base_warnings, chat_notes
from megadistill.models.weights.standard_form import describe_borrowing
from megadistill.recipes.pipeline.inputs.base_model import other_base_note


def tokenizer_problems(base: Path, specialist: Path) -> Iterator[str]:
    """Check that the base model shares the specialist's tokens, and can end a turn."""
    theirs = Vocabulary.read(base)
    ours = Vocabulary.read(specialist)
    optional = ours.dispensable(theirs) - theirs.ids.keys()
    differing = {t for t in ours.ids.keys() - optional if theirs.ids.get(t) != ours.ids[t]}
    differing |= {ours.tokens[token_id] for token_id in ours.conflicts(theirs)}
    base_end = end_token(base)
    end = end_token(specialist)
    if theirs.ids and differing:
        yield (
            f"--base: {base} does not share the specialist's tokenizer. {len(differing)} tokens, "
            f"such as {min(differing)!r}, are missing or have other IDs."
        )
    elif base_end and end and base_end != end and not can_stop_at(base, end, ours.ids.get(end)):
        yield (
            f"--base: {base} does not stop at {end!r}, which ends the specialist's turns, and its "
            "own chat template uses it for something else. Check the specialist's eos_token."
        )


def tokenizer_notes(config: PipelineConfig) -> Iterator[str]:
    """Yield any doubts about the base model, and how the specialist's tokenizer differs."""
    base = resolve_model(config.base, download=False)
    if not isinstance(config, RecoverConfig):
        yield from (f"Warning: {text}" for text in base_warnings(base, {}))
        return
    specialist = resolve_model(config.specialist, download=False)
    yield from (f"Warning: {text}" for text in base_warnings(base, {"the specialist": specialist}))
    if note := other_base_note(config.specialist, config.base):
        yield f"Warning: {note}"
    own = locate("model", config.specialist, download=False)
    if note := describe_borrowing("The specialist", own):
        yield note
    if note := describe_added_tokens(Vocabulary.read(specialist), Vocabulary.read(base)):
        yield note
    yield from chat_notes("the specialist", specialist, base)
