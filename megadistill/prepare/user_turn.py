"""Finds where a chat template starts and ends a user's turn, by rendering it."""

import re
from collections.abc import Sequence
from itertools import takewhile
from typing import TYPE_CHECKING

from megadistill.data.tokens.controls import any_of
from megadistill.data.tokens.template import render, template_of
from megadistill.data.tokens.tokenizer import generation_ids
from megadistill.types import ChatOptions

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

_MARKER = "megadistill"
_OPENINGS = ("What", "the", "1")
"""Messages whose first tokens differ, and may absorb the whitespace in front of them."""
_TAG = re.compile(r"<[^\s<>]+>|\[[^\s\[\]]+\]")


class UserTurn:
    """The tokens that precede the first user message of a chat, and the markers that end it."""

    def __init__(self, tokenizer: PreTrainedTokenizerBase, options: ChatOptions) -> None:
        """Inspect the chat template. Raises `ValueError` if it delimits no user message."""
        self._tokenizer = tokenizer
        self._options = options
        head, tail = self._text_around_message()
        controls = template_of(tokenizer).controls
        self.prefix = self._prefix_ids(head)
        # Some templates end the turn with plain text, such as `[/INST]` or `Assistant:`.
        control = controls.pattern.search(tail)
        plain = tail[: control.start() if control else None].strip().partition("\n")[0]
        ends = [plain, control[0] if control else "", tokenizer.eos_token or ""]
        self._end = any_of(filter(None, ends))
        self.stop_ids = tuple(
            token_id
            for token_id, text in controls.by_id.items()
            if text in controls.markers or text in ends
        )
        """The control tokens after which no usable prompt can follow."""
        in_template = [
            token.content
            for token in controls.added.values()
            if _TAG.fullmatch(token.content) and token.content in str(tokenizer.chat_template)
        ]
        self.markup = any_of({*controls.by_id.values(), *in_template, *_TAG.findall(head + tail)})
        """Matches control tokens and the template's other markers, such as `<think>`."""

    def chat_ids(self, prompt: str) -> list[int]:
        """Return the tokens of a chat with this user message, up to where the answer starts."""
        return generation_ids([{"role": "user", "content": prompt}], self._tokenizer, self._options)

    def text_of(self, token_ids: Sequence[int]) -> str:
        """Decode tokens, including control tokens."""
        return str(self._tokenizer.decode(list(token_ids), clean_up_tokenization_spaces=False))

    def read(self, token_ids: Sequence[int]) -> tuple[str, int | None]:
        """Return the message that follows the prefix, and its number of tokens with its end marker.

        The number is None if the turn has not ended.
        """
        text = self.text_of(token_ids)
        end = self._end.search(text)
        if end is None:
            return text.strip(), None
        length = len(token_ids)
        while self._end.search(self.text_of(token_ids[: length - 1])):
            length -= 1
        return text[: end.start()].strip(), length

    def _text_around_message(self) -> tuple[str, str]:
        if not self._tokenizer.chat_template:
            raise ValueError("it has no chat template. Use an instruction-tuned model.")
        chat = [{"role": "user", "content": _MARKER}]
        text = render(chat, self._tokenizer, self._options, add_generation_prompt=True)
        if text.count(_MARKER) != 1:
            raise ValueError(
                f"its chat template shows the text of a user message {text.count(_MARKER)} times, "
                "expected once. Use a model whose template takes plain text messages."
            )
        head, _, tail = text.partition(_MARKER)
        if not head.strip() or not tail.strip():
            raise ValueError(
                f"its chat template puts {head!r} before a user message and {tail!r} after it, "
                "expected a marker on both sides. Use a model whose template delimits turns."
            )
        return head, tail

    def _prefix_ids(self, head: str) -> list[int]:
        """Tokenize the head, without trailing whitespace that belongs to the message's first token.

        Mistral's `[INST] What` has no token for the space alone, so a prefix that ended with one
        would be unlike anything that the model was trained on.
        """
        ids: list[int] = self._tokenizer.encode(head, add_special_tokens=False)
        columns = zip(ids, *map(self.chat_ids, _OPENINGS), strict=False)
        num_shared = len(list(takewhile(lambda column: len(set(column)) == 1, columns)))
        while len(ids) > num_shared and not self.text_of(ids[-1:]).strip():
            ids.pop()
        return ids
