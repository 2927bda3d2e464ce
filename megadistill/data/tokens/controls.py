"""Control tokens, and the escaping that keeps their text in users' messages from becoming them.

Before a chat is rendered, each control token that must stay text is replaced with a placeholder.
The encoder then tokenizes the placeholder as the ordinary text that it stands for.
"""

import json
import math
import re
import secrets
from collections.abc import Collection, Iterable
from functools import cached_property, lru_cache
from pathlib import Path
from typing import TYPE_CHECKING, Any

from megadistill.common.utils.model_files import read_settings
from megadistill.common.utils.text_config import text_config

if TYPE_CHECKING:
    from tokenizers import AddedToken, Tokenizer
    from transformers import PreTrainedTokenizerBase

NONCE = f"{secrets.randbits(64):020d}"
"""Delimits placeholders. It is random so that no data contains it, and it consists of digits so
that no template filter changes it.
"""
PROMPT_MARKERS = "prompt_markers"
"""The key in `tokenizer_config.json` that lists the special tokens which users may write."""
ONLY_CONTROL = "the text contains {!r}, which the tokenizer can only read as a control token"

_PLACEHOLDER = re.compile(rf"@{NONCE}:(\d+)@")
_MARKER = re.compile(r"[<\[].+[>\]]")
_THOUGHT = re.compile(r"think|thought|reason", re.IGNORECASE)
_END = re.compile(r"end.?of.?(text|turn|sentence)|\beo[mst](\b|_)", re.IGNORECASE)


class UnreadableTextError(ValueError):
    """The chat template rejected a chat, or some text can only be tokenized as a control token."""


@lru_cache(maxsize=8)
def special_by_id(tokenizer: PreTrainedTokenizerBase) -> dict[int, str]:
    """Map the ID of each of the tokenizer's special tokens to its text."""
    return {
        token_id: str(token.content)
        for token_id, token in tokenizer.added_tokens_decoder.items()
        if token.special and token_id != tokenizer.unk_token_id
    }


def any_of(texts: Iterable[str]) -> re.Pattern[str]:
    """Compile a pattern that matches the longest of `texts`, or nothing if there are none."""
    return re.compile("|".join(map(re.escape, sorted(texts, key=len, reverse=True))) or "(?!)")


class Controls:
    """The control tokens of a tokenizer and its chat template.

    In what users and tools write, all but the `PROMPT_MARKERS` are text. In system prompts and
    answers, only the markers of turns and ends are, because a model must learn to write tokens such
    as `[THINK]`.
    """

    def __init__(
        self, tokenizer: PreTrainedTokenizerBase, plain_chat: str, *, extra_ids: Iterable[int] = ()
    ) -> None:
        """Find the turn markers in `plain_chat`, a rendered chat without thoughts or tools.

        `extra_ids` are further added tokens to treat as control tokens.
        """
        self._tokenizer = tokenizer
        self.added: dict[int, AddedToken] = dict(tokenizer.added_tokens_decoder)
        # Some tokenizers, such as DeepSeek's, do not flag their turn markers as special.
        markers = {
            token_id: token.content
            for token_id, token in self.added.items()
            if token.content in plain_chat
            and (token.special or _MARKER.fullmatch(token.content))
            and not _THOUGHT.search(token.content)
        }
        extra = {token_id: self.added[token_id].content for token_id in extra_ids}
        self.by_id = special_by_id(tokenizer) | markers | extra
        self.markers = set(markers.values())
        self.pattern = any_of(self.by_id.values())
        self._ids = {text: token_id for token_id, text in self.by_id.items()}
        structural = self.markers | _reserved_tokens(tokenizer)
        self._structural = any_of(structural)
        allowed = {*_as_list(tokenizer.init_kwargs.get(PROMPT_MARKERS))}
        allowed -= structural | {*extra.values()}
        self._protected = any_of({*self.by_id.values()} - allowed)

    def escape(self, value: Any, *, by_model: bool = False) -> Any:
        """Replace control tokens with placeholders in every string of a JSON value.

        With `by_model`, only the markers of turns and ends are replaced.
        """
        if isinstance(value, str):
            pattern = self._structural if by_model else self._protected
            return pattern.sub(lambda match: f"@{NONCE}:{self._ids[match[0]]}@", value)
        if isinstance(value, dict):
            return {
                self.escape(key, by_model=by_model): self.escape(item, by_model=by_model)
                for key, item in value.items()
            }
        if isinstance(value, list | tuple):
            return [self.escape(item, by_model=by_model) for item in value]
        return value

    def unescape(self, text: str) -> str:
        """Replace each placeholder with the text of its control token."""
        return _PLACEHOLDER.sub(lambda match: self.by_id[int(match[1])], text)

    def encode_escaped(self, text: str) -> list[int]:
        """Tokenize text that has placeholders. Raises `UnreadableTextError`."""
        escaped = [self.by_id[int(number)] for number in _PLACEHOLDER.findall(text)]
        if not self._tokenizer.is_fast:
            raise UnreadableTextError(ONLY_CONTROL.format(*escaped))
        backend, control_of_alias = self._aliased
        aliased = self.pattern.sub(lambda match: _alias(self._ids[match[0]]), text)
        ids = backend.encode(self.unescape(aliased), add_special_tokens=False).ids
        if forged := self.by_id.keys() & ids:
            raise UnreadableTextError(ONLY_CONTROL.format(self.by_id[min(forged)]))
        return [control_of_alias.get(token_id, token_id) for token_id in ids]

    @cached_property
    def _aliased(self) -> tuple[Tokenizer, dict[int, int]]:
        """A copy of the tokenizer that reads control tokens as text, and a map of their aliases.

        Tokenizing the text between two control tokens on its own would not do, because
        SentencePiece treats the start of a text differently.
        """
        from tokenizers import AddedToken, Tokenizer  # noqa: PLC0415 - rarely needed

        description = json.loads(self._tokenizer.backend_tokenizer.to_str())
        for token in description["added_tokens"]:
            token["special"] = token["id"] in self.by_id
        backend = Tokenizer.from_str(json.dumps(description))
        backend.no_truncation()
        backend.no_padding()
        backend.encode_special_tokens = True
        backend.add_tokens(
            [
                AddedToken(_alias(i), lstrip=token.lstrip, rstrip=token.rstrip, normalized=False)
                for i, token in self.added.items()
                if i in self.by_id
            ]
        )
        added = backend.get_added_tokens_decoder()
        alias_ids = {token.content: token_id for token_id, token in added.items()}
        return backend, {alias_ids[_alias(i)]: i for i in self.by_id}


def _alias(token_id: int) -> str:
    return f"#{NONCE}:{token_id}#"


def listed_stop_ids(tokenizer: PreTrainedTokenizerBase) -> list[int]:
    """Return the `eos_token_id` of the configs in the tokenizer's directory."""
    settings = [_settings(tokenizer, name) for name in ("config.json", "generation_config.json")]
    return [i for values in settings for i in _as_list(values.get("eos_token_id")) if i is not None]


def _settings(tokenizer: PreTrainedTokenizerBase, name: str) -> dict[str, Any]:
    directory = tokenizer.name_or_path
    return text_config(read_settings(Path(directory) / name)) if directory else {}


def _reserved_tokens(tokenizer: PreTrainedTokenizerBase) -> set[str]:
    """Return the special tokens that start, end or pad a text, or have no text embedding."""
    stops = listed_stop_ids(tokenizer)
    size = _settings(tokenizer, "config.json").get("vocab_size") or math.inf
    directory = tokenizer.name_or_path
    image = (
        read_settings(Path(directory) / "config.json").get("image_token_id") if directory else None
    )
    named = [text for text in tokenizer.special_tokens_map.values() if isinstance(text, str)]
    return {
        text
        for token_id, text in special_by_id(tokenizer).items()
        if text in named or token_id in (*stops, image) or token_id >= size or _END.search(text)
    }


def _as_list(value: Any) -> Collection[Any]:
    return value if isinstance(value, list) else [value]
