"""Shows RAFT's teacher each row's passage, beside its answer."""

import json
import logging
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from megadistill.common.utils.atomic import atomic_file
from megadistill.data.records import last_question
from megadistill.data.rows.document_rows import PASSAGE
from megadistill.data.tokens.teacher_prompt import UNFRAMED_PROMPT
from megadistill.models.tokenizers import load_tokenizer
from megadistill.recipes.pipeline.plain_runs.settings import POOL
from megadistill.recipes.pipeline.setup.context import Context

log = logging.getLogger(__name__)

TEACHER_PROMPT = UNFRAMED_PROMPT.replace("{answer}", f"{{{PASSAGE}}}\n{{answer}}")


def show_passages(tree: dict[str, Any], context: Context) -> None:
    """Change a run's config `tree` to use the passages of the training rows, if they have any.

    RAFT reads a copy of its rows, because refinement drops the passages, and some may be too long.
    """
    train = _rows(context.domain.train.path)
    passages = {_key(row): str(row[PASSAGE]) for row in train if row.get(PASSAGE)}
    if not passages:
        return
    algorithm = tree["algorithm"]
    (source,) = tree["data"]["pools"][POOL]["sources"]
    if algorithm["kind"] != "raft":
        source["ignore"] = [PASSAGE]
        return
    tokenizer = load_tokenizer(tree["student"]["path"])
    room = algorithm["max_tokens"] - tree["data"]["max_prompt_tokens"]
    file = context.workspace.data / "raft_passages.jsonl"
    num_too_long = 0
    with atomic_file(file) as temporary, temporary.open("w", encoding="utf-8") as stream:
        for row in _rows(Path(source["path"])):
            row.pop(PASSAGE, None)
            if passage := passages.get(_key(row)):
                answer = [row.get("answer", row["messages"][-1]), row.get("answer_fields")]
                if len(tokenizer.encode(f"{passage}\n{answer}")) <= room:
                    row[PASSAGE] = passage
                    algorithm["teacher_context"] = {"kind": "template", "text": TEACHER_PROMPT}
                else:
                    num_too_long += 1
            stream.write(json.dumps(row) + "\n")
    source["path"] = str(file)
    if num_too_long:
        log.warning(
            "In %d row(s), the passage and the answer exceed %d tokens, so RAFT's teacher sees "
            "only the answer.",
            *(num_too_long, room),
        )


def _rows(file: Path) -> Iterator[dict[str, Any]]:
    with file.open("rb") as lines:
        yield from map(json.loads, lines)


def _key(row: dict[str, Any]) -> tuple[str, str]:
    """Identify a row before and after refinement, which adds `~N` to a repeated ID."""
    return row["id"].partition("~")[0], last_question(row["messages"])
