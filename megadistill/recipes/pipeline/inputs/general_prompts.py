"""Splits the general prompts. If `--general` holds out too few, packaged ones are added."""

import json
from dataclasses import replace
from functools import partial
from itertools import chain, zip_longest

from megadistill.common.utils.atomic import write_atomic
from megadistill.models.tokenizers import load_tokenizer
from megadistill.recipes.pipeline.inputs.domain import WANTED_ROWS, Domain, Rows, prepare_general
from megadistill.recipes.pipeline.workspace.directory import Workspace


def general_rows(workspace: Workspace) -> Domain:
    """Split the user's general prompts, or else hold out the packaged ones."""
    return workspace.decided("general", Domain, lambda: _split_general(workspace))


def _split_general(workspace: Workspace) -> Domain:
    config = workspace.config
    tokenizer = load_tokenizer(config.base)
    split = partial(prepare_general, enable_thinking=config.enable_thinking)
    own = split(config.general, tokenizer, workspace.data)
    if config.general is None or min(own.validation.count, own.test.count) >= WANTED_ROWS:
        return own
    return _with_packaged_prompts(own, split(None, tokenizer, workspace.data / "packaged"))


def _with_packaged_prompts(own: Domain, packaged: Domain) -> Domain:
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
