"""Published chat templates, which TRL's package ships, on small tokenizers with their markers."""

from dataclasses import dataclass, replace
from functools import cache
from importlib.util import find_spec
from pathlib import Path

import pytest
from tokenizers import AddedToken
from transformers import AutoTokenizer, PreTrainedTokenizerFast

from megadistill.commands.cli.hub import SMALL_MODEL
from megadistill.common.locate import TOKENIZER_FILES, locate
from tests.helpers.chat_templates import LLAMA_TOKENS, QWEN_TOKENS, QWEN_WORDS, make_backend


@dataclass(frozen=True, kw_only=True)
class Family:
    """A template, and the tokens with which its models end an answer and a call."""

    source: str
    """The name of a template in TRL, or of a model whose own tokenizer is used."""
    answer_end: str
    call_end: str | None
    special: tuple[str, ...] = ()
    words: tuple[str, ...] = ()
    """Added tokens that are not special."""
    bos: str | None = None
    eos: str | None = None
    kind: str = "byte_level"
    max_calls: int = 3
    has_text_before_calls: bool = True


TOOL_WORDS = (*QWEN_WORDS, "<tool_response>", "</tool_response>")
QWEN = Family(
    source="qwen3",
    answer_end="<|im_end|>",
    call_end="<|im_end|>",
    special=tuple(QWEN_TOKENS),
    words=TOOL_WORDS,
)
GEMMA_BLOCKS = ("turn", "channel", "tool", "tool_call", "tool_response")
GEMMA = Family(
    source="gemma4_v5",
    answer_end="<turn|>",
    call_end="<|tool_response>",
    special=('<|"|>', "<|think|>", *(t for n in GEMMA_BLOCKS for t in (f"<|{n}>", f"<{n}|>"))),
    words=("<table>",),
    bos="<bos>",
    eos="<eos>",
    kind="sentencepiece",
    has_text_before_calls=False,
)
GLM = Family(
    source="glm4moe",
    answer_end="<|user|>",
    call_end="<|observation|>",
    special=("[gMASK]", "<sop>", "<|system|>", "<|user|>", "<|assistant|>", "<|observation|>"),
    words=(*TOOL_WORDS, "<arg_key>", "</arg_key>", "<arg_value>", "</arg_value>"),
    eos="<|endoftext|>",
)
FAMILIES = {
    "qwen3": QWEN,
    "qwen3.5": replace(QWEN, source="qwen3_5_think"),
    "llama3": Family(
        source="llama3_1",
        answer_end="<|eot_id|>",
        call_end="<|eot_id|>",
        special=tuple(LLAMA_TOKENS),
        bos="<|begin_of_text|>",
        max_calls=1,
        has_text_before_calls=False,
    ),
    "gemma4": GEMMA,
    "gemma4_31b": replace(GEMMA, source="gemma4_v10"),
    "glm4.5": GLM,
    "glm4.7": replace(GLM, source="glm4_7"),
    "muse_glimmer": Family(
        source="muse_glimmer_v2",
        answer_end="<|eot|>",
        call_end="<|eot|>",
        special=("<|start|>", "<|message|>", "<|eom|>", "<|eot|>"),
        bos="<|begin_of_text|>",
        eos="<|end_of_text|>",
        has_text_before_calls=False,
    ),
    "nemotron3": replace(QWEN, source="nemotron_3_nano"),
    "granite4": Family(  # tools/test.sh downloads its tokenizer.
        source="ibm-granite/granite-4.0-350m@bd8a1497065c0d6ba1ef19af6b0d2b14bacf71c2",
        answer_end="<|end_of_text|>",
        call_end="<|end_of_text|>",
    ),
    "olmo3": Family(
        source="olmo3_instruct",
        answer_end="<|im_end|>",
        call_end="<|im_end|>",
        special=tuple(QWEN_TOKENS),
        words=("<functions>", "</functions>", "<function_calls>", "</function_calls>"),
    ),
    "smollm2": Family(
        source=SMALL_MODEL,
        answer_end="<|im_end|>",
        call_end=None,
        max_calls=0,
    ),
}
"""The families whose answers end alike in the last turn and in earlier ones, and that get tools."""
DEEPSEEK_WORDS = (
    *("User", "Assistant", "tool sep"),
    *(f"tool {part} {edge}" for part in ("calls", "call", "output") for edge in ("begin", "end")),
)
DEEPSEEK_END = "<\uff5cend\u2581of\u2581sentence\uff5c>"
DEEPSEEK = Family(
    source="deepseekv3_v4",
    answer_end=DEEPSEEK_END,
    call_end=DEEPSEEK_END,
    words=tuple(f"<\uff5c{word}\uff5c>".replace(" ", "\u2581") for word in DEEPSEEK_WORDS),
    bos=DEEPSEEK_END.replace("end", "begin"),
)
ALL_FAMILIES = FAMILIES | {
    "gpt_oss": Family(
        source="gptoss",
        answer_end="<|return|>",
        call_end="<|call|>",
        special=tuple(
            f"<|{n}|>" for n in ("start", "end", "channel", "constrain", "message", "call")
        ),
        max_calls=1,
        has_text_before_calls=False,
    ),
    "deepseek_v3": DEEPSEEK,
    "deepseek_v3.1": replace(DEEPSEEK, source="deepseekv3_v5"),
}


def published_template(name):
    """Read one of TRL's templates, or skip the test if TRL is missing."""
    if (trl := find_spec("trl")) is None:
        pytest.skip("trl, which ships the published chat templates, is not installed")
    return (Path(trl.origin).parent / "chat_templates" / f"{name}.jinja").read_text("utf-8")


def make_published_tokenizer(name):
    """Build the tokenizer of one of `ALL_FAMILIES`, or skip the test if it is missing."""
    family = ALL_FAMILIES[name]
    if "/" in family.source:
        try:
            directory = locate("model", family.source, files=TOKENIZER_FILES, download=False)
        except ValueError as error:
            pytest.skip(str(error))
        if (directory / "tokenizer.json").exists():
            tokenizer = AutoTokenizer.from_pretrained(directory)
            if tokenizer.chat_template:
                return tokenizer
        pytest.skip(f"{family.source} is cached without the tokenizer that tools/test.sh downloads")
    backend = make_backend(family.kind)
    backend.add_special_tokens([AddedToken(text, normalized=False) for text in family.special])
    backend.add_tokens([AddedToken(text, normalized=False) for text in family.words])
    return PreTrainedTokenizerFast(
        tokenizer_object=backend,
        bos_token=family.bos,
        eos_token=family.eos or family.answer_end,
        chat_template=published_template(family.source),
    )


published_tokenizer = cache(make_published_tokenizer)
"""The same, but shared between tests, which must not change it."""
