"""Write the medical rows that the quickstart's specialist trains on, as a file for `recover`.

    python tools/quickstart_rows.py configs/embedded/quickstart_specialist.yaml domain.jsonl

With `--heldout`, it writes the other rows, on which `recover` validates and tests.
"""

import argparse
import json
from collections.abc import Sequence
from pathlib import Path

from megadistill.common.utils.atomic import write_atomic
from megadistill.config import RunConfig, load
from megadistill.data.pools import make_pools
from megadistill.models.tokenizers import load_tokenizer


def main(arguments: Sequence[str] | None = None) -> None:
    """Write the file. If it exists, only check that it has the same rows."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("config", help="The config of the run.")
    parser.add_argument("file", type=Path, help="The .jsonl file to write.")
    parser.add_argument("overrides", nargs="*", metavar="KEY=VALUE", help="Changes to the config.")
    parser.add_argument("--heldout", action="store_true", help="Write the held-out rows.")
    options = parser.parse_args(arguments)
    config = load(RunConfig, options.config, options.overrides)
    tokenizer = load_tokenizer(config.student.path)
    pool = make_pools(config.data, tokenizer, config.seed, ["medical"])["medical"]
    prompts = pool.heldout if options.heldout else pool.train
    rows = ({"prompt": row.messages[-1]["content"], "answer": row.answer} for row in prompts)
    text = "".join(json.dumps(row) + "\n" for row in rows)
    if not options.file.exists():
        write_atomic(options.file, text)
    elif options.file.read_bytes() != text.encode():
        parser.error(f"{options.file} exists and has other rows. Move it away and run this again.")


if __name__ == "__main__":
    main()
