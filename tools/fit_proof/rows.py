"""The files and rows of the experiments. No model is fitted or trained on a validation row."""

import json
from pathlib import Path

from megadistill.config.data import FileSource, PoolConfig
from megadistill.data.records import Record
from megadistill.data.sources import read_pool
from megadistill.data.split import is_heldout, record_key, stable_hash
from megadistill.support.atomic import write_atomic
from tools.recover_proof.arms import DATA, DOMAINS

SPECIALIST = str(DOMAINS["banking77"].specialist)
ROOT = Path("runs/fit_proof").absolute()
HELDOUT_FRACTION = 0.1
"""The held-out fraction, which must equal that of the specialist's config."""
MAX_TASK_CHARACTERS = 200


def domain_records(*, heldout: bool) -> list[Record]:
    """Return one side of Banking77's training file, in random order."""
    source = FileSource(path=str(DOMAINS["banking77"].train), prompt="text", answer="category")
    records = read_pool(PoolConfig(sources=[source]), "domain")
    side = [one for one in records if is_heldout(record_key(one), HELDOUT_FRACTION) == heldout]
    return sorted(side, key=lambda one: stable_hash(f"fit_proof/{one.id}"))


def training_file() -> Path:
    """Write the rows that are not held out, and return their file."""
    file = ROOT / "domain_train.jsonl"
    rows = (
        json.dumps({"prompt": one.messages[-1]["content"], "answer": one.answer}) + "\n"
        for one in domain_records(heldout=False)
    )
    ROOT.mkdir(parents=True, exist_ok=True)
    write_atomic(file, "".join(rows))
    return file


def general_prompts() -> list[str]:
    """Return the short ones of Self-Instruct's user-oriented tasks, in random order."""
    lines = (DATA / "self_instruct_user_oriented.jsonl").read_text(encoding="utf-8").splitlines()
    prompts = (
        f"{task['instruction']}\n\n{task['instances'][0]['input']}".strip()
        for task in map(json.loads, lines)
    )
    return sorted((text for text in prompts if len(text) <= MAX_TASK_CHARACTERS), key=stable_hash)


def out_of_scope_requests() -> list[str]:
    """Return CLINC's out-of-scope validation requests, which look like a customer's messages."""
    return [text for text, _ in json.loads((DATA / "clinc_full.json").read_bytes())["oos_val"]]
