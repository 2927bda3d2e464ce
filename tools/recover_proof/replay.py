"""Write the replay baseline of a recovery: SFT on domain rows and on the base model's answers.

    python -m tools.recover_proof.replay RECOVERY STEPS
    megadistill train RECOVERY/configs/replay.yaml

RECOVERY is the output directory of `recover`, whose prompts and contexts the baseline uses.
"""

import argparse
from dataclasses import replace
from itertools import cycle, islice
from pathlib import Path

from pydantic import TypeAdapter

from megadistill.config.core_yaml import write_yaml
from megadistill.config.data import FileSource
from megadistill.data.records import Record
from megadistill.evaluate.protocol import Item
from megadistill.fitting.calibration import sample_records
from megadistill.inference.thoughts import split_thought
from megadistill.pipelines.mixture.records import write_rows
from megadistill.pipelines.mixture.sources import Sources
from megadistill.pipelines.preparation.inputs_record import read_record
from megadistill.prepare.contexts import PairedRow
from megadistill.prepare.mixed.checking import complete_part
from tools.recover_proof.engine import respondent

BATCH = 12
RATE = 1e-4
CONTEXT = 1024
ANSWER_TOKENS = 64
"""The length limit of a replayed answer. A longer one is cut after its last sentence."""
EPOCHS = 2
"""The passes over the replayed answers, which make up half of the rows."""
SHARED_SETTINGS = Path(__file__).parents[2] / "configs" / "recover" / "_specialist.yaml"


def write_config(root: Path, steps: int) -> Path:
    """Write the baseline's rows and its config, and return the config's path."""
    record = read_record(root)
    sources_file = next(root.glob("data/mixture-sources-0-*.json"), None)
    if record is None or sources_file is None or "specialist" not in record.settings:
        raise SystemExit(f"{root} holds no recovery with a mixture. Run `megadistill recover`.")
    sources = TypeAdapter(Sources).validate_json(sources_file.read_bytes())
    contexts = sources.contexts(BATCH // 2)
    prompts = islice(contexts.general_rows(cycle(sources.general)), steps * BATCH // 2 // EPOCHS)
    general = EPOCHS * _answered(record.settings["base"], list(prompts))
    source = FileSource(path=str(root / "data" / "domain_train.jsonl"))
    records = sample_records(source, "domain", sources.seed, len(general))
    domain = [row.student for row in islice(contexts.domain_rows(cycle(records)), len(general))]
    rows = root / "data" / "replay.jsonl"
    write_rows(rows, (PairedRow(one, one) for one in general + domain))
    tree = {
        "include": str(SHARED_SETTINGS),
        "name": "replay",
        "runs_dir": str(root / "runs"),
        "steps": steps,
        "student": {"path": record.settings["specialist"]},
        "data": {
            "max_prompt_tokens": CONTEXT,
            "heldout_fraction": 0.0,
            "keep_thinking": True,
            "pools": {
                "replay": {"sources": [{"kind": "file", "path": str(rows)}], "turns": "last"}
            },
        },
        "algorithm": {"pool": "replay"},
        "batch": {"size": BATCH},
        "optimizer": {"lr": RATE, "warmup_steps": 2, "decay": "linear"},
    }
    file = root / "configs" / "replay.yaml"
    file.parent.mkdir(exist_ok=True)
    file.write_text(write_yaml(tree), encoding="utf-8")
    return file


def _answered(base: str, pairs: list[PairedRow]) -> list[Record]:
    with respondent(base, CONTEXT) as model:
        questions = [(Item.of(pair.teacher, reference=""), ANSWER_TOKENS) for pair in pairs]
        replies = model.replies(questions, ANSWER_TOKENS)
    texts = (one.text if one.ended else complete_part(one.text) for one in replies)
    return [
        replace(pair.student, answer=text)
        for pair, text in zip(pairs, texts, strict=True)
        if split_thought(text).answer
    ]


def main() -> None:
    """Write the config, and print its path."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("recovery", type=Path)
    parser.add_argument("steps", type=int)
    arguments = parser.parse_args()
    print(write_config(arguments.recovery.absolute(), arguments.steps))


if __name__ == "__main__":
    main()
