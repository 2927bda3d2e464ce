"""Tokenizers whose templates and special tokens mark a thought the way that real families do."""

from dataclasses import dataclass
from functools import cache

from tokenizers import AddedToken
from transformers import PreTrainedTokenizerFast

from tests.helpers.chat_templates import make_backend
from tests.helpers.tiny import write_model_config

CHATML = r"""
{%- for m in messages %}{{ '<|im_start|>' ~ m.role ~ '\n' }}
  {%- if m.reasoning_content %}{{ 'OPEN' ~ m.reasoning_content ~ 'CLOSE' }}{% endif %}
  {{- m.content ~ '<|im_end|>\n' }}
{%- endfor %}
{%- if add_generation_prompt %}{{ '<|im_start|>assistant\nFORCED' }}{% endif %}"""

GEMMA4 = r"""
{%- if enable_thinking is not false %}{{ '<|turn>system\n<|think|>\n<turn|>\n' }}{% endif %}
{%- for m in messages %}{{ '<|turn>' ~ ('model' if m.role == 'assistant' else m.role) ~ '\n' }}
  {%- if m.reasoning %}{{ '<|channel>thought\n' ~ m.reasoning ~ '\n<channel|>' }}{% endif %}
  {{- m.content ~ '<turn|>\n' }}
{%- endfor %}
{%- if add_generation_prompt %}{{ '<|turn>model\nFORCED' }}
  {%- if enable_thinking is false %}{{ '<|channel>thought\n<channel|>' }}{% endif %}
{%- endif %}"""
"""Gemma 4's own generation prompt opens the thought only after a tool's result."""

HARMONY = r"""
{%- for m in messages %}
  {%- if m.role == 'assistant' %}
    {%- if m.thinking %}
      {{- '<|start|>assistant<|channel|>analysis<|message|>' ~ m.thinking ~ '<|end|>' }}
    {%- endif %}
    {{- '<|start|>assistant<|channel|>final<|message|>' ~ m.content ~ '<|return|>' }}
  {%- else %}{{ '<|start|>' ~ m.role ~ '<|message|>' ~ m.content ~ '<|end|>' }}
  {%- endif %}
{%- endfor %}
{%- if add_generation_prompt %}{{ '<|start|>assistant' }}{% endif %}"""

MAGISTRAL = r"""
{%- for m in messages %}
  {{- m.content ~ '</s>' if m.role == 'assistant' else '[INST]' ~ m.content ~ '[/INST]' }}
{%- endfor %}"""
"""Has no field for the reasoning, which is part of the answer's content."""


@dataclass(frozen=True)
class Family:
    template: str
    special: tuple
    """The special tokens, starting with EOS."""
    inline: str = ""
    """The format of a turn's content, if the template has no field for the thought."""


def chatml(opening, closing, *, special=(), forced=False):
    template = CHATML.replace("OPEN", opening).replace("CLOSE", closing)
    template = template.replace("FORCED", opening if forced else "")
    return Family(template, ("<|im_end|>", "<|im_start|>", *special))


GEMMA4_TOKENS = ("<turn|>", "<|turn>", "<|think|>", "<|channel>", "<channel|>")
HARMONY_TOKENS = ("<|return|>", "<|start|>", "<|end|>", "<|channel|>", "<|message|>")
COMMAND_TOKENS = ("<|START_THINKING|>", "<|END_THINKING|>")
FAMILIES = {
    "qwen3": chatml(r"<think>\n", r"\n</think>\n\n"),
    "deepseek_r1": chatml(r"<think>\n", r"\n</think>\n\n", forced=True),
    "special_think": chatml("<think>", "</think>", special=("<think>", "</think>"), forced=True),
    "seed": chatml("<seed:think>", "</seed:think>"),
    "minimax": chatml("<mm:think>", "</mm:think>", forced=True),
    "command": chatml(*COMMAND_TOKENS, special=COMMAND_TOKENS),
    "granite_3_2": chatml(r"Here is my thought process:\n", r"\nHere is my response:\n"),
    "exaone": chatml(r"<thought>\n", r"\n</thought>\n\n", forced=True),
    "gemma4": Family(GEMMA4.replace("FORCED", ""), GEMMA4_TOKENS),
    "gemma4_forced": Family(GEMMA4.replace("FORCED", r"<|channel>thought\n"), GEMMA4_TOKENS),
    "gpt_oss": Family(HARMONY, HARMONY_TOKENS),
    "magistral": Family(
        MAGISTRAL, ("</s>", "[INST]", "[/INST]", "[THINK]", "[/THINK]"), "[THINK]{}[/THINK]{}"
    ),
}
QUESTION = [{"role": "user", "content": "When is high water?"}]


@cache
def thinking_tokenizer(name):
    family = FAMILIES[name]
    backend = make_backend("byte_level")
    backend.add_special_tokens([AddedToken(text, normalized=False) for text in family.special])
    return PreTrainedTokenizerFast(
        tokenizer_object=backend, eos_token=family.special[0], chat_template=family.template
    )


def exchange(name, thought, answer):
    """Return the generation prompt, and what follows it when the template renders the answer."""
    tokenizer = thinking_tokenizer(name)
    fields = dict.fromkeys(("reasoning_content", "reasoning", "thinking"), thought)
    if thought and FAMILIES[name].inline:
        answer = FAMILIES[name].inline.format(thought, answer)
    chat = [*QUESTION, {"role": "assistant", "content": answer, **fields}]
    prompt = tokenizer.apply_chat_template(QUESTION, tokenize=False, add_generation_prompt=True)
    whole = tokenizer.apply_chat_template(chat, tokenize=False)
    assert whole.startswith(prompt)
    return prompt, whole.removeprefix(prompt).rstrip()


def written(name, thought, answer):
    """Return what a model of the family generates, with its special tokens."""
    return exchange(name, thought, answer)[1]


def write_thinking_model(path, name):
    """Write the config and the tokenizer of a model with 32,768 positions."""
    model = write_model_config(path, vocab_size=400, max_position_embeddings=32768)
    thinking_tokenizer(name).save_pretrained(model)
    return model
