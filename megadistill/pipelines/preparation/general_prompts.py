"""Adds packaged prompts to those that a small `--general` file holds out for the general KL."""

import json
from dataclasses import replace
from itertools import chain, zip_longest

from megadistill.pipelines.preparation.domain import Domain, Rows
from megadistill.support.atomic import write_atomic


def with_packaged_prompts(own: Domain, packaged: Domain) -> Domain:
    """Alternate both kinds in the held-out files, so that their first rows have some of each."""
    known = {
        _request(line) for rows in (own.train, own.validation, own.test) for line in _lines(rows)
    }

    def extended(rows: Rows, more: Rows) -> Rows:
        added = [line for line in _lines(more) if _request(line) not in known]
        lines = list(filter(None, chain(*zip_longest(_lines(rows), added))))
        write_atomic(rows.path, "".join(lines))
        return Rows(rows.path, len(lines))

    longest = max(own.prompt_tokens.longest, packaged.prompt_tokens.longest)
    return replace(
        own,
        validation=extended(own.validation, packaged.validation),
        test=extended(own.test, packaged.test),
        prompt_tokens=replace(own.prompt_tokens, longest=longest),
    )


def _lines(rows: Rows) -> list[str]:
    with rows.path.open(encoding="utf-8") as stream:
        return list(stream)


def _request(line: str) -> str:
    requests = (turn for turn in json.loads(line)["messages"] if turn["role"] == "user")
    return " ".join(turn["content"] for turn in requests).casefold()
