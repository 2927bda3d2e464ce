"""Separates a model's thought from its answer, whichever way its family marks the thought."""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import TYPE_CHECKING

from megadistill.data.images.token_ids import decode_around_images
from megadistill.data.tokens.channels import HEADER, MESSAGE_END, RECIPIENT, channels_as_tags
from megadistill.data.tokens.controls import any_of, special_by_id
from megadistill.data.tokens.template import template_of
from megadistill.data.tokens.tokenizer import with_content_as_text

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

THOUGHT = "<think>"
THOUGHT_END = "</think>"
OPENING_TOKENS = 16
"""Number of tokens at the end of a prompt that show whether it opens a thought."""
BARE_CHANNEL = "thought\n"
"""What remains of the start of Gemma 4's or MedGemma's thought if a server drops special tokens."""
_LEFTOVER_TOKENS = re.compile(
    r"(?:(?:<\|(?:im_end|eot_id|eom_id|end|endoftext|end_of_text|end_message|END_OF_TURN_TOKEN)\|>"
    r"|<end_of_turn>|<turn\|>|<eos>|</s>|<\uff5cend\u2581of\u2581sentence\uff5c>"
    r"|<\|close\|>(?:response|message)<\|sep\|>)\s*){1,8}\Z|<\|(?:begin|end)_of_box\|>"
)
"""The tokens that end a turn, which llamafile and TGI leave in the text, and GLM's answer box."""


@dataclass(frozen=True, slots=True)
class SplitText:
    """The two parts of a response, without their markers and surrounding whitespace."""

    thought: str | None
    """None if the response has no thought block. An empty block gives an empty string."""
    answer: str
    is_unfinished: bool
    """Whether the response ends inside its thought, so that it has no answer."""

    @property
    def is_thinking(self) -> bool:
        """Whether the model thought. With thinking off, some models write an empty block."""
        return self.is_unfinished or bool(self.thought)


@dataclass(frozen=True, slots=True)
class _Markers:
    """The regular expressions for what a family writes before and after a thought."""

    opening: str
    closing: str

    def as_tags(self, text: str) -> str:
        return re.sub(self.closing, THOUGHT_END, re.sub(self.opening, THOUGHT, text))

    def find(self, text: str) -> list[str]:
        return re.findall(f"{self.opening}|{self.closing}", text)

    def enclose_start(self, text: str) -> bool:
        return bool(re.match(self.opening, text) and re.search(self.closing, text))


_NAME = r"(?:\w+[:|])?think(?::\w+|_fast(?:er)?)?"
_MARKERS = (
    _Markers(f"<{_NAME}>", f"</{_NAME}>"),  # Also <seed:think>, MiniMax's <mm:think> and others
    _Markers(r"<\|channel>(?:thought\b)?", r"<channel\|>"),  # Gemma 4
    # MedGemma. Other Gemma models are trained to write one such token alone as a class label.
    _Markers(r"<unused94>thought\b", r"(?<!\A)<unused95>"),
    _Markers(r"<\|im_start\|>think\b", r"<\|im_start\|>answer\b"),  # s1
    _Markers(  # Inkling
        r"(?:<\|message_model\|>)?<\|content_thinking\|>",
        r"<\|end_message\|>(?:<\|message_model\|>)?(?:<\|content_text\|>|(?=<\|content_invoke))",
    ),
    _Markers(r"\[THINK\]", r"\[/THINK\]"),  # Magistral and Ministral
    _Markers(r"<\|START_THINKING\|>", r"<\|END_THINKING\|>"),  # Command
    _Markers(r"<\|inner_prefix\|>", r"<\|inner_suffix\|>"),  # Apertus
    _Markers(r"<\|begin_of_thought\|>", r"<\|end_of_thought\|>"),  # OpenThinker and Sky-T1
    _Markers(r"<\|plamo:begin_think:plamo\|>", r"<\|plamo:end_think:plamo\|>"),
    _Markers("◁think▷", "◁/think▷"),  # Kimi-VL
    _Markers(  # Kimi K3
        r"<\|open\|>think<\|sep\|>", r"<\|close\|>think<\|sep\|>(?:<\|open\|>response<\|sep\|>)?"
    ),
)
_GRANITE = _Markers("Here(?:'s| is) my thought process:", "Here(?:'s| is) my response:")
_ORDINARY_MARKERS = (_GRANITE, _Markers("<thought>", "</thought>"))
"""Those of Granite 3.2 and EXAONE Deep. Any model might write them, so they count only if its chat
template has them.
"""
_PLAIN_MARKERS = (
    _Markers(r"\A<thinking>", "</thinking>"),  # Amazon Nova and many fine-tunes
    # Gemini's API, and gpt-oss on Bedrock. Before another tag, these are fields of the answer.
    _Markers(r"\A<thought>", r"</thought>(?=\s*[^<\s])"),
    _Markers(r"\A<reasoning>", r"</reasoning>(?=\s*[^<\s])"),
    _Markers(r"\A## Thinking\n", r"\n## Final Response\b"),  # HuatuoGPT-o1
)
"""Markers of a thought that a model of any family can be asked or trained to write."""
_WITHOUT_TEMPLATE = (
    *_PLAIN_MARKERS,
    _GRANITE,
    _Markers(r"\Aanalysis", "assistantfinal"),
    _Markers(r"\Ato=self", "assistant to=user"),
)
"""Ordinary text that marks a thought in any response that starts with one marker and has the other.
The last two are what remains of gpt-oss's and Muse Glimmer's headers without special tokens.
"""
_ANSWER_TAGS = (
    ("<response>", "</response>"),  # Granite 3.3 and ERNIE 4.5
    ("<|START_RESPONSE|>", "<|END_RESPONSE|>"),
    ("<|begin_of_solution|>", "<|end_of_solution|>"),
)
"""What some families put around the answer that follows a thought."""
_BLOCKS = (
    *_MARKERS,
    _Markers(r"<\|channel\|>analysis<\|message\|>", r"<\|end\|>"),
    # As in vLLM, the next header also ends Muse Glimmer's thought.
    _Markers(r"to=self<\|message\|>", rf"<\|eom\|>|(?=to={RECIPIENT}<\|message\|>)"),
)
_BEGUN_HEADER = re.compile(r" t(?:o(?:=[^\s<]*)?)?")
_THINKING_VARIABLE = re.compile(r"(?<![.\w])enable_thinking(?!\s*=[^=])")
"""Matches where a template reads the variable. Nemotron Nano 2's only has a local of that name."""
_OPEN_END = re.compile(rf"({'|'.join(m.opening for m in _BLOCKS)})\Z")

THOUGHT_BLOCK = "|".join(rf"{m.opening}.*?(?:{m.closing}|\Z)" for m in _BLOCKS)
"""Regular expression for a thought between markers. One that is never closed takes the rest."""


def split_thought(text: str) -> SplitText:
    """Separate the thought from the answer in a response.

    `text` comes from `response_text`, or has its family's own markers. The answer is what follows
    the last finished thought. An unfinished thought is only recognized by its opening marker, so a
    marker that ended the prompt must be included (see `open_thought`).
    """
    before, closing, after = _with_tags(text).rpartition(THOUGHT_END)
    answer, opening, unfinished = after.partition(THOUGHT)
    answer = answer.strip()
    if not (closing or opening):
        return SplitText(None, answer, is_unfinished=False)
    is_unfinished = bool(opening) and not answer
    parts = re.split(f"{THOUGHT}|{THOUGHT_END}", f"{before}{THOUGHT}{unfinished}")
    thought = "\n\n".join(filter(None, map(str.strip, parts)))
    return SplitText(thought, without_answer_tags(answer), is_unfinished)


def without_answer_tags(answer: str) -> str:
    """Remove the tags that some families put around the answer that follows a thought."""
    for start, end in _ANSWER_TAGS:
        if answer.startswith(start):
            answer = answer.removeprefix(start).removesuffix(end).strip()
    return answer


def response_text(
    tokenizer: PreTrainedTokenizerBase, prompt_ids: Sequence[int], response_ids: Sequence[int]
) -> str:
    """Decode a response without special tokens, but so that `split_thought` finds its thought.

    Markers that are special tokens become `<think>` and `</think>`. If the prompt opened the
    thought, the text starts with the opening marker. Special tokens that are content, such as class
    labels, are kept.
    """
    opening = decode_around_images(
        lambda ids: str(tokenizer.decode(ids)), prompt_ids[-OPENING_TOKENS:]
    )
    written = open_thought(opening, str(tokenizer.decode(list(response_ids))))
    if (text := _with_hidden_markers(tokenizer, opening, written)) is None:
        kept = with_content_as_text(response_ids, tokenizer)
        text = str(tokenizer.decode(kept, skip_special_tokens=True))
        text = open_thought(opening, text)
    return _with_ordinary_markers(tokenizer, opening, text)


def reply_text(tokenizer: PreTrainedTokenizerBase, opening: str, written: str) -> str:
    """Do what `response_text` does for a server's reply that still has its special tokens.

    `opening` is the end of the prompt.
    """
    written = open_thought(opening, written)
    if (text := _with_hidden_markers(tokenizer, opening, written)) is None:
        text = _control_tokens(tokenizer).sub("", written)
    return _with_ordinary_markers(tokenizer, opening, text)


def leading_thought(text: str) -> str:
    """Return everything before the answer, markers included, or nothing if there is no thought."""
    split = split_thought(text)
    if not split.thought:
        return ""
    if not split.answer:
        return text
    # What follows the answer, a closing tag or another thought, may contain the answer's text.
    start = max(text.rfind(THOUGHT_END), 0)
    body = text[:start] + text[start:].partition(THOUGHT)[0]
    if HEADER.match(text.lstrip()):
        body = MESSAGE_END.sub("", body)
    for _, end in _ANSWER_TAGS:
        if end not in split.answer:
            body = body.rstrip().removesuffix(end)
    before = body.rpartition(split.answer)[0]
    wrappers = "|".join(re.escape(start) for start, _ in _ANSWER_TAGS)
    return re.sub(rf"(?:{wrappers})\s*\Z", "", before)


def has_plain_markers(text: str) -> bool:
    """Return whether a text starts with a thought that is ordinary text to every chat template."""
    return any(markers.enclose_start(text.lstrip()) for markers in _PLAIN_MARKERS)


def may_think(tokenizer: PreTrainedTokenizerBase, enable_thinking: bool | None = None) -> bool:
    """Return whether the chat template or the added tokens provide for a thought."""
    template = str(tokenizer.chat_template)
    if enable_thinking is False and _THINKING_VARIABLE.search(template):
        return False
    if template_of(tokenizer).channels:
        return True
    source = " ".join([template, *tokenizer.get_added_vocab()])
    # Every Gemma tokenizer has MedGemma's tokens, but only a whole opening marker shows their use.
    openings = (m.opening for m in (*_MARKERS, *_ORDINARY_MARKERS))
    return any(re.search(opening, source) for opening in openings) or "<|channel|>" in source


def needs_tokenizer(tokenizer: PreTrainedTokenizerBase) -> bool:
    """Return whether `split_thought` would miss this model's thoughts in a server's plain reply."""
    if template_of(tokenizer).channels:
        return True
    template = str(tokenizer.chat_template)
    special = _special_tokens(tokenizer)
    source = " ".join([template, *special_by_id(tokenizer).values()])
    markers = ["<|channel|>", *(text for m in _MARKERS for text in m.find(source))]
    return any(map(special.search, markers)) or any(m.find(template) for m in _ORDINARY_MARKERS)


def open_thought(prompt: str, written: str) -> str:
    """Prepend the marker that opens a thought to the generated text if the prompt ends with it."""
    match = _OPEN_END.search(prompt.rstrip()[-100:])
    if match is None:
        return written
    # Gemma 4's marker ends with a word, which must not run into the thought's first word.
    return f"{match[1]}\n{written}" if match[1][-1].isalpha() else f"{match[1]}{written}"


def _with_tags(text: str) -> str:
    """Replace a family's markers with `<think>` tags, unless the text only mentions them."""
    start = text.lstrip()
    if start.startswith(THOUGHT):
        return text
    if HEADER.match(start):
        return channels_as_tags(start)
    for markers in _MARKERS:
        if re.match(markers.opening, start):
            return markers.as_tags(text)
    if THOUGHT_END in text:
        return text
    for markers in _MARKERS:  # The prompt opened the thought.
        if re.search(markers.closing, text) and not re.search(markers.opening, text):
            return markers.as_tags(text)
    for markers in _WITHOUT_TEMPLATE:
        if markers.enclose_start(start):
            return markers.as_tags(start)
    return text


def _with_hidden_markers(
    tokenizer: PreTrainedTokenizerBase, opening: str, written: str
) -> str | None:
    """Drop the control tokens, except that those that mark a thought become `<think>` tags.

    Returns None if no special token in `written` marks a thought.
    """
    special = _special_tokens(tokenizer)
    if opening.endswith("<|start|>assistant") and _BEGUN_HEADER.fullmatch(written):
        return THOUGHT  # The response is truncated before its first message.
    has_channels = special.fullmatch("<|channel|>") or template_of(tokenizer).channels
    if has_channels and HEADER.search(written):
        return _control_tokens(tokenizer).sub("", channels_as_tags(written))
    for markers in _MARKERS:
        if any(map(special.search, markers.find(written))):
            return _control_tokens(tokenizer).sub(_tag_or_nothing, markers.as_tags(written))
    return None


def _tag_or_nothing(token: re.Match[str]) -> str:
    return token[0] if token[0] in (THOUGHT, THOUGHT_END) else ""


def _with_ordinary_markers(tokenizer: PreTrainedTokenizerBase, opening: str, text: str) -> str:
    """Replace markers that are ordinary words with `<think>` tags, if they are this model's."""
    for markers in _ORDINARY_MARKERS:
        if re.search(rf"{markers.opening}\s*\Z", opening):
            return THOUGHT + markers.as_tags(text)
        is_own = re.search(markers.opening, str(tokenizer.chat_template))
        if is_own and re.match(markers.opening, text.lstrip()):
            return markers.as_tags(text)
    return text


@lru_cache(maxsize=8)
def _special_tokens(tokenizer: PreTrainedTokenizerBase) -> re.Pattern[str]:
    return any_of(special_by_id(tokenizer).values())


@lru_cache(maxsize=8)
def _control_tokens(tokenizer: PreTrainedTokenizerBase) -> re.Pattern[str]:
    """Return a pattern for the special tokens that are not content."""
    content = template_of(tokenizer).content_tokens
    return any_of(text for key, text in special_by_id(tokenizer).items() if key not in content)


def without_leftover_tokens(text: str) -> str:
    """Remove the control tokens that a server has left in a reply's text."""
    if "<s>" in text and text.rstrip().endswith("</s>"):  # An HTML or SSML element
        return text
    return _LEFTOVER_TOKENS.sub("", text)
