"""Mock copies of the repositories that the shipped recipes read.

Commits, file names, fields and the notation of values follow the published repositories and the code that built
them (UCSC-VLAA/MedReason, UCSC-VLAA/m1 and Neph0s/CoSER on GitHub). The texts are random words, and no real row is
included. Nothing here is derived from the recipes, so that a wrong recipe fails.
"""

import csv
import io
import json
import random
import tempfile
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import yaml

Rows = list[dict[str, Any]]
VOCABULARY = (
    "acid angle artery blood bone carbon cell circle current dose energy enzyme fever field force graph heart "
    "kidney lens light liver lung mass matrix nerve number orbit oxygen pain pressure prime protein pulse rate "
    "salt series signal skin sum tissue vector vein virus volume water wave"
)
GOLD = "GOLDEN"
"""Occurs in answers, explanations and reasoning, and never in a prompt."""
UNKNOWN_COMMIT = "0" * 40
"""For repositories that the recipes read at `main`."""
NEMOTRON = "nvidia/Nemotron-Post-Training-Dataset-v1"
NEMOTRON_SHARDS = {"chat": 8, "code": 183, "math": 159, "stem": 660, "tool": 13}
NEMOTRON_BYTES = 203_000_000_000
LIVEBENCH_COMMITS = {
    "coding": "a958549fdd8aa57be0a3fafe7b205ffc160ed5f4",
    "data_analysis": "31b9661ff678df9958e2f7fa228427f4c858c1a1",
    "instruction_following": "0868379c4b5cf62aeacaf8be4f08fced815c81bb",
    "language": "3ada32a2e53d5e04e57fa503384cb85ce9116c40",
    "math": "bb66571c8ccf32d3df9e6f48b920d3770ff4aacb",
    "reasoning": "6fc6498a5dfba553f69f4413feabade1f1a2d384",
}
ONLY_TRAIN = "data/train-00000-of-00001.parquet"
ONLY_TEST = "data/test-00000-of-00001.parquet"


@dataclass(frozen=True)
class Repository:
    """One commit of a data set or a model."""

    name: str
    commit: str
    files: Mapping[str, bytes | Callable[[], Rows]]
    """Path -> the content, or a function that makes the rows of the format that the suffix names."""
    sizes: Mapping[str, int] = field(default_factory=dict)
    """Published sizes in bytes, which the listing shows instead of the mock's."""
    is_gated: bool = False

    @property
    def paths(self) -> list[str]:
        return sorted({"README.md", *self.files})

    def size(self, path: str) -> int:
        return self.sizes.get(path) or len(self.content(path))

    def content(self, path: str) -> bytes:
        source = self.files.get(path, b"A mock.\n")
        return source if isinstance(source, bytes) else _encode(path, source())


def _encode(path: str, rows: Rows) -> bytes:
    if path.endswith(".parquet"):
        buffer = io.BytesIO()
        pq.write_table(pa.Table.from_pylist(rows), buffer, row_group_size=32)
        return buffer.getvalue()
    if path.endswith(".csv"):
        text = io.StringIO()
        writer = csv.DictWriter(text, list(rows[0]))
        writer.writeheader()
        writer.writerows(rows)
        return text.getvalue().encode()
    if path.endswith(".json"):
        return json.dumps(rows, indent=2).encode()
    return "".join(json.dumps(row) + "\n" for row in rows).encode()


def words(key: str, count: int = 10) -> str:
    """Return random words that depend only on `key`."""
    return " ".join(random.Random(key).choices(VOCABULARY.split(), k=count))


def question(key: str) -> str:
    return f"What is the {words(key)}?"


def options(key: str, letters: str = "ABCD") -> dict[str, str]:
    return {letter: words(f"{key}/{letter}", 3) for letter in letters}


def _lines(choices: Mapping[str, str]) -> str:
    return "\n".join(f"{letter}. {text}" for letter, text in choices.items())


def _turn(role: str, content: str, *calls: dict[str, Any]) -> dict[str, Any]:
    return {"role": role, "content": content, "tool_calls": list(calls)}


def nemotron_rows(split: str, shard: int) -> Rows:
    """Chat and code rows lack their prompts, math rows repeat theirs, and a few others are blank."""
    rows = []
    for number in range(90):
        prompt = question(f"{split}/{shard}/{number // 3 if split == 'math' else number}")
        if split == "chat" or (split == "tool" and number % 10 == 0):
            prompt = ""
        elif split == "code" or (split == "stem" and number % 10 == 0):
            prompt = "-"
        elif split == "math" and number < 30:
            prompt = question(f"hmmt/{number // 3}")
        answer = _turn("assistant", f"<think>{GOLD}</think> {GOLD}")
        messages = [_turn("user", prompt), answer]
        metadata = {}
        if split == "tool":
            call = {"id": "0", "type": "function", "function": {"name": "f", "arguments": "{}"}}
            messages[1:1] = [
                _turn("assistant", f"<think>{GOLD}</think>", call),
                _turn("tool", GOLD),
            ]
            metadata = {"tools": [{"type": "function", "function": {"name": "f"}}]}
        rows.append(
            {
                "uuid": f"{split}-{shard}-{number}",
                "license": "CC BY 4.0",
                "generator": "DeepSeek-R1-0528",
                "version": "v1",
                "category": split,
                "reasoning": "on",
                "messages": messages,
                "metadata": json.dumps(metadata),
            }
        )
    return rows


def open_code_rows() -> Rows:
    """A problem has several solutions, which share its id."""
    return [
        {
            "id": f"problem{number // 2}",
            "input": question(f"code/{number // 2}"),
            "output": f"<think>{GOLD}</think> print({number})",
            "source": "codeforces",
            "license": "cc-by-4.0",
            "dataset": "code_contests" if number < 120 else "open-r1/codeforces",
            "split": "train",
            "difficulty": "7",
            "solution": f"print({number})",
        }
        for number in range(160)
    ]


def medmcqa_rows(split: str) -> Rows:
    return [
        {
            "id": f"{split}{number}",
            "question": question(f"medmcqa/{split}/{number}"),
            **{f"op{k.lower()}": text for k, text in options(f"medmcqa/{number}").items()},
            "cop": -1 if split == "test" else number % 4,
            "choice_type": "single",
            "exp": GOLD if number % 2 else None,
            "subject_name": "Anatomy",
            "topic_name": None,
        }
        for number in range(250)
    ]


def medqa_rows(split: str) -> Rows:
    return [
        {
            "question": question(f"medqa/{split}/{number}"),
            "answer": options(f"medqa/{number}")["B"],
            "options": options(f"medqa/{number}"),
            "meta_info": "step1",
            "answer_idx": "B",
            "metamap_phrases": [],
        }
        for number in range(30)
    ]


def medxpertqa_rows() -> Rows:
    rows = []
    for number in range(30):
        choices = options(f"medxpertqa/{number}", "ABCDEFGHIJ")
        inline = " ".join(f"({letter}) {text}" for letter, text in choices.items())
        rows.append(
            {
                "id": f"Text-{number}",
                "question": f"{question(f'medxpertqa/{number}')}\nAnswer Choices: {inline}",
                "options": choices,
                "label": "E",
                "medical_task": "Diagnosis",
                "body_system": "Skeletal",
                "question_type": "Reasoning",
            }
        )
    return rows


def medreason_rows() -> Rows:
    """Each origin writes its options and answers in its own way."""
    rows = []
    for number in range(30):
        choices = options(f"medreason/{number}")
        listed = f"Answer Choices:\n{_lines(choices)}"
        yes_or_no = "Answer Choices:\nA. Yes\nB. No"
        origins = {
            "medmcqa": (listed, f"{choices['C']}. Explanation: {GOLD}"),
            "medqa": (listed, choices["A"]),
            "pubmedqa": (yes_or_no, f"The final decision is: maybe. {GOLD}"),
            "pubmedqa_artificial": (yes_or_no, f"The final decision is: yes. {GOLD}"),
            "pubmedqa_unlabeled": (yes_or_no, GOLD),
            "huatuo": ("", GOLD),
            "MMLU": (listed, choices["B"]),
            "LastHumanity": ("", GOLD),
            "MedXpertQA": ("", f"(E) {GOLD}"),
        }
        for origin, (written, answer) in origins.items():
            rows.append(
                {
                    "dataset_name": origin,
                    "id_in_dataset": number,
                    "question": question(f"{origin.lower()}/{number}"),
                    "answer": answer,
                    "reasoning": GOLD,
                    "options": written,
                }
            )
    return rows


def medical_r1_rows() -> Rows:
    return [
        {
            "question": question(f"r1/{number}"),
            "reasoning (reasoning_content)": GOLD,
            "response (content)": GOLD,
        }
        for number in range(120)
    ]


def m23k_rows() -> Rows:
    """The first rows repeat MedQA's test questions, for the contamination check to find."""
    rows = []
    for number in range(90):
        text = question(f"medqa/test/{number}" if number < 30 else f"m23k/{number}")
        choices = options(f"medqa/{number}")
        if number % 20 == 0:  # as in some of MedQA's rows
            choices["D"] += '\n"'
        if number >= 80:  # PubMedQA puts an abstract first
            text = f"{words(f'abstract/{number}')}.\n{text}"
            choices = {"A": "maybe", "B": "yes", "C": "no"}
        rows.append(
            {
                "answer_idx": 1,
                "source": "GBaker/MedQA-USMLE-4-options",
                "metadata": GOLD,
                "prompt": f"{text}\n{_lines(choices)}",
                "answer_letter": "B",
                "answer_string": choices["B"],
                "reasoning": GOLD,
                "distilled_answer_string": GOLD,
                "text": GOLD,
            }
        )
    return rows


def medquad_rows() -> Rows:
    return [
        {"qtype": "causes", "Question": question(f"medquad/{number}"), "Answer": GOLD * number}
        for number in range(10)
    ]


def coser_rows() -> Rows:
    """Each scene gives a role-play sample, and a next-speaker sample with twice as many turns."""
    rows = []
    for scene in range(2, 10):
        start = {"from": "human", "value": "===Conversation Start===\n\n"}
        role_play = [{"from": "system", "value": f"Play Ada in scene {scene}."}, start]
        task = "Your task is to predict the next speaker for a role-playing game."
        next_speaker = [{"from": "system", "value": task}, start]
        for number in range(2 * scene + 1):
            speaker, role = ("Ben", "human") if number % 2 else ("Ada", "assistant")
            line = f"{speaker}: {words(f'coser/{scene}/{number}')}\n\n"
            role_play.append({"from": role, "value": line})
            next_speaker.append({"from": "assistant", "value": speaker})
            next_speaker.append({"from": "human", "value": line})
        next_speaker.append({"from": "assistant", "value": "<END CHAT>"})
        rows += [{"conversations": role_play}, {"conversations": next_speaker}]
    return rows


def coser_test_rows() -> Rows:
    return [
        {
            "scenario": words("coser/scenario", 20),
            "topic": "a visit",
            "key_characters": [{"name": "Ada", "motivation": "to leave"}],
            "dialogues": [{"character": "Ada", "message": "Good night."}],
            "speaking_characters_w_env": ["Ada"],
            "major_characters": ["Ada"],
            "plot": {"summary": "Ada leaves.", "i_p": 0, "key_characters": [{"name": "Ada"}]},
            "character_profiles": {"Ada": "A guest."},
            "book": "A Visit",
            "i_p": 0,
            "i_c": 0,
            "tag": "id",
        }
    ]


def hmmt_rows() -> Rows:
    return [
        {
            "problem_idx": number + 1,
            "problem": question(f"hmmt/{number}"),
            "answer": "7",
            "problem_type": ["Algebra"],
        }
        for number in range(10)
    ]


def zebralogic_rows() -> Rows:
    solution = {"header": ["House", "Name"], "rows": [["1", "Ada"], ["2", "Ben"]]}
    return [
        {
            "id": "lgp-test-2x2-0",
            "size": "2*2",
            "puzzle": question("zebralogic"),
            "solution": solution,
            "created_at": "2024-07-03T21:21:29",
        }
    ]


def livecodebench_rows() -> Rows:
    tests = json.dumps([{"input": "1\n", "output": "1\n", "testtype": "stdin"}])
    return [
        {
            "question_title": "A title",
            "question_content": question("livecodebench"),
            "platform": "atcoder",
            "question_id": "abc400_a",
            "contest_id": "abc400",
            "contest_date": "2025-04-05T00:00:00",
            "starter_code": "",
            "difficulty": "easy",
            "public_test_cases": tests,
            "private_test_cases": tests,
            "metadata": "{}",
        }
    ]


def livebench_rows(category: str) -> Rows:
    return [
        {
            "question_id": category,
            "category": category,
            "turns": [question(f"livebench/{category}")],
            "ground_truth": GOLD,
            "task": "task",
        }
    ]


def nemotron() -> Repository:
    """Only the whole data set's size is published, so every shard is listed with the mean size."""
    files = {
        f"data/{split}-{shard:05}-of-{total:05}.parquet": partial(nemotron_rows, split, shard)
        for split, total in NEMOTRON_SHARDS.items()
        for shard in range(total)
    }
    sizes = dict.fromkeys(files, NEMOTRON_BYTES // len(files))
    return Repository(NEMOTRON, "74e23eb6f830fef4a9e96a92f6f6262214cbb9a8", files, sizes)


def gsm8k() -> Repository:
    """The card's front matter says which files belong to which subset and split."""
    subsets = ("main", "socratic")
    splits = ("train", "test")
    configs = [
        {
            "config_name": subset,
            "data_files": [{"split": split, "path": f"{subset}/{split}-*"} for split in splits],
        }
        for subset in subsets
    ]
    files: dict[str, Any] = {
        "README.md": f"---\n{yaml.safe_dump({'configs': configs})}---\n".encode()
    }
    for subset in subsets:
        for split in splits:
            row = {"question": question(f"gsm8k/{subset}/{split}"), "answer": f"{GOLD}\n#### 7"}
            files[f"{subset}/{split}-00000-of-00001.parquet"] = _encode(".parquet", [row])
    return Repository("openai/gsm8k", "cc7b047b6e5bb11b4f1af84efc572db110a51b3c", files)


def data_sets() -> list[Repository]:
    """Return the sources of all shipped recipes, and the benchmarks that they check."""
    open_code = [f"split_0/train-{shard:05}-of-00030.parquet" for shard in range(30)]
    medmcqa = {
        f"data/{split}-00000-of-00001.parquet": partial(medmcqa_rows, split)
        for split in ("train", "validation", "test")
    }
    medqa = {
        f"phrases_no_exclude_{split}.jsonl": partial(medqa_rows, split)
        for split in ("train", "test")
    }
    livebench = [
        Repository(
            f"livebench/{category}",
            commit,
            {ONLY_TEST: partial(livebench_rows, category)},
            {ONLY_TEST: 244_785_858} if category == "coding" else {},
        )
        for category, commit in LIVEBENCH_COMMITS.items()
    ]
    return [
        nemotron(),
        Repository(
            "nvidia/OpenCodeReasoning",
            "20a1ca19c0d050fe9057fc08339d6b370ec1c67a",
            dict.fromkeys(open_code, open_code_rows),
            dict.fromkeys(open_code, 242_388_599),  # the first shard's
        ),
        Repository(
            "openlifescienceai/medmcqa", "91c6572c454088bf71b679ad90aa8dffcd0d5868", medmcqa
        ),
        Repository(
            "UCSC-VLAA/MedReason",
            "7fc0ddb80653c839be359ac4496ec6ee00bdd52f",
            {"ours_quality_33000.jsonl": medreason_rows},
        ),
        Repository(
            "FreedomIntelligence/Medical-R1-Distill-Data",
            "3491deecebe1973a2d7370b824f4b41be29dcf1a",
            {"medical_r1_distill_sft.json": medical_r1_rows},
        ),
        Repository("UCSC-VLAA/m23k-tokenized", UNKNOWN_COMMIT, {ONLY_TRAIN: m23k_rows}),
        Repository(
            "GBaker/MedQA-USMLE-4-options", "0fb93dd23a7339b6dcd27e241cb9b5eca62d4d18", medqa
        ),
        Repository(
            "keivalya/MedQuad-MedicalQnADataset",
            "5b0961fbaa6d7f9c344c5d59c29943fb900c2eca",
            {"medDataset_processed.csv": medquad_rows},
        ),
        Repository(
            "Neph0s/CoSER",
            "7cc80430f92532cda85df45015a4aca8ecc068d0",
            {
                "train/sft_conversations_sharegpt.json": coser_rows,
                "test/test_set.json": coser_test_rows,
            },
        ),
        Repository(
            "TsinghuaC3I/MedXpertQA",
            "7e7c465a68eb2b866926bfa59c8c9d17a8daba65",
            {"Text/test.jsonl": medxpertqa_rows, "images.zip": b"images"},
        ),
        Repository(
            "MathArena/hmmt_feb_2025",
            "6fdc4277120810ff75aa22d2d5489b91f7a262a1",
            {ONLY_TRAIN: hmmt_rows},
        ),
        Repository(
            "WildEval/ZebraLogic",
            "0a473f5a0054835754ed156d5a79c6ce27178bb1",
            {"grid_mode/test-00000-of-00001.parquet": zebralogic_rows},
        ),
        Repository(
            "livecodebench/code_generation_lite",
            "0fe84c3912ea0c4d4a78037083943e8f0c4dd505",
            {"test6.jsonl": livecodebench_rows},
            {"test6.jsonl": 134_303_240},
        ),
        *livebench,
    ]


def tokenizers() -> list[Repository]:
    """Return the models whose tokenizers the recipes use, with a word-level tokenizer and dummy weights."""
    from tests.helpers.tiny import make_tokenizer

    with tempfile.TemporaryDirectory() as directory:
        make_tokenizer([VOCABULARY]).save_pretrained(directory)
        files = {file.name: file.read_bytes() for file in Path(directory).iterdir()}
    files["model.safetensors"] = b"weights"
    names = ("Qwen/Qwen3-8B", "Intelligent-Internet/II-Medical-8B", "Qwen/Qwen3-4B-Instruct-2507")
    sizes = {"model.safetensors": 16_000_000_000}
    return [Repository(name, UNKNOWN_COMMIT, files, sizes) for name in names]
