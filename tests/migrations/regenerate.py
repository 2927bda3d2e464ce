"""Regenerate the snapshots and stored directories in `releases/` by running the releases' own code.

    python -m tests.migrations.regenerate [VERSION ...]

This needs the git history, vLLM and Megatron-Core, and takes several minutes per release. To cover
a new release, add it to `support.RELEASES` and `support.STOPPED_RUNS`, and run this script for it.
The archives of `recover` and `specialize` before 0.8 are not regenerated (see
`simulated_pipelines.py`).
"""

import io
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import tarfile
import tempfile
import time
import zlib
from decimal import Decimal
from pathlib import Path

import yaml

from tests.migrations.examples import write_examples
from tests.migrations.support import (
    FIXTURES,
    HERE,
    RELEASES,
    STOPPED_RUNS,
    ScriptedEndpoint,
    upgrade_config,
)

REPOSITORY = Path(__file__).parents[2]
WORDS = [f"word{index}" for index in range(24)]
DROPPED = ("*.log", "*.png", "*.html", "*.svg", "*.pdf", "token", "lock", "running", "weights/*")
"""Files that no command reads back, or that are recreated on demand."""

LONG_RUN = ["steps=30", "checkpoint.keep=1"]

LIVEBENCH = """mkdir -p data/math
echo '{"question_id": "a", "category": "math", "task": "sums", "score": 0.5, "model": "remote"}' \\
    > data/math/ground_truth_judgment.jsonl
"""
"""A stand-in for LiveBench's command. It is run with sh, whose path is the same everywhere."""


def write_models(work):
    """Write two tiny Llama models with one tokenizer, and a tiny sentence encoder."""
    import torch
    from transformers import BertConfig, BertModel, LlamaConfig, LlamaForCausalLM

    from tests.helpers.tiny import make_tokenizer

    tokenizer = make_tokenizer([" ".join(WORDS)])
    torch.manual_seed(0)
    config = LlamaConfig(
        vocab_size=len(tokenizer),
        hidden_size=16,
        intermediate_size=16,
        num_hidden_layers=1,
        num_attention_heads=1,
        head_dim=32,  # the smallest that vLLM runs on a CPU
        max_position_embeddings=512,
        tie_word_embeddings=True,
        initializer_range=0.1,
        eos_token_id=tokenizer.eos_token_id,
        bos_token_id=None,
    )
    for name in ("general", "domain"):
        LlamaForCausalLM(config).save_pretrained(work / "models" / name)
        tokenizer.save_pretrained(work / "models" / name)
    encoder = BertConfig(
        vocab_size=len(tokenizer),
        hidden_size=8,
        intermediate_size=8,
        num_hidden_layers=1,
        num_attention_heads=1,
        max_position_embeddings=128,
    )
    BertModel(encoder).save_pretrained(work / "models" / "encoder")
    tokenizer.pad_token = "<unk>"
    tokenizer.save_pretrained(work / "models" / "encoder")


def write_data(work):
    """Write question-answer pairs and multiple-choice questions made of the tokenizer's words."""

    def text(start, length):
        return " ".join(WORDS[(start + 5 * place) % len(WORDS)] for place in range(length))

    pairs = [{"id": f"q{n}", "question": text(n, 4), "answer": text(3 * n, 5)} for n in range(20)]
    options = dict(zip("ABCD", WORDS, strict=False))
    files = {
        "pairs": pairs,
        "prompts": [{"id": p["id"], "prompt": p["question"], "answer": p["answer"]} for p in pairs],
        "chats": [
            {
                "messages": [
                    {"role": role, "content": text(n + 7 * place, 3)}
                    for place, role in enumerate(["user", "assistant"] * 2)
                ]
            }
            for n in range(20)
        ],
        "choices": [
            p | {"options": options, "answer_idx": "AB"[n % 2]} for n, p in enumerate(pairs)
        ],
    }
    for name, rows in files.items():
        (work / f"{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    (work / "LiveBench" / "livebench").mkdir(parents=True, exist_ok=True)
    (work / "LiveBench" / "livebench" / "run_livebench.py").write_text(LIVEBENCH)


def write_configs(work, url):
    """Write configs that every release reads."""
    general, domain = f"{HERE}/models/general", f"{HERE}/models/domain"
    common = {"runs_dir": f"{HERE}/runs", "device": "cpu"}
    pool = {"sources": [{"kind": "file", "path": f"{HERE}/prompts.jsonl", "answer": "answer"}]}
    data = {"max_prompt_tokens": 32, "heldout_fraction": 0.2, "pools": {"words": pool}}
    endpoint = {"kind": "endpoint", "base_url": url, "model": "scripted"}
    run = common | {
        "steps": 4,
        "precision": "fp32",
        "student": {"path": domain},
        "data": data,
        "batch": {"size": 4, "micro_batch_tokens": 64},
        "optimizer": {"lr": 0.01},
        "checkpoint": {"every": 2, "keep": 2},
        "log": {"wandb": "off"},
    }
    heldout = {"pool": "words", "teacher": "general", "prompts": 2, "max_tokens": 6}
    served = {"kind": "serve", "max_model_len": 128, "precision": "fp32"}
    configs = {
        "sft": run | {"algorithm": {"kind": "sft", "pool": "words"}},
        "camopd": run
        | {
            "teachers": {"general": {"path": general}, "domain": {"path": domain}},
            "algorithm": {
                "kind": "camopd",
                "schedule": {"general": 2, "domain": 1},
                "general": {"pool": "words", "teacher": "general", "scale": 2.0},
                "domain": {"pool": "words", "teacher": "domain"},
            },
            "rollout": {"max_tokens": 8, "max_num_seqs": 8},
            "evaluate": {"every": 2, "heldout": {"general": heldout}},
        },
        "refine": common
        | {
            "input": {"path": f"{HERE}/pairs.jsonl", "limit": 6},
            "rewrite": {"model": general, "max_tokens": 64, "max_prompt_tokens": 256},
            "filter": {"encoder": f"{HERE}/models/encoder", "tau": 0.1},
            "models": {"strong": endpoint},
            "fusion": {"model": "strong", "judges": ["strong"]},
            "diagnose": {"sample": 4, "base_max_tokens": 8, "examples": 1},
            "shards": {"block": 2},
        },
        "eval": common
        | {
            "systems": {"local": served | {"path": domain}, "remote": endpoint},
            "models": {"judge": endpoint, "general": served | {"path": general}},
            "benchmarks": {
                "d_acc": {"path": f"{HERE}/pairs.jsonl", "limit": 4, "judge": "judge"}
                | {"max_tokens": 8},
                "medqa": {"path": f"{HERE}/choices.jsonl", "limit": 4, "max_tokens": 8},
            },
            "signals": {"kl": {"kind": "forward_kl", **heldout}},
            "data": data,
            "shards": {"block": 2, "concurrency": 1},
        },
        "livebench": common
        | {
            "systems": {"remote": endpoint},
            "benchmarks": {},
            "external": {"livebench": {"checkout": f"{HERE}/LiveBench", "python": "/bin/sh"}},
            "sandbox": "none",
        },
        "prepare": {
            "output_dir": f"{HERE}/prepared",
            "recipe": {
                "kind": "mixture",
                "prompts": "question",
                "parts": {
                    "words": {
                        "count": 4,
                        "source": {"files": [f"{HERE}/choices.jsonl"], "licence": "none"},
                        "row": {"format": "choices", "id": "id", "answer": "answer_idx"},
                    }
                },
            },
        },
        "campaign": {
            "runs_dir": f"{HERE}/runs",
            "stages": {
                "data": {"verb": "prepare", "config": "prepare.yaml", "inputs": ["choices.jsonl"]},
                "train": {"verb": "train", "config": "sft.yaml", "needs": ["data"]},
                "more": {
                    "verb": "prepare",
                    "config": "prepare.yaml",
                    "args": ["name=more"],
                    "needs": ["train"],
                },
            },
        },
        "study": {
            "runs_dir": f"{HERE}/runs",
            "methods": {"sft": ["sft.yaml"]},
            "args": ["steps=2", "evaluate={every: 2, answers: {words: {pool: words, prompts: 2}}}"],
            "seeds": [0],
            "trade": ["words/nll", "words/nll"],
        },
    }
    stages = configs["campaign"]["stages"]
    longer = {"train": stages["train"] | {"args": ["name=stopped_stage", *LONG_RUN]}}
    configs["stopped_campaign"] = configs["campaign"] | {"stages": stages | longer}
    configs["stopped_study"] = configs["study"] | {"args": configs["study"]["args"] + LONG_RUN}
    for name, tree in configs.items():
        (work / f"{name}.yaml").write_text(yaml.safe_dump({"name": name} | tree, sort_keys=False))


def write_lenient_inputs(work):
    """Write a run that only lenient rules accept, and give `data.keep_thinking` each value.

    The run trains a thinking model on plain answers. Half of its rows are too long, and most rows
    of its validation pool are trained on.
    """
    from transformers import AutoConfig, LlamaForCausalLM

    from tests.helpers.chat_templates import make_chat_tokenizer

    tokenizer = make_chat_tokenizer("qwen3")
    sizes = {"vocab_size": len(tokenizer), "eos_token_id": tokenizer.eos_token_id}
    model = LlamaForCausalLM(AutoConfig.from_pretrained(work / "models" / "domain", **sizes))
    for part in (model, tokenizer):
        part.save_pretrained(work / "models" / "thinking")
    rows = [
        {"prompt": f"tide {n}" + " is high" * 40 * (n % 2), "answer": "noon"} for n in range(44)
    ]
    pools = {}
    for name, chosen in (("words", rows[:40]), ("validation", rows[24::2])):
        (work / f"{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in chosen))
        source = {"kind": "file", "path": f"{HERE}/{name}.jsonl", "answer": "answer"}
        pools[name] = {"sources": [source], "heldout": name == "validation"}
    lenient = {
        "include": "sft.yaml",
        "student": {"path": f"{HERE}/models/thinking"},
        "data": {"pools": pools},
        "evaluate": {"every": 10, "answers": {"validation": {"pool": "validation", "prompts": 2}}},
    }
    (work / "lenient.yaml").write_text(yaml.safe_dump(lenient))

    for name, value in (
        ("stopped_campaign", "false"),
        ("study", "false"),
        ("stopped_study", "true"),
    ):
        tree = yaml.safe_load((work / f"{name}.yaml").read_text())
        tree.get("stages", {"train": tree})["train"]["args"].append(f"data.keep_thinking={value}")
        (work / f"{name}.yaml").write_text(yaml.safe_dump(tree, sort_keys=False))
    for name in ("camopd", "eval"):
        tree = yaml.safe_load((work / f"{name}.yaml").read_text())
        tree["data"]["keep_thinking"] = False
        (work / f"{name}.yaml").write_text(yaml.safe_dump(tree, sort_keys=False))


def start_release(source, work, *arguments):
    """Start Python in `work` with the release in `source` first on the path."""
    environment = os.environ | {"PYTHONPATH": str(source), "OMP_NUM_THREADS": "1"}
    return subprocess.Popen([sys.executable, *arguments], cwd=work, env=environment)


def run_release(source, work, *arguments):
    code = start_release(source, work, *arguments).wait()
    assert code == 0, arguments


def interrupt_release(source, work, words, is_halfway):
    """Run a command, and press Ctrl-C as soon as `is_halfway()` is true."""
    with start_release(source, work, "-m", "megadistill", *words) as process:
        while not is_halfway():
            assert process.poll() is None, words
            time.sleep(0.01)
        process.send_signal(signal.SIGINT)


def write_stopped_work(source, work):
    """Interrupt a campaign and a study in training, and the other kinds amid their requests."""
    for command, run in (("campaign", "stopped_stage"), ("study", "stopped_study/**")):
        words = [command, f"stopped_{command}.yaml", "--local"]
        files = f"runs/{run}/checkpoints/*/WHOLE"
        interrupt_release(source, work, words, lambda files=files: any(work.glob(files)))
    requests = {
        "refine": (5, "models.strong"),
        "eval": (3, "systems.remote", "models.judge"),
    }
    for command, (max_replies, *models) in requests.items():
        with ScriptedEndpoint() as endpoint:
            endpoint.max_replies = max_replies
            words = [command, f"{command}.yaml", f"name=stopped_{command}"]
            words += [f"{key}={{base_url: '{endpoint.url}', concurrency: 1}}" for key in models]
            interrupt_release(
                source, work, words, lambda one=endpoint: len(one.prompts) > one.max_replies
            )


def write_stopped_run(version, source, work):
    """Interrupt a run, and also store the metrics with which the release then finishes it."""
    run = work / "runs" / "stopped"
    interrupt_release(source, work, STOPPED_RUNS[version], lambda: any(run.glob("checkpoints/*")))
    assert any(run.glob("checkpoints/*/WHOLE"))
    assert not (run / "export").exists(), "the run ended before the signal"
    copy = shutil.copytree(run, work / "copy")
    run_release(source, work, "-m", "megadistill", *STOPPED_RUNS[version])
    (run / "metrics.jsonl").rename(work / "resumed_metrics.jsonl")
    shutil.rmtree(run)
    copy.rename(run)


def write_directories(version, source, work):
    """Have the release write one directory of each kind."""
    commands = [
        ["campaign", "campaign.yaml", "--local"],
        ["train", "camopd.yaml"],
        ["refine", "refine.yaml"],
        ["eval", "eval.yaml"],
        ["eval", "livebench.yaml"],
    ]
    if version != "0.1":
        commands.append(["study", "study.yaml", "--local"])
    write_models(work)
    write_data(work)
    with ScriptedEndpoint() as endpoint:
        write_configs(work, endpoint.url)
        if version >= "0.8":
            for file in work.glob("*.yaml"):
                upgrade_config(file)
            write_lenient_inputs(work)
        for words in commands:
            run_release(source, work, "-m", "megadistill", *words)


def relocate_checkpoints(work):
    """Replace `work` in the path that checkpoints record for the student, and in their checksums."""
    for file in work.rglob("checkpoints/*/student.json"):
        whole = file.with_name("WHOLE")
        content = file.read_bytes().replace(str(work).encode(), HERE.encode())
        file.write_bytes(content)
        manifest = json.loads(whole.read_text())
        manifest["sizes"][file.name] = len(content)
        manifest["crc32"][file.name] = f"{zlib.crc32(content):08x}"
        whole.write_text(json.dumps(manifest))


def pack(work, archive):
    """Archive `work` without anything that identifies this machine.

    The mtimes are kept exactly, because megadistill recognizes its own files by them. Copies of a
    file become links.
    """
    originals = {}
    replacements = {str(work): HERE, f'"{socket.gethostname()}"': '"node"'}
    with tarfile.open(archive, "w:xz", preset=9) as tar:
        for file in sorted(work.rglob("*")):
            if not file.is_file() or any(file.match(pattern) for pattern in DROPPED):
                continue
            content = file.read_bytes()
            if (
                file.suffix in (".json", ".jsonl", ".yaml", ".md")
                and "checkpoints" not in file.parts
            ):
                for old, new in replacements.items():
                    content = content.replace(old.encode(), new.encode())
            for private in (work.parent, REPOSITORY, Path(sys.prefix), f"{Path.home()}/"):
                assert str(private).encode() not in content, f"{file} mentions {private}"
            member = tarfile.TarInfo(str(file.relative_to(work)))
            mtime_ns = file.stat().st_mtime_ns
            original = originals.setdefault((content, mtime_ns), member.name)
            if original == member.name:
                member.size = len(content)
                member.pax_headers = {"mtime": str(Decimal(mtime_ns) / 10**9)}
            else:
                member.type = tarfile.LNKTYPE
                member.linkname = original
            tar.addfile(member, io.BytesIO(content))


def write_snapshots(version, source, work):
    """Record the release's shipped configs and, for the last release, what its manual shows."""
    scripts = Path(__file__).parent
    run_release(source, source, scripts / "resolved_configs.py", work / "resolved_configs.json")
    if version == max(RELEASES):
        write_examples(version, source)
        names = FIXTURES / f"{version}-names.json"
        run_release(source, source, scripts / "documented_names.py", names)
    if version == "0.2":
        run_release(source, source, scripts / "old_rows.py", FIXTURES / "0.2-old_rows.json")
    ignored = shutil.ignore_patterns("*.json", "*.md")
    shutil.copytree(source / "configs", work / "configs", ignore=ignored)


def write_commands(version, source, work):
    """Have the release write finished and stopped directories of `diagnose` and `convert fit`."""
    work.mkdir()
    run_release(source, work, Path(__file__).with_name("scripted_commands.py"))
    pack(work, FIXTURES / f"{version}-commands.tar.xz")


def write_pipelines(version, source, work):
    """Have the release write finished and stopped directories of `recover` and `specialize`."""
    work.mkdir()
    script = Path(__file__).with_name("recorded_pipelines.py")
    run_release(source, work, script, FIXTURES / f"{version}-pipelines.json")
    pack(work, FIXTURES / f"{version}-pipelines.tar.xz")


def regenerate(version, scratch):
    source, work = scratch / "source", scratch / "work"
    work.mkdir()
    command = ["git", "archive", RELEASES[version]]
    archive = subprocess.run(command, cwd=REPOSITORY, check=True, capture_output=True).stdout
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        tar.extractall(source)
    write_snapshots(version, source, work)
    write_directories(version, source, work)
    if version in STOPPED_RUNS:
        write_stopped_run(version, source, work)
    if version >= "0.7":
        write_stopped_work(source, work)
        relocate_checkpoints(work)
    pack(work, FIXTURES / f"{version}-directories.tar.xz")
    if version not in ("0.1", "0.2", "0.3"):
        write_commands(version, source, scratch / "commands")
    if version >= "0.8":
        write_pipelines(version, source, scratch / "pipelines")


if __name__ == "__main__":
    for release in sys.argv[1:] or RELEASES:
        with tempfile.TemporaryDirectory() as directory:
            regenerate(release, Path(directory).resolve())
