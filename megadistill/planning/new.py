"""`megadistill new`: generate a commented config with a parallel layout that fits in memory."""

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Literal

from megadistill.config import RunConfig, parse
from megadistill.config.aliases import ALIASES
from megadistill.config.core_yaml import read_yaml
from megadistill.config.data import FileSource
from megadistill.config.fields import Config
from megadistill.convert.families import ModelSpec, read_spec
from megadistill.convert.model_card import render
from megadistill.data.records import Record, trainable_turns
from megadistill.data.rows import unused
from megadistill.data.rows.layouts import ANSWERS
from megadistill.data.source_settings import choose_source
from megadistill.data.sources import source_records
from megadistill.data.split import is_heldout, record_key
from megadistill.planning.hardware import HardwareName
from megadistill.planning.plan import make_job
from megadistill.planning.suggest import best_fit, problems
from megadistill.resolve import resolve
from megadistill.support.escaping import yaml_value
from megadistill.support.hashing import content_hash

Kind = Literal["camopd", "mopd", "raft", "sft"]
TEMPLATE = Path(__file__).with_name("templates") / "run.yaml"
PACKAGED_PROMPTS = "packaged:general_prompts"
HELD_OUT = 32
"""The maximum number of held-out prompts to evaluate per pool."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NewRunOptions:
    """The options of `megadistill new`."""

    kind: Kind
    student: str
    general: str | None
    """The model whose general ability to preserve. None means the student before training."""
    domain_prompts: Sequence[str]
    general_prompts: Sequence[str] = ()
    """The files of each pool. Without general prompts, the packaged ones are used."""
    nodes: int = 1
    gpus: int = 0
    """GPUs per node, or 0 for a CPU run."""
    hardware: HardwareName | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Pool:
    """The files of a pool, and their records."""

    sources: Sequence[FileSource]
    records: Sequence[Record]

    def held_out(self, fraction: float, *, answered: bool = False) -> int:
        """Return how many held-out prompts to evaluate, leaving a margin for overlong ones."""
        records = (r for r in self.records if r.answer is not None or not answered)
        available = sum(is_heldout(record_key(record), fraction) for record in records)
        return min(HELD_OUT, available * 3 // 4)


def new_run(wishes: NewRunOptions) -> str:
    """Return a run config as YAML. Raises `ValueError` for bad inputs, or if no layout fits."""
    if wishes.hardware and (wishes.hardware == "cpu") != (wishes.gpus == 0):
        expected = "0" if wishes.gpus else "at least 1"
        raise ValueError(
            f"--gpus: found {wishes.gpus}, expected {expected} with --hardware {wishes.hardware}"
        )
    values = _template_values(wishes)
    with unused.silenced():  # The planner reads the files a second time.
        job = make_job(parse(RunConfig, read_yaml(render(TEMPLATE, values))), wishes.hardware)
    best = best_fit(job)
    if best is None:
        raise ValueError(
            f"No layout fits in memory. {' '.join(problems(job))} You can also increase --nodes "
            "or --gpus."
        )
    chosen = best.config
    return render(
        TEMPLATE,
        values
        | {
            "micro_batch": chosen.batch.micro_batch_tokens,
            "parallel": _flow_style(chosen.parallel),
            "rollout": _flow_style(chosen.rollout) if chosen.rollout else None,
            "cluster": _flow_style(chosen.cluster),
        },
    )


def _template_values(wishes: NewRunOptions) -> dict[str, Any]:
    """Choose the template's values from the model's size and, on GPUs, the paper's settings."""
    spec = read_spec(resolve("model", wishes.student, key="--student", files=["config.json"]))
    is_supervised = wishes.kind in ("sft", "raft")
    general = wishes.general or wishes.student
    if not is_supervised and Path(general).resolve() == Path(wishes.student).resolve():
        raise ValueError(
            f"--general: {wishes.kind} has nothing to learn if both teachers are the student. Name "
            f"the model that {wishes.student} was fine-tuned from."
        )
    if wishes.kind == "sft" and wishes.general_prompts:
        raise ValueError(
            "--general-prompts: sft has no general pool. To train on these rows too, pass them as "
            "another --domain-prompts."
        )
    domain = _read_prompts("--domain-prompts", wishes.domain_prompts, needs_answers=is_supervised)
    pools = {
        "general": _read_prompts("--general-prompts", wishes.general_prompts or [PACKAGED_PROMPTS]),
        "domain": domain,
    }
    has_gpus = wishes.gpus > 0
    is_answered = not any(map(_lacks_answer, domain.records))
    smallest = min(len(pool.records) for pool in pools.values())
    fraction = round(min(0.25, max(0.02, HELD_OUT / smallest)), 2)
    heldout = {name: pool.held_out(fraction) for name, pool in pools.items()}
    response_tokens = min(8192 if has_gpus else 128, spec.max_positions // 2)
    teacher_spec = read_spec(resolve("model", general, key="--general", files=["config.json"]))
    if wishes.kind != "sft" and not _may_share_ids(spec, teacher_spec):
        raise ValueError(
            f"--general: {general} has {teacher_spec.vocab_size} token ids, expected the "
            f"student's vocabulary of {spec.vocab_size}"
        )
    if replace(teacher_spec, max_positions=0) != replace(spec, max_positions=0):
        heldout["general"] = 0  # the student's engines cannot sample from a different shape
    teachers = {"general": general, "domain": wishes.student}
    if is_supervised:  # SFT needs no teachers and no engines
        teachers = {"general": general} if wishes.kind == "raft" else {}
    steps, batch = (120, 512) if has_gpus else (40, 24)
    engine = "dispatch: queue" if has_gpus else "max_num_seqs: 16"
    if wishes.nodes * wishes.gpus == 1:  # the trainer and the engine take turns on the one GPU
        engine += ", placement: colocated, memory_fraction: 0.3"
    return {
        "kind": wishes.kind,
        "name": f"{wishes.kind}_{_run_name(Path(wishes.domain_prompts[0]).stem)}",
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
        "answers": domain.held_out(fraction, answered=True) if is_answered else 0,
        "sources": {
            name: [_flow_style(source, kind="file") for source in pool.sources]
            for name, pool in pools.items()
        },
        "micro_batch": 16384 if has_gpus else 2048,
        "parallel": "{}",
        "rollout": f"{{max_tokens: {response_tokens}, {engine}}}" if teachers else None,
        "cluster": f"{{nodes: {wishes.nodes}, gpus_per_node: {wishes.gpus}, "
        f"rollout_nodes: {wishes.nodes // 2 if has_gpus and teachers else 0}}}",
    }


def _run_name(stem: str) -> str:
    """Turn a file name into a valid run name, or into a hash if none of its characters is valid."""
    name = re.sub(r"(?a)[^\w.-]", "_", stem)
    return name if name.strip("_") else content_hash(stem)


def _may_share_ids(first: ModelSpec, second: ModelSpec) -> bool:
    """Check that the vocabulary sizes differ only by padding. Preflight compares the tokenizers."""
    smaller, larger = sorted((first.vocab_size, second.vocab_size))
    return larger - smaller < 0.02 * larger


def _read_prompts(key: str, paths: Sequence[str], *, needs_answers: bool = False) -> Pool:
    """Read files of prompts, detecting the fields of each."""
    sources = [choose_source(key, path) for path in dict.fromkeys(paths)]
    records: list[Record] = []
    for source in sources:
        rows = list(source_records(source, f"{key}: {source.path}"))
        if needs_answers:
            _check_answers(f"{key}: {source.path}", rows)
        records += rows
    return Pool(sources=sources, records=records)


def _check_answers(name: str, records: Sequence[Record]) -> None:
    """Raise `ValueError` unless a file's records can be trained on with supervision."""
    if first := next(filter(_lacks_answer, records), None):
        raise ValueError(
            f"{name} has records without an answer, such as {first.id!r}, and this method needs "
            "one. Remove them, end their chats with an assistant turn, or fill in one of the "
            f"fields {', '.join(ANSWERS)}."
        )
    if all(record.masked for record in records):
        raise ValueError(
            f"{name} has only answers that are masked or labeled as bad, so there is nothing to "
            "train on."
        )


def _lacks_answer(record: Record) -> bool:
    """Return whether a record has no answer in any turn. A masked record is merely skipped."""
    return not record.masked and not trainable_turns(record.conversation)


def _flow_style(section: Config, **kind: str) -> str:
    """Format a config section as one line of YAML, omitting default values."""
    settings = kind | section.model_dump(mode="json", exclude_defaults=True)
    names = {alias.key: alias.name for alias in ALIASES}
    texts = (f"{names.get(key, key)}: {yaml_value(value)}" for key, value in settings.items())
    return "{" + ", ".join(texts) + "}"
