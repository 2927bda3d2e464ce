"""`megadistill new`: generate a commented config with a parallel layout that fits in memory."""

import math
import re
import textwrap
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Literal

from megadistill.common.utils.escaping import yaml_value
from megadistill.common.utils.hashing import content_hash
from megadistill.common.utils.own_process import import_tokenizers_only
from megadistill.config import RunConfig, parse
from megadistill.config.core_yaml import read_yaml
from megadistill.config.data import FileSource
from megadistill.config.fields import Config
from megadistill.data.images.store import images_in
from megadistill.data.records import Record, trainable_turns
from megadistill.data.rows import unused
from megadistill.data.rows.layouts import ANSWERS
from megadistill.data.source_settings import choose_source
from megadistill.data.sources import source_records
from megadistill.data.split import is_heldout, record_key
from megadistill.data.tokens.thoughts import may_think
from megadistill.models.architectures.families import read_spec
from megadistill.models.architectures.model_spec import ModelSpec
from megadistill.models.convert.model_card import render
from megadistill.models.resolve import resolve_model
from megadistill.models.tokenizers import load_tokenizer
from megadistill.trainer.planning.costs import check_budget, cost_advice, gpu_hours, hours, tenths
from megadistill.trainer.planning.estimate import PlannedJob
from megadistill.trainer.planning.hardware import HardwareName
from megadistill.trainer.planning.inputs import MAX_PASSES
from megadistill.trainer.planning.learning_rate import model_rate
from megadistill.trainer.planning.plan import make_job, run_warnings
from megadistill.trainer.planning.suggest import best_fit, problems

Kind = Literal["camopd", "mopd", "raft", "sft", "anchored", "replayed"]
TEMPLATE = Path(__file__).with_name("templates") / "run.yaml"
PACKAGED_PROMPTS = "packaged:general_prompts"
REPLAYED_PROMPTS = "packaged:calibration_prompts"
"""The general prompts of the kinds that train on a teacher's stored answers, which need more."""
REPLAY_RATES = {"anchored": 3, "replayed": 2}
"""Those kinds -> the factor on `model_rate` that worked on a model of 135M parameters."""
EPOCHS = 3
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
    budget: float | None = None
    """The GPU-hours for which the config's comments show what fits."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Pool:
    """The files of a pool, and their records."""

    sources: Sequence[FileSource]
    records: Sequence[Record]

    @property
    def flow_sources(self) -> list[str]:
        """The sources, each as one line of YAML."""
        return [flow_style(source, kind="file") for source in self.sources]

    def count_held_out(self, fraction: float) -> int:
        """Count the held-out records that have an answer."""
        answered = (record for record in self.records if record.answer is not None)
        return sum(is_heldout(record_key(record), fraction) for record in answered)

    def count_trained(self, fraction: float) -> int:
        """Count the answers in one epoch of supervised training. A chat may have several."""
        trained = (r for r in self.records if not is_heldout(record_key(r), fraction))
        return sum(len(trainable_turns(record.conversation)) for record in trained)

    def count_prompts(self, fraction: float) -> int:
        """Count the records that are not held out."""
        return sum(not is_heldout(record_key(record), fraction) for record in self.records)

    def held_out(self, fraction: float, *, answered: bool = False) -> int:
        """Return how many held-out prompts to evaluate, leaving a margin for overlong ones."""
        records = (r for r in self.records if r.answer is not None or not answered)
        available = sum(is_heldout(record_key(record), fraction) for record in records)
        return min(HELD_OUT, available * 3 // 4)


def new_run(wishes: NewRunOptions) -> str:
    """Return a run config as YAML. Raises `ValueError` for bad inputs, or if no layout fits."""
    check_hardware(wishes)
    values = _template_values(wishes)
    if not values["image_tokens"]:
        import_tokenizers_only()
    values["may_think"] = _may_think(wishes.student)
    with unused.silenced():  # The planner reads the files a second time.
        job = make_job(parse(RunConfig, read_yaml(render(TEMPLATE, values))), wishes.hardware)
    check_budget(job, wishes.budget)
    best = fitted(job)
    return render(TEMPLATE, values | layout_values(best)) + _comments(best, wishes.budget)


def _may_think(model: str) -> bool:
    """Return whether a model may think. Without its tokenizer, assume so, which does no harm."""
    with suppress(ValueError, OSError):
        return may_think(load_tokenizer(resolve_model(model, download=False)))
    return True


def _comments(job: PlannedJob, budget: float | None) -> str:
    """Return the job's cost, its warnings and its alternatives as comments for the file's end."""
    cost = f"{tenths(hours(job))} h"
    if not job.hardware.cores:
        cost += f", or {tenths(gpu_hours(job))} GPU-hours on {job.hardware.name}"
    sentences = [f"This run is estimated to take {cost}.", *job.origins, *run_warnings(job)]
    lines = [line for text in sentences for line in textwrap.wrap(text, 98)]
    return "".join(f"\n# {line}" for line in (*lines, *cost_advice(job, job, budget))) + "\n"


def check_hardware(wishes: NewRunOptions) -> None:
    """Raise `ValueError` if `--hardware` contradicts `--gpus`."""
    if wishes.hardware and (wishes.hardware == "cpu") != (wishes.gpus == 0):
        expected = "0" if wishes.gpus else "at least 1"
        raise ValueError(
            f"--gpus: found {wishes.gpus}, expected {expected} with --hardware {wishes.hardware}"
        )


def first_layout(wishes: NewRunOptions, response_tokens: int) -> dict[str, Any]:
    """Return the layout that the planner starts from. Without responses, it has no engines."""
    has_gpus = wishes.gpus > 0
    # Trainers and engines take turns if there is one GPU, or if the engines sample only once.
    is_colocated = has_gpus and (wishes.nodes * wishes.gpus == 1 or wishes.kind in REPLAY_RATES)
    engine = "dispatch: queue" if has_gpus else "max_num_seqs: 16"
    if is_colocated:
        engine += ", placement: colocated, memory_fraction: 0.3"
    rollout_nodes = wishes.nodes // 2 if has_gpus and response_tokens and not is_colocated else 0
    return {
        "micro_batch": 16384 if has_gpus else 2048,
        "parallel": "{}",
        "rollout": f"{{max_tokens: {response_tokens}, {engine}}}" if response_tokens else None,
        "cluster": f"{{nodes: {wishes.nodes}, gpus_per_node: {wishes.gpus}, "
        f"rollout_nodes: {rollout_nodes}}}",
    }


def fitted(job: PlannedJob) -> PlannedJob:
    """Return the job in the quickest layout that fits. Raises `ValueError` if none does."""
    best = best_fit(job)
    if best is None:
        raise ValueError(
            f"No layout fits in memory. {' '.join(problems(job))} You can also increase --nodes "
            "or --gpus."
        )
    return best


def layout_values(job: PlannedJob) -> dict[str, Any]:
    """Return the job's layout as values of a template."""
    chosen = job.config
    return {
        "micro_batch": chosen.batch.micro_batch_tokens,
        "parallel": flow_style(chosen.parallel),
        "rollout": flow_style(chosen.rollout) if chosen.rollout else None,
        "cluster": flow_style(chosen.cluster),
    }


def _template_values(wishes: NewRunOptions) -> dict[str, Any]:
    """Choose the template's values from the model's size and, on GPUs, the paper's settings."""
    spec = read_spec(resolve_model(wishes.student, key="--student", files=["config.json"]))
    is_supervised = wishes.kind in ("sft", "raft", "anchored")
    replays = wishes.kind in REPLAY_RATES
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
    domain = read_prompts("--domain-prompts", wishes.domain_prompts, needs_answers=is_supervised)
    general_prompts = wishes.general_prompts or [REPLAYED_PROMPTS if replays else PACKAGED_PROMPTS]
    pools = {"general": read_prompts("--general-prompts", general_prompts), "domain": domain}
    has_gpus = wishes.gpus > 0
    has_images = any(images_in(one.messages) for pool in pools.values() for one in pool.records)
    is_answered = not any(map(_lacks_answer, domain.records))
    smallest = min(len(pool.records) for pool in pools.values())
    fraction = round(min(0.25, max(0.02, HELD_OUT / smallest)), 2)
    heldout = {name: pool.held_out(fraction) for name, pool in pools.items()}
    longest = 128 if not has_gpus else 2048 if replays else 8192
    teacher_spec = read_spec(resolve_model(general, key="--general", files=["config.json"]))
    context = min(spec.max_positions, teacher_spec.max_positions)
    response_tokens = min(longest, context // 2)
    if wishes.kind != "sft" and not _may_share_ids(spec, teacher_spec):
        raise ValueError(
            f"--general: {general} has {teacher_spec.vocab_size} token ids, expected the "
            f"student's vocabulary of {spec.vocab_size}"
        )
    if replace(teacher_spec, max_positions=0) != replace(spec, max_positions=0):
        if replays:
            raise ValueError(
                f"--general: {general} has another architecture than the student, whose engines "
                "would have to sample its answers. Name the student's base model, or use mopd."
            )
        heldout["general"] = 0  # the student's engines cannot sample from a different shape
    teachers = {"general": general, "domain": wishes.student}
    if is_supervised:  # SFT needs no teachers and no engines
        teachers = {"general": general} if wishes.kind != "sft" else {}
    return {
        "kind": wishes.kind,
        "name": f"{wishes.kind}_{run_name(Path(wishes.domain_prompts[0]).stem)}",
        "student": wishes.student,
        "is_supervised": is_supervised,
        "teachers": teachers,
        **_schedule(wishes, spec, pools, fraction),
        "gpus": wishes.gpus,
        "prompt_tokens": min(4096 if has_gpus else 512, context - response_tokens),
        "image_tokens": (1024 if has_gpus else 256) if has_images else None,
        "heldout_fraction": fraction,
        "heldout": {name: heldout[name] for name in teachers if heldout[name]},
        "heldout_tokens": min(response_tokens, 512 if has_gpus else 48),
        "answers": domain.held_out(fraction, answered=True) if is_answered else 0,
        "sources": {name: pool.flow_sources for name, pool in pools.items()},
        **first_layout(wishes, response_tokens if teachers else 0),
    }


def _schedule(
    wishes: NewRunOptions, spec: ModelSpec, pools: Mapping[str, Pool], fraction: float
) -> dict[str, Any]:
    """Choose the steps, batch size and learning rate. `fraction` of each pool is held out."""
    answers = pools["domain"].count_trained(fraction)
    if wishes.kind in ("sft", "raft"):
        return supervised_schedule(wishes, spec, answers)
    if wishes.kind not in REPLAY_RATES:
        steps, batch = (120, 512) if wishes.gpus else (40, 24)
        smallest = min(len(pool.records) for pool in pools.values())
        batch = min(batch, 1 << max(1, smallest * 3 // 4).bit_length() - 1)
        rate = 2e-6 if spec.num_parameters > 1e9 else 1e-5
        return {"steps": steps, "batch": batch, "lr": format_rate(rate)}
    if wishes.kind == "anchored":
        general = min(max(8, 2 * wishes.nodes * wishes.gpus), max(1, answers // 8))
        rows = {"general": general, "domain": 2 * general}
        steps = max(1, math.ceil(EPOCHS * answers / rows["domain"]))
    else:  # A small pool gives fewer rows to each step, which does not change its branch's weight.
        steps, most = (120, 64) if wishes.gpus else (60, 12)
        rows = {
            name: min(most, max(1, MAX_PASSES * pool.count_prompts(fraction) // steps))
            for name, pool in pools.items()
        }
    rate = REPLAY_RATES[wishes.kind] * model_rate(wishes.student, spec.num_parameters)
    return {"steps": steps, "batch": sum(rows.values()), "rows": rows, "lr": format_rate(rate)}


def supervised_schedule(wishes: NewRunOptions, spec: ModelSpec, answers: int) -> dict[str, Any]:
    """Choose the steps, batch size and learning rate with which SFT and RAFT learn the answers."""
    batch = min(max(16, 2 * wishes.nodes * wishes.gpus), max(1, answers // 4))
    steps = max(1, math.ceil(EPOCHS * answers / batch))
    rate = model_rate(wishes.student, spec.num_parameters)
    return {"steps": steps, "batch": batch, "lr": format_rate(rate)}


def format_rate(rate: float) -> str:
    """Write a learning rate as in `2.0e-6`."""
    return f"{rate:.1e}".replace("e-0", "e-")


def run_name(stem: str) -> str:
    """Turn a file name into a valid run name, or into a hash if none of its characters is valid."""
    name = re.sub(r"(?a)[^\w.-]", "_", stem)
    return name if name.strip("_") else content_hash(stem)


def _may_share_ids(first: ModelSpec, second: ModelSpec) -> bool:
    """Check that the vocabulary sizes differ only by padding. Preflight compares the tokenizers."""
    smaller, larger = sorted((first.vocab_size, second.vocab_size))
    return larger - smaller < 0.02 * larger


def read_prompts(key: str, paths: Sequence[str], *, needs_answers: bool = False) -> Pool:
    """Read files of prompts, detecting the fields of each."""
    known = FileSource(path=REPLAYED_PROMPTS, ignore=("kind",))
    sources = [known if p == known.path else choose_source(key, p) for p in dict.fromkeys(paths)]
    records: list[Record] = []
    for source in sources:
        rows = list(source_records(source, f"{key}: {source.path}", reads_images=True))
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


def flow_style(section: Config, **kind: str) -> str:
    """Format a config section as one line of YAML, omitting default values."""
    settings = kind | section.model_dump(mode="json", exclude_defaults=True)
    texts = (f"{key}: {yaml_value(value)}" for key, value in settings.items())
    return "{" + ", ".join(texts) + "}"
