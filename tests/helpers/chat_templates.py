"""Chat templates with the behaviors of real model families, and two kinds of tokenizer for them."""

import json
from functools import cache

from tokenizers import AddedToken, Regex, Tokenizer, decoders, pre_tokenizers
from tokenizers.models import BPE
from tokenizers.trainers import BpeTrainer
from transformers import PreTrainedTokenizerFast

QWEN3 = r"""
{%- set state = namespace(question=0) %}
{%- for m in messages %}{% if m.role == 'user' %}{% set state.question = loop.index0 %}{% endif %}
{%- endfor %}
{%- if tools %}{{ '<|im_start|>system\nTools: ' ~ tools | tojson ~ '<|im_end|>\n' }}{% endif %}
{%- for m in messages %}
  {%- if m.role == 'assistant' %}
    {%- set parts = m.content.split('</think>') %}
    {%- set inline = parts[0].replace('<think>', '') if parts | length > 1 else '' %}
    {%- set thought = (m.reasoning_content or inline).strip('\n') %}
    {{- '<|im_start|>assistant\n' }}
    {%- if loop.index0 > state.question and (thought or loop.last) %}
      {{- '<think>\n' ~ thought ~ '\n</think>\n\n' }}
    {%- endif %}
    {{- parts[-1].lstrip('\n') }}
    {%- for call in m.tool_calls or [] %}
      {{- '\n' if m.content or not loop.first else '' }}
      {{- '<tool_call>\n' ~ call.function | tojson ~ '\n</tool_call>' }}
    {%- endfor %}
  {%- elif m.role == 'tool' %}
    {{- '<|im_start|>user\n<tool_response>\n' ~ m.content ~ '\n</tool_response>' }}
  {%- else %}
    {{- '<|im_start|>' ~ m.role ~ '\n' ~ m.content }}
  {%- endif %}
  {{- '<|im_end|>\n' }}
{%- endfor %}
{%- if add_generation_prompt %}
  {{- '<|im_start|>assistant\n' }}
  {%- if enable_thinking is false %}{{ '<think>\n\n</think>\n\n' }}{% endif %}
{%- endif %}"""
"""Strips the thoughts of earlier questions, and gives the last answer an empty one if it has none.
With thinking off, the generation prompt ends in an empty thought.
"""

QWEN3_FORCED = QWEN3.replace(
    r"{%- if enable_thinking is false %}{{ '<think>\n\n</think>\n\n' }}{% endif %}",
    r"{{- '<think>\n' }}",
)
"""The generation prompt opens a thought."""

LLAMA3 = r"""
{%- macro header(role) %}{{ '<|start_header_id|>' ~ role ~ '<|end_header_id|>\n\n' }}{% endmacro %}
{{- bos_token }}
{%- if tools %}{{ header('system') ~ 'Tools: ' ~ tools | tojson ~ '<|eot_id|>' }}{% endif %}
{%- for m in messages %}
  {{- header('ipython' if m.role == 'tool' else m.role) }}
  {%- if 'tool_calls' in m %}
    {%- if m.tool_calls | length > 1 %}{{ raise_exception('one call at a time') }}{% endif %}
    {%- set call = m.tool_calls[0].function %}
    {{- '<|python_tag|>' ~ {'name': call.name, 'parameters': call.arguments} | tojson }}
    {{- '<|eom_id|>' }}
  {%- else %}
    {{- m.content | trim ~ '<|eot_id|>' }}
  {%- endif %}
{%- endfor %}
{%- if add_generation_prompt %}{{ header('assistant') }}{% endif %}"""
"""Starts with BOS, trims messages, ignores reasoning, and ends a tool call with its own token."""

GEMMA = r"""
{%- set has_system = messages[0].role == 'system' %}
{{- bos_token }}
{%- for m in (messages[1:] if has_system else messages) %}
  {%- if (m.role == 'user') != loop.index is odd %}{{ raise_exception('roles must alternate') }}
  {%- endif %}
  {{- '<start_of_turn>' ~ ('user' if m.role == 'user' else 'model') ~ '\n' }}
  {{- messages[0].content ~ '\n\n' if has_system and loop.first else '' }}
  {{- m.content | trim ~ '<end_of_turn>\n' }}
{%- endfor %}
{%- if add_generation_prompt %}{{ '<start_of_turn>model\n' }}{% endif %}"""
"""Folds the system prompt into the first turn, has no tools, and does not end turns with EOS."""

MISTRAL = r"""
{%- set questions = messages | selectattr('role', 'eq', 'user') | list %}
{{- bos_token }}
{%- for m in messages %}
  {%- if m.role == 'user' %}
    {%- if tools and m is sameas questions[-1] %}
      {{- '[AVAILABLE_TOOLS] ' ~ tools | tojson ~ '[/AVAILABLE_TOOLS]' }}
    {%- endif %}
    {%- set system = messages[0].role == 'system' and loop.last %}
    {{- '[INST] ' ~ (messages[0].content ~ '\n\n' if system else '') ~ m.content ~ '[/INST]' }}
  {%- elif m.role == 'tool' %}
    {%- if m.tool_call_id | length != 9 %}{{ raise_exception('IDs have 9 characters') }}{% endif %}
    {{- '[TOOL_RESULTS] ' ~ m.tool_call_id ~ ' ' ~ m.content ~ '[/TOOL_RESULTS]' }}
  {%- elif m.tool_calls %}
    {{- '[TOOL_CALLS] [' }}
    {%- for call in m.tool_calls %}
      {%- if call.id | length != 9 %}{{ raise_exception('IDs have 9 characters') }}{% endif %}
      {{- dict(call.function, id=call.id) | tojson ~ ('' if loop.last else ', ') }}
    {%- endfor %}
    {{- ']' ~ eos_token }}
  {%- elif m.role == 'assistant' %}
    {{- ' ' ~ m.content | trim ~ eos_token }}
  {%- endif %}
{%- endfor %}"""
"""Has no generation prompt, puts a space before the answer, moves the tools to the last question,
requires call IDs, and shows the system prompt only while the last question is unanswered.
"""

PHI = r"""
{%- for m in messages %}{{ '<|' ~ m.role ~ '|>\n' ~ m.content ~ '<|end|>\n' }}{% endfor %}
{{- '<|assistant|>\n' if add_generation_prompt else eos_token }}"""
"""Ends a finished conversation with EOS. Its markers swallow the whitespace that follows them."""

QWEN_TOKENS = ["<|im_start|>", "<|im_end|>", "<|endoftext|>"]
QWEN_WORDS = ["<think>", "</think>", "<tool_call>", "</tool_call>"]
LLAMA_TOKENS = ["<|start_header_id|>", "<|end_header_id|>", "<|eom_id|>", "<|python_tag|>"]
MISTRAL_TOKENS = [
    *(f"[{slash}{name}]" for name in ("INST", "AVAILABLE_TOOLS", "TOOL_RESULTS", "THINK") for slash in ("", "/")),
    "[TOOL_CALLS]",
]  # fmt: skip

FAMILIES = {
    # name: (template, BOS, EOS, other special tokens, ordinary added tokens)
    "qwen3": (QWEN3, None, "<|im_end|>", QWEN_TOKENS, QWEN_WORDS),
    "qwen3_forced": (QWEN3_FORCED, None, "<|im_end|>", QWEN_TOKENS, QWEN_WORDS),
    "llama3": (LLAMA3, "<|begin_of_text|>", "<|eot_id|>", LLAMA_TOKENS, []),
    "gemma": (GEMMA, "<bos>", "<eos>", ["<start_of_turn>", "<end_of_turn>"], []),
    "mistral": (MISTRAL, "<s>", "</s>", MISTRAL_TOKENS, []),
    "phi": (PHI, None, "<|endoftext|>", ["<|system|>", "<|user|>", "<|assistant|>", "<|end|>"], []),
}
KINDS = ("byte_level", "sentencepiece")

CORPUS = [
    "the user asks and the assistant answers\n\nthe system has a model of the tide\n\n\n",
    'call the tool {"name": "tide", "arguments": {"port": "Oslo"}}.\n\n  high water is at noon',
] * 4
WORDS = r"[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+"


def make_backend(kind):
    """Train a small BPE whose merges cross the boundary between a header and an answer."""
    if kind == "byte_level":
        backend = Tokenizer(BPE())
        backend.pre_tokenizer = pre_tokenizers.Sequence(
            [
                pre_tokenizers.Split(Regex(WORDS), "isolated"),
                pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False),
            ]
        )
        backend.decoder = decoders.ByteLevel()
        alphabet = pre_tokenizers.ByteLevel.alphabet()
        trainer = BpeTrainer(vocab_size=340, initial_alphabet=alphabet, show_progress=False)
        backend.train_from_iterator(CORPUS, trainer)
        return backend
    # As transformers converts SentencePiece models: a space is prepended to the text but not after
    # added tokens, merges may cross words, and unknown characters fall back to bytes.
    trained = Tokenizer(BPE())
    trained.pre_tokenizer = pre_tokenizers.Metaspace()
    trained.train_from_iterator(CORPUS, BpeTrainer(vocab_size=110, show_progress=False))
    model = json.loads(trained.to_str())["model"]
    pieces = [*model["vocab"], *(f"<0x{byte:02X}>" for byte in range(256))]
    vocabulary = {piece: index for index, piece in enumerate(pieces)}
    backend = Tokenizer(BPE(vocabulary, [tuple(m) for m in model["merges"]], byte_fallback=True))
    backend.pre_tokenizer = pre_tokenizers.Metaspace(prepend_scheme="first", split=False)
    backend.decoder = decoders.Sequence(
        [decoders.Replace("▁", " "), decoders.ByteFallback(), decoders.Fuse()]
    )
    return backend


def make_chat_tokenizer(family, kind="byte_level"):
    """Build a new tokenizer with the template and the special tokens of one of `FAMILIES`."""
    template, bos, eos, special, words = FAMILIES[family]
    backend = make_backend(kind)
    names = dict.fromkeys(name for name in (bos, eos, *special) if name)
    backend.add_special_tokens(
        [AddedToken(name, rstrip=family == "phi", normalized=False) for name in names]
    )
    backend.add_tokens([AddedToken(word, normalized=False) for word in words])
    return PreTrainedTokenizerFast(
        tokenizer_object=backend, bos_token=bos, eos_token=eos, chat_template=template
    )


chat_tokenizer = cache(make_chat_tokenizer)
"""The same, but shared between tests, which must not change it."""
