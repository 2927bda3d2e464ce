"""Write the medical rows that a run of the quickstart trains on, as the domain file of a fit.

    python tools/quickstart_rows.py configs/embedded/quickstart_specialist.yaml domain.jsonl

A fit may read any row of its file, so it must not be given the held-out questions.
"""

import argparse
import json
from collections.abc import Sequence
from pathlib import Path

from megadistill.config import RunConfig, load
from megadistill.data.pools import make_pools
from megadistill.data.tokens.tokenizer import load_tokenizer
from megadistill.support.atomic import write_atomic


def main(arguments: Sequence[str] | None = None) -> None:
    """Write the file. If it exists, only check that it has the same rows."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("config", help="The config of the run.")
    parser.add_argument("file", type=Path, help="The .jsonl file to write.")
    parser.add_argument("overrides", nargs="*", metavar="KEY=VALUE", help="Changes to the config.")
    options = parser.parse_args(arguments)
    config = load(RunConfig, options.config, options.overrides)
    tokenizer = load_tokenizer(config.student.path)
    pool = make_pools(config.data, tokenizer, config.seed, ["medical"])["medical"]
    rows = ({"prompt": row.messages[-1]["content"], "answer": row.answer} for row in pool.train)
    text = "".join(json.dumps(row) + "\n" for row in rows)
    if not options.file.exists():
        write_atomic(options.file, text)
    elif options.file.read_bytes() != text.encode():
        parser.error(f"{options.file} exists and has other rows. Move it away and run this again.")


if __name__ == "__main__":
    main()
