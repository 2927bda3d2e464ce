"""Checks that llama.cpp gives an export the same prompts and greedy answers as transformers.

    python tools/check_llama_cpp.py --converter llama/bin/convert_hf_to_gguf.py \\
        --server llama/bin/llama-server [--model DIR]

Without `--model`, it first trains SmolLM2-135M-Instruct for two steps with a new chat template,
while the old one stays in `tokenizer_config.json`. The converter needs the `gguf` package. The exit
status is 1 if anything differs.
"""

import argparse
import json
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import torch
import yaml
from transformers import AutoModelForCausalLM, AutoTokenizer

from megadistill.models.resolve import resolve_model

BASE = "HuggingFaceTB/SmolLM2-135M-Instruct@12fd25f77366fa6b3b4b768ec3050bf629380bac"
TEMPLATE = (
    "{% for message in messages %}"
    "{{ '<|im_start|>' + message.role + ':\\n' + message.content + '<|im_end|>\\n' }}"
    "{% endfor %}"
    "{% if add_generation_prompt %}{{ '<|im_start|>assistant:\\n' }}{% endif %}"
)
ROWS = (
    {"prompt": "What is the capital of Peru?", "answer": "The capital of Peru is Lima."},
    {"prompt": "Name a prime number.", "answer": "Seven is a prime number."},
    {"prompt": "What color is snow?", "answer": "Snow is white."},
    {"prompt": "How many legs has a spider?", "answer": "A spider has eight legs."},
)
Chat = list[dict[str, str]]
CHATS: tuple[Chat, ...] = (
    [{"role": "user", "content": "What is the capital of France?"}],
    [
        {"role": "system", "content": "You are a careful teacher."},
        {"role": "user", "content": "Explain in three sentences why the sky is blue."},
    ],
    [
        {"role": "user", "content": "A café sold 1,204 croissants today."},
        {"role": "assistant", "content": "That is a good day."},
        {"role": "user", "content": "What did it sell?"},
    ],
)
MAX_TOKENS = 48
START_SECONDS = 300
HOST = "127.0.0.1"


@dataclass(frozen=True, slots=True, kw_only=True)
class Reply:
    """One program's prompt and greedy answer for a chat."""

    prompt: str
    prompt_ids: list[int]
    answer_ids: list[int]
    """The sampled tokens, including the one at which the program stopped."""


def train_export(work: Path) -> Path:
    """Train a copy of the base model with `TEMPLATE`, and return the export."""
    student = shutil.copytree(resolve_model(BASE), work / "student")
    (student / "chat_template.jinja").write_text(TEMPLATE, encoding="utf-8")
    rows = work / "rows.jsonl"
    rows.write_text("".join(json.dumps(row) + "\n" for row in ROWS), encoding="utf-8")
    source = {"kind": "file", "path": str(rows), "answer": "answer"}
    config = {
        "name": "llama_cpp",
        "runs_dir": str(work / "runs"),
        "device": "cpu",
        "precision": "fp32",
        "steps": 2,
        "student": {"path": str(student)},
        "algorithm": {"kind": "sft", "pool": "facts", "max_tokens": 128},
        "data": {"pools": {"facts": {"sources": [source]}}, "heldout_fraction": 0},
        "batch": {"size": 2, "micro_batch_tokens": 128},
        "optimizer": {"lr": 5e-5, "warmup_steps": 0},
        "evaluate": {"every": 0},
        "checkpoint": {"export_dir": str(work / "export")},
        "log": {"wandb": "off"},
    }
    file = work / "run.yaml"
    file.write_text(yaml.safe_dump(config), encoding="utf-8")
    subprocess.run([sys.executable, "-m", "megadistill", "train", file], check=True)
    return work / "export"


def request(port: int, path: str, body: object = None) -> Any:
    """Call llama.cpp's server. Raises `ConnectionError` unless it succeeds."""
    connection = HTTPConnection(HOST, port, timeout=START_SECONDS)
    try:
        method = "GET" if body is None else "POST"
        connection.request(method, path, None if body is None else json.dumps(body))
        response = connection.getresponse()
        if response.status != 200:
            raise ConnectionError(f"{path}: {response.read().decode()}")
        return json.load(response)
    finally:
        connection.close()


@contextmanager
def serving(server: Path, gguf: Path) -> Iterator[int]:
    """Run llama.cpp's server in fp32, and yield its port."""
    with socket.create_server((HOST, 0)) as probe:
        port = probe.getsockname()[1]
    command = [str(server), "-m", str(gguf), "--host", HOST, "--port", str(port), "--jinja"]
    command += ["-c", "512", "-ctk", "f32", "-ctv", "f32", "-fa", "off"]
    command += ["-t", str(torch.get_num_threads())]
    log = gguf.with_suffix(".log")
    with log.open("w") as out, subprocess.Popen(command, stdout=out, stderr=out) as process:
        try:
            deadline = time.monotonic() + START_SECONDS
            while True:
                with suppress(ConnectionError):
                    request(port, "/health")
                    break
                if process.poll() is not None or time.monotonic() > deadline:
                    raise RuntimeError(f"{server} did not start:\n{log.read_text()[-2000:]}")
                time.sleep(0.5)
            yield port
        finally:
            process.terminate()


def llama_cpp_reply(port: int, chat: Chat) -> Reply:
    """Answer with the template, tokenizer and stop tokens of the GGUF file."""
    prompt = request(port, "/apply-template", {"messages": chat})["prompt"]
    prompt_ids = request(port, "/tokenize", {"content": prompt, "add_special": True})["tokens"]
    sampling = {"temperature": 0, "n_predict": MAX_TOKENS, "return_tokens": True}
    answer_ids = request(port, "/completion", {"prompt": prompt, **sampling})["tokens"]
    return Reply(prompt=prompt, prompt_ids=prompt_ids, answer_ids=answer_ids)


def count_differences(directory: Path, replies: list[Reply]) -> int:
    """Print how transformers answers each chat, and count the replies that differ from that."""
    tokenizer = AutoTokenizer.from_pretrained(directory)
    model: Any = AutoModelForCausalLM.from_pretrained(directory, dtype=torch.float32)
    differences = 0
    for chat, reply in zip(CHATS, replies, strict=True):
        prompt = str(
            tokenizer.apply_chat_template(chat, add_generation_prompt=True, tokenize=False)
        )
        prompt_ids = tokenizer.encode(prompt, add_special_tokens=False)
        ids_BT = model.generate(
            torch.tensor([prompt_ids]),
            do_sample=False,
            repetition_penalty=1.0,
            max_new_tokens=MAX_TOKENS,
        )
        answer_ids = ids_BT[0, len(prompt_ids) :].tolist()
        print(f"\nPrompt, {len(prompt_ids)} tokens: {prompt!r}")
        print(f"Answer, {len(answer_ids)} tokens: {tokenizer.decode(answer_ids)!r}")
        # llama.cpp leaves a BOS token out of the text if its tokenizer adds one.
        texts = {reply.prompt, f"{tokenizer.bos_token}{reply.prompt}"}
        if prompt in texts and (reply.prompt_ids, reply.answer_ids) == (prompt_ids, answer_ids):
            print("llama.cpp gives the same tokens.")
        else:
            differences += 1
            print(f"llama.cpp differs. Prompt, {len(reply.prompt_ids)} tokens: {reply.prompt!r}")
            print(f"Answer: {tokenizer.decode(reply.answer_ids)!r}")
    return differences


def main() -> int:
    """Convert an export, run it in both programs, and return the exit status."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--converter", type=Path, required=True, help="convert_hf_to_gguf.py")
    parser.add_argument("--server", type=Path, required=True, help="llama-server")
    parser.add_argument("--model", type=Path, help="an existing export to check")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as temporary:
        work = Path(temporary)
        directory = arguments.model or train_export(work)
        gguf = work / "model.gguf"
        options = ["--outfile", str(gguf), "--outtype", "f32"]
        subprocess.run([sys.executable, arguments.converter, directory, *options], check=True)
        with serving(arguments.server, gguf) as port:
            replies = [llama_cpp_reply(port, chat) for chat in CHATS]
        differences = count_differences(directory, replies)
    print(f"\n{len(CHATS) - differences} of {len(CHATS)} chats are identical.")
    return 1 if differences else 0


if __name__ == "__main__":
    sys.exit(main())
