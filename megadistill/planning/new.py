"""`megadistill new`: a first configuration of one's own, with comments and a layout that fits."""

import json
import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import islice
from pathlib import Path
from typing import Any, Literal

from megadistill.config import RunConfig, parse
from megadistill.config.core_yaml import read_yaml
from megadistill.config.data import FileSource, PoolConfig
from megadistill.config.fields import Config
from megadistill.config.rows import RowConfig
from megadistill.convert.families import ModelSpec, read_spec
from megadistill.convert.model_card import render
from megadistill.data.files import files_of, read_all
from megadistill.data.pools import is_heldout
from megadistill.data.records import Record
from megadistill.data.sources import read_pool
from megadistill.planning.hardware import HardwareName
from megadistill.planning.plan import make_job
from megadistill.planning.suggest import problems, quickest
from megadistill.resolve import resolve
from megadistill.support.hashing import content_hash

Kind = Literal["camopd", "mopd", "raft", "sft"]
TEMPLATE = Path(__file__).with_name("templates") / "run.yaml"
PROMPTS = (
    *("messages", "conversations", "prompt", "question"),
    *("problem", "instruction", "input", "text"),
)
ANSWERS = ("answer", "response", "output", "solution", "completion")
"""Fields of a user's file, of which the first that is there is taken."""
GIVEN = ("input", "context")
"""Fields that belong to an instruction."""
LOOKED_AT = 1000
"""Rows whose fields count; one may lack some."""
HELD_OUT = 32
"""Prompts of a pool that are measured on, at most."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Wishes:
    """What the user says of a run."""

    kind: Kind
    student: str
    general: str | None
    """Has the general ability; absent: the student as it is."""
    domain_prompts: str
    general_prompts: str
    nodes: int = 1
    gpus: int = 0
    """Of a node; 0: a CPU run."""
    hardware: HardwareName | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Pool:
    """A file of prompts, and how it is read."""

    source: FileSource
    records: Sequence[Record]

    def held_out(self, fraction: float) -> int:
        """Prompts to measure on: fewer than there should be, for some may be too long."""
        found = sum(is_heldout(record.id, fraction) for record in self.records)
        return min(HELD_OUT, found * 3 // 4)


def new_run(wishes: Wishes) -> str:
    """The YAML of a run. Raises `ValueError` for models or files that cannot be, or where nothing fits."""
    if wishes.hardware and (wishes.hardware == "cpu") != (wishes.gpus == 0):
        expected = "0" if wishes.gpus else "at least 1"
        raise ValueError(
            f"--gpus: found {wishes.gpus}, expected {expected} with --hardware {wishes.hardware}"
        )
    values = _values(wishes)
    job = make_job(parse(RunConfig, read_yaml(render(TEMPLATE, values))), wishes.hardware)
    best = quickest(job)
    if best is None:
        raise ValueError(f"{'; '.join(problems(job))}; expected more --nodes or --gpus")
    chosen = best.config
    return render(
        TEMPLATE,
        values
        | {
            "micro_batch": chosen.batch.micro_batch_tokens,
            "parallel": _flow(chosen.parallel),
            "rollout": _flow(chosen.rollout) if chosen.rollout else None,
            "cluster": _flow(chosen.cluster),
        },
    )


def _values(wishes: Wishes) -> dict[str, Any]:  # what the template takes
    """Sizes by the model's, and by the paper's where there are GPUs."""
    spec = read_spec(resolve("model", wishes.student, key="--student", files=["config.json"]))
    domain = _read("--domain-prompts", wishes.domain_prompts)
    pools = {"general": _read("--general-prompts", wishes.general_prompts), "domain": domain}
    is_supervised, has_gpus = wishes.kind in ("sft", "raft"), wishes.gpus > 0
    if is_supervised and any(record.answer is None for record in domain.records):
        raise ValueError(
            f"--domain-prompts: {wishes.domain_prompts} has records without an answer, which "
            f"{wishes.kind} learns; expected one of the fields {', '.join(ANSWERS)}"
        )
    smallest = min(len(pool.records) for pool in pools.values())
    fraction = round(min(0.25, max(0.02, HELD_OUT / smallest)), 2)
    heldout = {name: pool.held_out(fraction) for name, pool in pools.items()}
    response_tokens = min(8192 if has_gpus else 128, spec.max_positions // 2)
    general = wishes.general or wishes.student
    taught = read_spec(resolve("model", general, key="--general", files=["config.json"]))
    if wishes.kind != "sft" and not _may_share_ids(spec, taught):
        raise ValueError(
            f"--general: {general} has {taught.vocab_size} token ids, expected the student's vocabulary of "
            f"{spec.vocab_size}"
        )
    if replace(taught, max_positions=0) != replace(spec, max_positions=0):
        heldout["general"] = 0  # the student's engines cannot sample its texts
    teachers = {"general": general, "domain": wishes.student}
    if is_supervised:  # sft has none, and no use for engines
        teachers = {"general": general} if wishes.kind == "raft" else {}
    steps, batch = (120, 512) if has_gpus else (40, 24)
    engine = "dealing: queue" if has_gpus else "max_num_seqs: 16"
    if wishes.nodes * wishes.gpus == 1:  # trainer and engine take turns
        engine += ", placement: colocated, memory_fraction: 0.3"
    return {
        "kind": wishes.kind,
        "name": f"{wishes.kind}_{_name(Path(wishes.domain_prompts).stem)}",
        "student": wishes.student,
        "teachers": teachers,
        "steps": steps,
        "batch": min(batch, 1 << max(1, smallest * 3 // 4).bit_length() - 1),
        "lr": "2.0e-6" if spec.num_parameters > 1e9 else "1.0e-5",
        "gpus": wishes.gpus,
        "prompt_tokens": min(4096 if has_gpus else 512, spec.max_positions - response_tokens),
        "heldout_fraction": fraction,
        "heldout": {name: heldout[name] for name in teachers if heldout[name]},
        "heldout_tokens": min(response_tokens, 512 if has_gpus else 48),
        "answers": heldout["domain"] if all(record.answer for record in domain.records) else 0,
        "sources": {name: _flow(pool.source, kind="file") for name, pool in pools.items()},
        "micro_batch": 16384 if has_gpus else 2048,
        "parallel": "{}",
        "rollout": f"{{max_tokens: {response_tokens}, {engine}}}" if teachers else None,
        "cluster": f"{{nodes: {wishes.nodes}, gpus_per_node: {wishes.gpus}, "
        f"rollout_nodes: {wishes.nodes // 2 if has_gpus and teachers else 0}}}",
    }


def _name(stem: str) -> str:
    """A file's name as that of a run; a mark where none of its letters may stand there."""
    name = re.sub(r"(?a)[^\w.-]", "_", stem)
    return name if name.strip("_") else content_hash(stem)


def _may_share_ids(one: ModelSpec, other: ModelSpec) -> bool:
    """Whether vocabularies differ by no more than padding; tokenizers are compared before a run."""
    few, many = sorted((one.vocab_size, other.vocab_size))
    return many - few < 0.02 * many


def _read(key: str, path: str) -> Pool:
    """The file's prompts, by the first of the usual fields that it has."""
    if not path:
        raise ValueError(f"{key}: found '', expected a file")
    rows = read_all(files_of(FileSource(path=path).location, key=key))
    fields = {field for row in islice(rows, LOOKED_AT) for field in row.values}
    if not fields:
        raise ValueError(f"{key}: {path} has no records")
    prompt = next((name for name in PROMPTS if name in fields), None)
    if prompt is None:
        raise ValueError(
            f"{key}: {path} has the fields {sorted(fields)}, expected one of {', '.join(PROMPTS)}"
        )
    answer = next((name for name in ANSWERS if name in fields), None)
    options = "options" if "options" in fields else None
    source = FileSource(path=path, prompt=prompt, answer=answer, options=options)
    given = next((name for name in GIVEN if name in fields), None)
    if prompt == "instruction" and given is not None:  # both are the prompt
        row_format = RowConfig(
            format="instruction", instruction_input=given, output=answer or "output"
        )
        source = FileSource(path=path, row=row_format)
    records = list(read_pool(PoolConfig(sources=[source]), f"{key}: {path}"))
    return Pool(source=source, records=records)


def _flow(section: Config, **kind: str) -> str:
    """A section in one line, without what is as by default."""
    settings = kind | section.model_dump(mode="json", exclude_defaults=True)
    texts = (f"{key}: {json.dumps(one, ensure_ascii=False)}" for key, one in settings.items())
    return "{" + ", ".join(texts) + "}"
