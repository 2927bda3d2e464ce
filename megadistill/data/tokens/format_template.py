"""Writes the chat template of a prompt format."""

import json
from typing import TYPE_CHECKING

from megadistill.data.rows.prompt_formats import Gaps, PromptFormat

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

# The generation prompt has no trailing space, because that belongs to the answer's first token.
_TURNS = """\
{%- set last = namespace(role='start', gaps=gaps) -%}
{%- for message in messages -%}
    {%- set content = message['content'] or '' -%}
    {%- if message['role'] == 'user' -%}
        {%- set last.gaps = input_gaps if input_heading and input_heading in content else gaps -%}
    {%- endif -%}
    {%- set usual = 'user>assistant' if message['role'] == 'assistant' else 'assistant>user' -%}
    {{- last.gaps.get(last.role + '>' + message['role'], last.gaps[usual]) + content -}}
    {%- set last.role = message['role'] -%}
{%- endfor -%}
{%- if add_generation_prompt -%}
    {{- last.gaps['user>assistant'].rstrip(' ') -}}
{%- elif last.role == 'assistant' -%}
    {{- last.gaps['assistant>end'] -}}
{%- endif -%}
"""


def format_template(
    prompt_format: PromptFormat, tokenizer: PreTrainedTokenizerBase, *, thinks: bool = False
) -> str:
    """Return a template that renders chats in this format, with the tokenizer's BOS and EOS.

    A format has no notation for tools and no switch for thinking, so requests for them keep the
    tokenizer's own template. `thinks` says that the format is also used with thinking on.
    """
    gaps = prompt_format.gaps
    variables = {
        "gaps": _with_tokens(gaps, tokenizer),
        "input_heading": (prompt_format.input_separator or "").strip(),
        "input_gaps": _with_tokens({**gaps, **prompt_format.input_gaps}, tokenizer),
    }
    template = "".join(
        f"{{%- set {name} = {json.dumps(value, ensure_ascii=False, indent=4)} -%}}\n"
        for name, value in variables.items()
    )
    template += _TURNS
    own = tokenizer.get_chat_template() if tokenizer.chat_template else ""
    switches = ("tools",) if thinks else ("tools", "enable_thinking")
    if condition := " or ".join(name for name in switches if name in own):
        own = own.removesuffix("\n")  # Jinja drops a template's last line break.
        return f"{{% if {condition} %}}\n{own}{{% else %}}\n{template}{{% endif %}}"
    return template


def added_bos(tokenizer: PreTrainedTokenizerBase) -> str:
    """Return the BOS token if the tokenizer puts it before a text, as it does for a trainer."""
    return str(tokenizer.bos_token) if tokenizer.encode("a")[0] == tokenizer.bos_token_id else ""


def _with_tokens(gaps: Gaps, tokenizer: PreTrainedTokenizerBase) -> Gaps:
    bos = added_bos(tokenizer)
    starts = {key: bos + gaps[key].removeprefix(bos) for key in ("start>system", "start>user")}
    end = gaps["assistant>end"]
    if not any(token.strip() and token in end for token in tokenizer.get_added_vocab()):
        end += tokenizer.eos_token or ""
    return {**gaps, **starts, "assistant>end": end}
