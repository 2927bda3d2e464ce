"""Small tokenizers of the kinds that real models use, which cut the same text differently."""

import json
import random

from tokenizers import Tokenizer, decoders, normalizers, pre_tokenizers, processors
from tokenizers.models import BPE
from tokenizers.trainers import BpeTrainer
from transformers import PreTrainedTokenizerFast

TEXTS = [
    "the teacher reads the answer and the student writes the next answer",
    "naïve café, déjà vu: 你好世界 你好 🙂🙂 and then 12345 more things",
    "there is nothing in the other thing that the student should not read",
]
CHATML = (
    "{% for m in messages %}<|start|>{{ m['role'] }}\n{{ m['content'] }}<|end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|start|>assistant\n{% endif %}"
)
HEADERS = (
    "<bos>{% for m in messages %}<head>{{ m['role'] }}</head>{{ m['content'] }}<eot>{% endfor %}"
    "{% if add_generation_prompt %}<head>assistant</head>{% endif %}"
)
INST = (
    "<s>{% for m in messages %}{% if m['role'] == 'assistant' %} {{ m['content'] }} </s>"
    "{% else %}[INST] {{ m['content'] }} [/INST]{% endif %}{% endfor %}"
)


def byte_level(size=330, texts=TEXTS, *, headers=False, normalizer=None):
    """Build a byte-level BPE like Qwen's or, with `headers` and a start token, like Llama 3's."""
    backend = Tokenizer(BPE())
    backend.normalizer = normalizer
    backend.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    backend.decoder = decoders.ByteLevel()
    alphabet = pre_tokenizers.ByteLevel.alphabet()
    trainer = BpeTrainer(vocab_size=size, initial_alphabet=alphabet, show_progress=False)
    backend.train_from_iterator(texts, trainer)
    controls = ["<bos>", "<head>", "</head>", "<eot>"] if headers else ["<|start|>", "<|end|>"]
    backend.add_special_tokens([*controls, "[TOOL]"])
    backend.add_tokens(["</think>", *(() if headers else ("<call>",))])
    if headers:
        start = [("<bos>", backend.token_to_id("<bos>"))]
        backend.post_processor = processors.TemplateProcessing("<bos> $A", special_tokens=start)
    return PreTrainedTokenizerFast(
        tokenizer_object=backend,
        eos_token=controls[-1],
        chat_template=HEADERS if headers else CHATML,
    )


def sentencepiece():
    """Build a BPE like Llama 2's: byte fallback, a space before every text, and a start token."""
    trained = Tokenizer(BPE())
    trained.pre_tokenizer = pre_tokenizers.Metaspace()
    trained.train_from_iterator([TEXTS[0], "你 é"], BpeTrainer(vocab_size=60, show_progress=False))
    model = json.loads(trained.to_str())["model"]
    names = ["<unk>", "<s>", "</s>", *(f"<0x{byte:02X}>" for byte in range(256)), *model["vocab"]]
    vocabulary = {name: index for index, name in enumerate(names)}
    merges = [tuple(pair) for pair in model["merges"]]
    backend = Tokenizer(BPE(vocabulary, merges, unk_token="<unk>", byte_fallback=True))
    backend.pre_tokenizer = pre_tokenizers.Metaspace(prepend_scheme="first", split=False)
    backend.decoder = decoders.Sequence(
        [
            decoders.Replace("▁", " "),
            decoders.ByteFallback(),
            decoders.Fuse(),
            decoders.Strip(left=1),
        ]
    )
    backend.add_special_tokens(names[:3])
    backend.post_processor = processors.TemplateProcessing("<s> $A", special_tokens=[("<s>", 1)])
    return PreTrainedTokenizerFast(
        tokenizer_object=backend, unk_token="<unk>", eos_token="</s>", chat_template=INST
    )


def composing():
    """Build a byte-level BPE that normalizes to NFC, so its tokens may not spell the text."""
    return byte_level(300, headers=True, normalizer=normalizers.NFC())


def permuted(tokenizer, seed=0):
    """Shuffle the IDs of a tokenizer's model. Return the new tokenizer and each old ID's new one."""
    description = json.loads(tokenizer.backend_tokenizer.to_str())
    vocabulary = description["model"]["vocab"]
    new_ids = list(range(len(tokenizer)))
    random.Random(seed).shuffle(new_ids)
    vocabulary |= {token["content"]: token["id"] for token in description["added_tokens"]}
    description["model"]["vocab"] = {name: new_ids[old] for name, old in vocabulary.items()}
    for token in description["added_tokens"]:
        token["id"] = new_ids[token["id"]]
    description["added_tokens"].sort(key=lambda token: token["id"])
    shuffled = PreTrainedTokenizerFast(
        tokenizer_object=Tokenizer.from_str(json.dumps(description)),
        eos_token=tokenizer.eos_token,
        chat_template=tokenizer.chat_template,
    )
    return shuffled, new_ids
