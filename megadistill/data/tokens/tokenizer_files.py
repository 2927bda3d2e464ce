"""Inspects and validates a model's tokenizer files without importing transformers."""

import math
import re
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import jinja2

from megadistill.common.utils.model_files import check_content, read_settings, read_text
from megadistill.common.utils.text_config import text_config
from megadistill.common.utils.tokenizer_location import OLDER, TOKENIZER
from megadistill.data.tokens.channels import Channels, channels_in
from megadistill.data.tokens.sample_chats import ANSWER, CONVERSATION, QUESTION, rendered_chats

DEFAULT = "default"
"""Name of the chat template that transformers uses when a model has several."""
GENERATION_FILE = "generation_config.json"
GENERIC_CLASSES = ("PreTrainedTokenizerFast", "TokenizersBackend")
"""The tokenizer classes without default special tokens."""
TOKEN_SETTINGS = ("tokenizer_config.json", "special_tokens_map.json")
VOCABULARY_FILES = (
    *(TOKENIZER, "tokenizer.*.json", "tekken.json", "added_tokens.json", *TOKEN_SETTINGS),
    *("*.model", "tokenizer.model.v*", "*.tiktoken", "vocab.json", "vocab.txt", "merges.txt"),
)
TEMPLATE_FILES = ("chat_template.json", "*.jinja", "additional_chat_templates/*.jinja")
PROCESSOR_FILES = ("*processor_config.json",)
"""The patterns of the files that `save_pretrained` writes for a tokenizer and a processor."""
IMAGE_LIMIT_FILE = "megadistill_processor_config.json"
"""An export's `max_image_tokens`, and the processor's options that this limit has replaced. The
name matches `PROCESSOR_FILES`, so that the file is copied with them.
"""
_MARKER = re.compile(r"<\|.+\|>|<end_of_turn>")
"""The turn markers that count even if a tokenizer does not flag them as special."""


class MissingTemplateError(ValueError):
    """A model that is to be prompted, but has no default chat template."""

    def __init__(self, problem: str) -> None:
        super().__init__(
            f"{problem}. Save the format that it was trained on as chat_template.jinja in that "
            "directory."
        )
        self.problem = problem


@dataclass(frozen=True, slots=True, kw_only=True)
class TurnEnd:
    """The token with which a chat template ends every answer."""

    text: str
    token_id: int
    is_listed: bool
    """Whether the model's configs or its tokenizer name it as an EOS token."""


def embedding_rows(directory: Path) -> float:
    """Return the `vocab_size` of a model's config, or infinity if it has none."""
    return text_config(read_settings(directory / "config.json")).get("vocab_size") or math.inf


def check_ids(directory: Path, vocabulary: Mapping[str, int]) -> None:
    """Raise `ValueError` if a token ID is out of range for the model's embedding.

    Control tokens that chats never use are allowed. Gemma 3's text models have one for images.
    """
    size = embedding_rows(directory)
    out_of_range = {token for token, token_id in vocabulary.items() if token_id >= size}
    if out_of_range and (out_of_range := out_of_range - unused_tokens(directory, controls=True)):
        raise ValueError(
            f"{directory}: its tokenizer has {len(out_of_range)} ids beyond the {size} rows of the "
            f"embedding (vocab_size), such as that of {min(out_of_range)!r}. Resize the embedding "
            "or remove these tokens."
        )


def check_same(
    vocabulary: Mapping[str, int], expected: Mapping[str, int], unused: Collection[str] = ()
) -> None:
    """Raise `ValueError` unless a teacher's vocabulary gives every student token the same ID.

    The teacher may lack the `unused` tokens and may have additional ones.
    """
    absent = {token for token in unused if token not in vocabulary}
    if differing := sorted(
        token
        for token, token_id in expected.items()
        if token not in absent and vocabulary.get(token) != token_id
    ):
        examples = ", ".join(
            f"{token!r} ({expected[token]}, {vocabulary.get(token, 'unknown')})"
            for token in differing[:5]
        )
        raise ValueError(
            f"{len(differing)} tokens have a different id than in the student's tokenizer, for "
            f"example (student id, teacher id): {examples}. Use a teacher that shares the "
            "student's tokenizer, or set its `tokenizer: own`."
        )


def check_same_end(eos_token_id: object, expected: object) -> None:
    """Raise `ValueError` unless a teacher's tokenizer has the student's end token."""
    if eos_token_id != expected:
        raise ValueError(
            f"its tokenizer's eos_token_id is {eos_token_id}, but the student's is {expected}, at "
            "which it does not stop. Use an instruction-tuned teacher, add that ID to eos_token_id "
            "in its generation_config.json, or set its `tokenizer: own`."
        )


def stop_ids(directory: Path) -> set[int]:
    """Collect the EOS token IDs of a model's configs and tokenizer. If any, add its end of turn."""
    listed, end = _stops(directory)
    return listed | {end.token_id} if end and (listed or end_token(directory)) else listed


def turn_end(directory: Path) -> TurnEnd | None:
    """Return the chat template's end of turn, or None if no added token follows every answer."""
    return _stops(directory)[1]


def unlisted_turn_end(directory: Path) -> TurnEnd | None:
    """Return the end of turn if it is no EOS token, as in a pretrained model and its fine-tunes."""
    end = turn_end(directory)
    return end if end and not end.is_listed else None


def _stops(directory: Path) -> tuple[set[int], TurnEnd | None]:
    """Read the IDs that a model lists as EOS tokens, and find its end of turn."""
    configs = (read_settings(directory / name) for name in ("config.json", GENERATION_FILE))
    listed = {token_id for config in configs for token_id in eos_ids(text_config(config))}
    added = _added_tokens(directory)
    eos = end_token(directory)
    listed |= {entry["id"] for entry in added if entry["content"] == eos}
    # Phi-3 ends only the last answer with its EOS token, so both answers are needed.
    _, *tails = sample_chats(directory).get(CONVERSATION, "").split(ANSWER)
    tails = [tail.partition(QUESTION)[0] for tail in tails[-2:]] or [""]
    rows = embedding_rows(directory)
    ends = [
        entry
        for entry in added
        if all(entry["content"] in tail for tail in tails)
        and entry["id"] < rows
        and (entry.get("special") or entry["id"] in listed or _MARKER.fullmatch(entry["content"]))
    ]
    if not ends:
        return listed, None
    end = min(ends, key=lambda one: (one["id"] not in listed, tails[-1].index(one["content"])))
    return listed, TurnEnd(text=end["content"], token_id=end["id"], is_listed=end["id"] in listed)


def _added_tokens(directory: Path) -> list[dict[str, Any]]:
    if (directory / TOKENIZER).exists():
        return list(read_settings(directory / TOKENIZER).get("added_tokens", ()))
    entries = _tokenizer_settings(directory).get("added_tokens_decoder") or {}
    return [{**entry, "id": int(token_id)} for token_id, entry in entries.items()]


def with_stop_ids(directory: Path, token_ids: Iterable[int]) -> dict[str, Any] | None:
    """Return a model's generation config with these EOS tokens added, or None if it has them."""
    config = text_config(read_settings(directory / "config.json"))
    # transformers takes these from config.json only if there is no generation config.
    keys = ["bos_token_id", "pad_token_id"]
    defaults = {key: config[key] for key in keys if key in config}
    settings = read_settings(directory / GENERATION_FILE) or defaults
    known = eos_ids(settings) or eos_ids(config)
    if not (new := sorted({*token_ids} - {*known})):
        return None
    settings.pop("_from_model_config", None)  # With it, transformers may prefer config.json.
    return settings | {"eos_token_id": [*known, *new]}


def eos_ids(settings: Mapping[str, Any]) -> list[int]:
    """Return the `eos_token_id` of a config, which may be a number, a list or missing."""
    value = settings.get("eos_token_id")
    return value if isinstance(value, list) else [] if value is None else [value]


def end_token(directory: Path) -> str | None:
    """Return the tokenizer's EOS token, "" if it has none, or None if the files do not say.

    A tokenizer class may have a default, which only transformers knows.
    """
    settings = _tokenizer_settings(directory)
    if "eos_token" not in settings and settings.get("tokenizer_class") not in GENERIC_CLASSES:
        return None
    return _named_token(settings, "eos_token")


def sample_chats(directory: Path) -> Mapping[str, str]:
    """Render a few short chats with a model's default chat template, if it has one."""
    if not (template := chat_templates(directory).get(DEFAULT)):
        return {}
    settings = _tokenizer_settings(directory)
    bos, eos = (_named_token(settings, key) for key in ("bos_token", "eos_token"))
    return rendered_chats(template, bos, eos)


def reply_channels(directory: Path) -> Channels | None:
    """Return the headers of the messages in a model's replies, or None if they have none."""
    return channels_in(sample_chats(directory).get(CONVERSATION, ""))


def _tokenizer_settings(directory: Path) -> dict[str, Any]:
    settings = read_settings(directory / "tokenizer_config.json")
    if "added_tokens_decoder" not in settings:  # Only then does transformers read the older file.
        settings |= read_settings(directory / "special_tokens_map.json")
    return settings


def _named_token(settings: Mapping[str, Any], key: str) -> str:
    token = settings.get(key) or ""
    return str(token["content"] if isinstance(token, dict) else token)


def unused_tokens(directory: Path, *, controls: bool = False) -> set[str]:
    """Return the added tokens that are not the EOS token and do not appear in a chat template.

    With `controls`, return only control tokens, which ordinary text never produces.
    """
    tokens = read_settings(directory / TOKENIZER).get("added_tokens", ())
    added = {token["content"] for token in tokens if not controls or token["special"]}
    eos = read_settings(directory / "tokenizer_config.json").get("eos_token")
    uses = [eos["content"] if isinstance(eos, dict) else str(eos)]
    uses += chat_templates(directory).values()
    return {token for token in added if not any(token in text for text in uses)}


def read_vocabulary(directory: Path) -> dict[str, int]:
    """Read the token-to-ID mapping. It is empty for legacy tokenizers, which are not inspected.

    Raises `ValueError` if there is no tokenizer, its file is incomplete, or it has IDs that the
    model lacks.
    """
    file = directory / TOKENIZER
    if not file.exists():
        if older := [directory / name for name in OLDER if (directory / name).exists()]:
            for file in older:
                check_content(file, "a tokenizer")
            return {}
        raise ValueError(
            f"{directory}: found no {TOKENIZER}. Add the model's tokenizer files to this "
            "directory, or write MODEL::BASE to use those of the model that it was fine-tuned from."
        )
    vocabulary = stored_vocabulary(file)
    if not vocabulary:
        raise ValueError(f"{file}: found no vocabulary. Download the file again.")
    check_ids(directory, vocabulary)
    return vocabulary


def stored_vocabulary(file: Path) -> dict[str, int]:
    """Read the token-to-ID mapping of a `tokenizer.json`, without checking it."""
    contents = read_settings(file)
    pieces = contents.get("model", {}).get("vocab", {})
    if isinstance(pieces, list):  # Unigram models store (piece, score) pairs.
        pieces = {piece: token_id for token_id, (piece, _) in enumerate(pieces)}
    added = {token["content"]: token["id"] for token in contents.get("added_tokens", ())}
    return {**pieces, **added}


def check_chat_template(directory: Path) -> None:
    """Raise `ValueError` if there is no default chat template, or a template has a syntax error."""
    templates = chat_templates(directory)
    if not templates.get(DEFAULT, "").strip():
        others = f" named {DEFAULT!r}, only {sorted(templates)}" if templates else ""
        raise MissingTemplateError(f"{directory} has no chat template{others}")
    for template in templates.values():
        try:
            jinja2.Environment(extensions=["jinja2.ext.loopcontrols"]).parse(template)
        except jinja2.TemplateSyntaxError as error:
            # transformers defines a `generation` tag that plain Jinja does not know.
            if "generation" not in str(error):
                raise ValueError(
                    f"{directory}: its chat template is not valid Jinja: {error}"
                ) from None


def chat_templates(directory: Path) -> dict[str, str]:
    """Return the chat templates by name. As in transformers, template files override the config."""
    files = {DEFAULT: directory / "chat_template.jinja"}
    files |= {file.stem: file for file in directory.glob("additional_chat_templates/*.jinja")}
    if texts := {name: read_text(f, "a template") for name, f in files.items() if f.is_file()}:
        return texts
    setting: Any = read_settings(directory / "tokenizer_config.json").get("chat_template") or {}
    if isinstance(setting, str):
        return {DEFAULT: setting}
    return {entry["name"]: entry["template"] for entry in setting}
