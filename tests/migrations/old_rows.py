"""Rows that version 0.2 read incompletely. Run by that release, it records what it made of them."""

import json
import os
import sys
import tempfile
from pathlib import Path

from tokenizers import Tokenizer
from tokenizers.models import BPE
from transformers import PreTrainedTokenizerFast

TOOLS = [{"type": "function", "function": {"name": "f", "parameters": {}}}]
CALL = {"type": "function", "function": {"name": "f", "arguments": "{}"}}


def _chat(number, *middle, **last):
    answer = {"role": "assistant", "content": f"a{number}", **last}
    return [{"role": "user", "content": f"q{number % 6}"}, *middle, answer]


def _tool_turns(number):
    return {"role": "assistant", "tool_calls": [CALL]}, {"role": "tool", "content": f"r{number}"}


def _follow_up(number, reply="ok"):
    return {"role": "assistant", "content": reply}, {"role": "user", "content": f"m{number % 3}"}


ROWS = {
    "plain": lambda n: {"messages": _chat(n)},
    # The first duplicates now exceed the length limit, but still decide the side of the others.
    "system": lambda n: {"messages": _chat(n), "system": f"s{n} " * (60 if n < 6 else 1)},
    "history": lambda n: {"instruction": f"q{n % 6}", "output": "a", "history": [[f"h{n}", "b"]]},
    "tools": lambda n: {"messages": _chat(n, *_tool_turns(n)), "tools": TOOLS * (n == 0)},
    "weights": lambda n: {"messages": _chat(n, *_follow_up(n), weight=n % 2)},
    "reasoning": lambda n: {"messages": _chat(n, reasoning_content="hm")},
    "special": lambda n: {"messages": _chat(n, *_follow_up(n, "[THINK]ok<|end|>"))},
}
"""For each kind of data, a function from the row number to the row."""
NUM_ROWS = 24
DATA = {
    "max_prompt_tokens": 120,
    "heldout_fraction": 0.4,
    "pools": {
        "p": {"sources": [{"kind": "file", "path": "./rows.jsonl", "row": {"format": "auto"}}]}
    },
}
TEMPLATE = (
    "{% for turn in messages %}{{ turn.role }}:{{ turn.content }}"
    "{% for call in turn.tool_calls or [] %}{{ call.function.name }}{% endfor %}<|end|>{% endfor %}"
    "{% if add_generation_prompt %}assistant:{% endif %}"
)


def write_rows(kind):
    rows = map(ROWS[kind], range(NUM_ROWS))
    Path("rows.jsonl").write_text("".join(json.dumps(row) + "\n\n" for row in rows))


def read_rows(data, **options):
    """Return the pool and the manifest of a data config, with one token per ASCII character."""
    from megadistill.data.manifest import manifest
    from megadistill.data.pools import make_pools

    backend = Tokenizer(BPE({chr(code): code for code in range(128)}, []))
    backend.add_special_tokens(["<|end|>", "[THINK]"])
    tokenizer = PreTrainedTokenizerFast(
        tokenizer_object=backend, eos_token="<|end|>", chat_template=TEMPLATE
    )
    pools = make_pools(data, tokenizer, 0, ["p"], max_answered=160, **options)
    return pools["p"], manifest(data, tokenizer, pools)


def record(kind):
    from megadistill.config.schema import DataConfig

    write_rows(kind)
    pool, marks = read_rows(DataConfig.model_validate(DATA))
    relative = {key.replace(str(Path.cwd()), "."): value for key, value in marks.items()}
    return {"heldout": " ".join(prompt.id for prompt in pool.heldout), "manifest": relative}


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        os.chdir(directory)
        text = json.dumps({kind: record(kind) for kind in ROWS}, indent=1)
    Path(sys.argv[1]).write_text(text + "\n")
