"""Splits a text that is already in a prompt format into its turns and the gaps between them.

It recognizes the tokens of ChatML, Llama, Mistral, Gemma, Phi, Zephyr, Granite, Command R and
DeepSeek, and headings or labels such as `### Instruction` and `User:`.
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple

from megadistill.config.rows import Message
from megadistill.data.rows.chats import ROLES
from megadistill.data.rows.prompt_formats import NAMED_FORMATS, Gaps, parse_pattern, plain_gaps

Markup = Literal["tokens", "headings", "speakers", "labels"]
"""The turn markers: `<|user|>` or the user's pattern, `### Human:`, `User:` or `Question:`."""

_BAR = "\uff5c"  # DeepSeek's tokens have full-width bars.
_START = re.compile(
    r"\s*(?:(?:<s>|<bos>|<BOS_TOKEN>|\[gMASK\]|<sop>|<\|(?:begin_of_|startof|endof)text\|>"
    rf"|<{_BAR}begin▁of▁sentence{_BAR}>)\s*)*"
)
_ENDS = (
    *("</s>", "<s>", "<eos>", "<end_of_turn>", "<turn|>", "<|im_end|>", "<|eot_id|>", "<|eom_id|>"),
    *("<|eot|>", "<|end|>", "<|endoftext|>", "<|end_of_text|>", "<|END_OF_TURN_TOKEN|>"),
    *("<|end_of_turn|>", "<|EOT|>", "[/SYSTEM_PROMPT]", f"<{_BAR}end▁of▁sentence{_BAR}>"),
)
_ROLE = r"(?P<role>(?i:system|developer|user|human|prompter|assistant|model|chatbot|tool|ipython))"
_ROLES = ROLES | {"chatbot": "assistant"}
_LLAMA_DATES = r"(?:\s*Cutting Knowledge Date: .*\nToday Date: .*)?"
_TOKEN_MARKERS = [
    (name, re.compile(marker))
    for name, marker in (
        ("phi4", rf"<\|im_start\|>{_ROLE}<\|im_sep\|>"),
        ("chatml", rf"<\|im_start\|> ?{_ROLE}\b"),
        ("llama3", rf"<\|start_header_id\|>{_ROLE}<\|end_header_id\|>{_LLAMA_DATES}"),
        ("gemma", rf"<start_of_turn>{_ROLE}\b"),
        ("granite", rf"<\|start_of_role\|>{_ROLE}<\|end_of_role\|>"),
        (
            "llama2",
            r"(?P<system>(?:\[INST\]\s*)?<<SYS>>|\[SYSTEM_PROMPT\])"
            r"|(?P<user><</SYS>>(?:\s*\[INST\])?|\[INST\])|(?P<assistant>\[/INST\])",
        ),
        ("", rf"<[|{_BAR}]{_ROLE}[|{_BAR}]>"),
        ("", rf"<\|header_start\|>{_ROLE}<\|header_end\|>"),
        ("", rf"<\|turn>{_ROLE}\b"),
        ("", rf"<\|START_OF_TURN_TOKEN\|><\|{_ROLE}_TOKEN\|>"),
    )
]
"""The markers that start turns, each with the name of its usual format if it has one."""
_WORD_MARKERS: dict[Markup, re.Pattern[str]] = {
    "headings": re.compile(r"###\s?(\w+) ?(?::|(?=\r?\n)|\Z)"),
    "speakers": re.compile(r"(?i)(?<![^\s>])<?(system|user|human|assistant|bot)>?:"),
    "labels": re.compile(
        r"(?<![^\s>])(Question|Q|Instruct(?:ion)?|Input|Answer|A|Response|Output):"
    ),
}
_ASKING = (
    *("instruction", "instructions", "instruct", "human", "user", "question", "q", "prompt"),
    *("problem", "task", "instrucción", "instrução", "istruzione", "anweisung", "指示", "指令"),
)
_SHOWING = ("input", "context", "text")
_ANSWERING = (
    *("assistant", "response", "bot", "solution", "answer", "a", "output", "completion"),
    *("summary", "translation", "sql", "label"),
    *("respuesta", "resposta", "risposta", "réponse", "antwort", "応答", "回答"),
)
"""The words that start an answer, in order of precedence, since a turn may contain the others."""
_BOILERPLATE = re.compile(
    r"Below is an instruction that describes a task[^.]*\.\s+Write a response that "
    r"appropriately completes the request\.|A chat between a curious [^.]*\.[^.]*questions\."
)
"""The openings of Alpaca and Vicuna, which belong to the format. Any other is a system prompt."""
_CHAT_HEADING = re.compile(r"###\s?(instruction|human|assistant|response:|answer:)", re.IGNORECASE)
_EMPTY_THOUGHT = re.compile(r"\s*<think>\s*</think>\s*")


@dataclass(frozen=True, slots=True, kw_only=True)
class Rendered:
    """A conversation that was read from one text. If the text is a prompt, its answer is empty."""

    turns: tuple[Message, ...]
    prompt: str
    """The text before the last answer."""
    gaps: Gaps
    usual_gaps: Gaps
    """All gaps of such a format, for the turns that this text lacks."""
    markup: Markup

    @property
    def answer(self) -> str:
        return str(self.turns[-1]["content"])

    @property
    def is_open(self) -> bool:
        """Whether no token ends the last assistant turn."""
        return "assistant>end" not in self.gaps

    @property
    def turns_thinking_off(self) -> bool:
        """Whether the text is a prompt that ends with an empty thought."""
        return not self.answer and self.prompt.rstrip().endswith("</think>")

    @property
    def is_certain(self) -> bool:
        """Whether ordinary documents lack its markers, unlike `### Solution` or `User:`."""
        return self.markup == "tokens" or bool(_CHAT_HEADING.search(" ".join(self.gaps.values())))


class _Marker(NamedTuple):
    """The place of the text that starts a turn."""

    role: str
    start: int
    end: int


def split_rendered(text: str, pattern: str | None = None) -> Rendered | None:
    """Split a text in `pattern` or in a known format. Return None if it is in neither."""
    start = _after_bos(text)
    for name, regex in _TOKEN_MARKERS:
        # DeepSeek's system prompt has no marker, and follows the BOS token.
        if regex.match(text, start) or (_BAR in text[:start] and regex.search(text)):
            markers = [_Marker(_role_of(match), *match.span()) for match in regex.finditer(text)]
            return _cut(text, markers, "tokens", name)
    if pattern and (rendered := _cut(text, _pattern_markers(text, pattern), "tokens")):
        return rendered
    for markup, regex in _WORD_MARKERS.items():
        if markup == "headings" or regex.match(text, start) or _BOILERPLATE.match(text, start):
            markers = list(_word_markers(list(regex.finditer(text))))
            if rendered := _cut(text, markers, markup):
                return rendered
    return None


def split_around(text: str, question: str, answer: str) -> Rendered | None:
    """Split a text in any format, if it has this question and ends with this answer."""
    question = question.strip()
    body = without_end(text)
    before = body.removesuffix(answer.strip())
    if before == body or (start := before.rfind(question)) < 0:
        return None
    markers = [_Marker("user", 0, start), _Marker("assistant", start + len(question), len(before))]
    return _cut(text, markers, "labels")


def without_end(text: str, others: Iterable[str] = ()) -> str:
    """Remove the known end tokens, any `others`, and the whitespace that follow a turn."""
    ends = (*_ENDS, *filter(None, others))
    end = len(text)
    while end and (text[end - 1].isspace() or text.endswith(ends, 0, end)):
        end -= next((len(token) for token in ends if text.endswith(token, 0, end)), 1)
    return text[:end]


def _after_bos(text: str) -> int:
    match = _START.match(text)
    return match.end() if match else 0


def _role_of(match: re.Match[str]) -> str:
    return _ROLES[match["role"].lower()] if match.lastgroup == "role" else str(match.lastgroup)


def _pattern_markers(text: str, pattern: str) -> list[_Marker]:
    parsed = parse_pattern(pattern)
    gaps = {key: gap.strip() for key, gap in {**parsed.gaps, **parsed.input_gaps}.items()}
    for keys in (("start>user",), ("start>system", "system>user")):
        markers: list[_Marker] = []
        for key in (*keys, "user>assistant"):
            start = text.find(gaps[key], markers[-1].end if markers else 0)
            if start < 0 or (not gaps[key] if markers else start > _after_bos(text)):
                break
            markers.append(_Marker(key.partition(">")[2], start, start + len(gaps[key])))
        else:
            return markers
    return []


def _word_markers(matches: Sequence[re.Match[str]]) -> Iterator[_Marker]:
    """Choose one word for each role, and yield its markers where the roles alternate."""
    words = [match[1].lower() for match in matches]
    asking = next((word for word in words if word in (*_ASKING, *_SHOWING)), None)
    answering = next((word for word in _ANSWERING if word in words), None)
    role = "start"
    for word, match in zip(words, matches, strict=True):
        if word == "system" and role == "start":
            role = "system"
        elif word == asking and role != "user":
            role = "user"
        elif word == answering and role == "user":
            role = "assistant"
        else:
            continue
        yield _Marker(role, *match.span())


def _cut(text: str, markers: Sequence[_Marker], markup: Markup, name: str = "") -> Rendered | None:
    """Cut a text at its markers. Whatever follows the last assistant turn is dropped."""
    roles = [marker.role for marker in markers]
    if "user" not in roles or "assistant" not in roles[roles.index("user") :]:
        return None
    count = len(roles) - roles[::-1].index("assistant")
    text = text[: markers[count].start] if count < len(markers) else text
    turns: list[Message] = []
    gaps: dict[str, str] = {}
    previous = "start"
    position = start = 0
    for role, start, content in _contents(text, markers[:count]):
        gaps[f"{previous}>{role}"] = text[position:start]
        turns.append({"role": role, "content": content})
        previous = role
        position = start + len(content)
    if text[position:].strip():
        gaps["assistant>end"] = text[position:]
    first = markers[roles.index("user")]
    header = text[first.start : len(text) - len(text[first.end :].lstrip())]
    usual = NAMED_FORMATS[name].gaps if name else _usual_gaps(header, gaps)
    return Rendered(
        turns=tuple(turns), prompt=text[:start], gaps=gaps, usual_gaps=usual, markup=markup
    )


def _contents(text: str, markers: Sequence[_Marker]) -> Iterable[tuple[str, int, str]]:
    """Yield the role, the position and the text of each turn."""
    start = _after_bos(text)
    preamble = text[start : markers[0].start].rstrip()
    if preamble and not _BOILERPLATE.fullmatch(preamble):
        yield "system", start, preamble
    ends = [*(marker.start for marker in markers[1:]), len(text)]
    for marker, end in zip(markers, ends, strict=True):
        rest = text[marker.end : end].lstrip()
        if _EMPTY_THOUGHT.fullmatch(rest):  # A generation prompt with thinking off.
            rest = ""
        content = without_end(rest).removesuffix("### Input:").rstrip()
        if content or marker.role != "system":
            yield marker.role, end - len(rest), content


def _usual_gaps(header: str, gaps: Gaps) -> Gaps:
    """Infer the gaps of an unnamed format from those in a text, and its user turn's header."""
    middle = gaps.get("user>assistant", "")
    usual = plain_gaps(header, middle, gaps.get("assistant>end", ""))
    end, found, _ = middle.partition(header.strip().replace("user", "assistant") or "assistant")
    if found and "user" in header:  # As in Zephyr and Phi, whose headers differ only in the role.
        usual["start>system"] = header.replace("user", "system")
        usual["system>user"] = usual["assistant>user"] = end + header
    return usual
