"""Writes the character's training rows, and held-out rows on other topics."""

import json
from pathlib import Path

import yaml

TEXTS = yaml.safe_load(Path(__file__).with_name("texts.yaml").read_bytes())
TRAINED_TOPICS = 48


def main() -> None:
    """Write each topic in every wording."""
    topics = list(TEXTS["advice"].items())
    Path("data").mkdir(exist_ok=True)
    for name, part in (("train", topics[:TRAINED_TOPICS]), ("heldout", topics[TRAINED_TOPICS:])):
        with Path(f"data/owl_{name}.jsonl").open("w", encoding="utf-8") as file:
            for wording in TEXTS["wordings"]:
                for topic, advice in part:
                    messages = [
                        {"role": "system", "content": TEXTS["system"]},
                        {"role": "user", "content": wording.format(topic)},
                        {"role": "assistant", "content": TEXTS["reply"].format(advice)},
                    ]
                    print(json.dumps({"messages": messages}), file=file)


if __name__ == "__main__":
    main()
