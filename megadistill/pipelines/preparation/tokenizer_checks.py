"""Compares the tokenizers of a specialist and its base model, for the checks and the report."""

from collections.abc import Iterator
from pathlib import Path

from megadistill.config.pipelines import PipelineConfig, RecoverConfig
from megadistill.convert.standard_form import describe_borrowing
from megadistill.data.tokens.tokenizer_files import end_token
from megadistill.data.tokens.vocabularies import Vocabulary, can_stop_at, describe_added_tokens
from megadistill.resolve import locate, resolve

INSTRUCT_ADVICE = "The base must be the instruction-tuned model, not the pretrained one."


def tokenizer_problems(base: Path, specialist: Path) -> Iterator[str]:
    """Check that the base model shares the specialist's tokens, and can end a turn."""
    theirs, ours = Vocabulary.read(base), Vocabulary.read(specialist)
    optional = ours.dispensable(theirs) - theirs.ids.keys()
    differing = {t for t in ours.ids.keys() - optional if theirs.ids.get(t) != ours.ids[t]}
    differing |= {ours.tokens[token_id] for token_id in ours.conflicts(theirs)}
    base_end, end = end_token(base), end_token(specialist)
    if theirs.ids and differing:
        yield (
            f"--base: {base} does not share the specialist's tokenizer. {len(differing)} tokens, "
            f"such as {min(differing)!r}, are missing or have other IDs."
        )
    elif base_end and end and base_end != end and not can_stop_at(base, end, ours.ids.get(end)):
        yield (
            f"--base: {base} does not stop at {end!r}, which ends the specialist's turns and those "
            f"of its own chat template. {INSTRUCT_ADVICE} If it is, add that token's ID to "
            "eos_token_id in its generation_config.json."
        )


def tokenizer_notes(config: PipelineConfig) -> Iterator[str]:
    """Say where the specialist's tokenizer comes from, and what becomes of its added tokens."""
    if not isinstance(config, RecoverConfig):
        return
    own = locate("model", config.specialist, download=False)
    if note := describe_borrowing("The specialist", own):
        yield note
    models = (resolve("model", name, download=False) for name in (config.specialist, config.base))
    if note := describe_added_tokens(*map(Vocabulary.read, models)):
        yield note
