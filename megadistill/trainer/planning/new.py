"""`megadistill new`: generate a commented config with a parallel layout that fits in memory."""

import math
import re
import textwrap
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

import numpy as np

from megadistill.common.utils.escaping import yaml_value
from megadistill.common.utils.hashing import content_hash
from megadistill.common.utils.own_process import import_tokenizers_only
from megadistill.config import RunConfig, parse
from megadistill.config.algorithm import TEACHER_WORDS, SftConfig
from megadistill.config.core_yaml import read_yaml
from megadistill.config.data import MAX_DROPPED_FRACTION, DataConfig, FileSource
from megadistill.config.fields import Config
from megadistill.data.examples import MASKED
from megadistill.data.images.store import images_in
from megadistill.data.pools import DroppedRowsError, PromptPool, answer_counts, token_counts
from megadistill.data.readers.raw_rows import BadRowError
from megadistill.data.records import Record, trainable_turns
from megadistill.data.rows import unused
from megadistill.data.rows.layouts import ANSWERS
from megadistill.data.source_settings import choose_source
from megadistill.data.sources import source_records
from megadistill.data.split import Splitter
from megadistill.data.tokens.thoughts import may_think
from megadistill.models.architectures.families import read_spec
from megadistill.models.architectures.model_spec import ModelSpec
from megadistill.models.convert.model_card import render
from megadistill.models.resolve import resolve_model
from megadistill.trainer.planning.costs import check_budget, cost_advice, gpu_hours, hours, tenths
from megadistill.trainer.planning.estimate import PlannedJob
from megadistill.trainer.planning.hardware import HardwareName
from megadistill.trainer.planning.inputs import MAX_PASSES
from megadistill.trainer.planning.learning_rate import model_rate
from megadistill.trainer.planning.plan import make_job, run_warnings
from megadistill.trainer.planning.suggest import best_fit, problems
from megadistill.trainer.pools import read_pools, student_tokenizer, with_local_configs
from megadistill.types import Int64Array

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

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
ROW_TOKENS = SftConfig.model_fields["max_tokens"].default
MARGIN = 64
"""The multiple of tokens to which a limit is rounded up."""
OUTLIER_FRACTION = 0.005
"""The fraction of the rows that may be dropped for being over twice as long as all others."""
CONFIG = ["config.json"]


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

    def estimate(self, fraction: float) -> Counts:
        """Count rows without a tokenizer, leaving a margin for held-out ones that are too long."""
        splitter = Splitter(DataConfig(pools={}, heldout_fraction=fraction))
        heldout = [one for one in self.records if splitter.holds_out(one, one.messages)]
        return Counts(
            trained=len(self.records) - len(heldout),
            heldout=len(heldout) * 3 // 4,
            answered=sum(one.answer is not None for one in heldout) * 3 // 4,
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Counts:
    """The examples of a pool as a batch counts them. In SFT, a whole chat is usually one."""

    trained: int
    heldout: int
    answered: int
    """The held-out examples that have an answer."""

    @classmethod
    def of(cls, pool: PromptPool) -> Counts:
        answered = sum(prompt.answer is not None for prompt in pool.heldout)
        return cls(trained=len(pool.train), heldout=len(pool.heldout), answered=answered)


@dataclass(frozen=True, slots=True, kw_only=True)
class _Limits:
    """The length limits of a run, in tokens."""

    prompt: int
    example: int
    """A prompt with its answer."""
    response: int


def new_run(wishes: NewRunOptions) -> str:
    """Return a run config as YAML. Raises `ValueError` for bad inputs, or if no layout fits."""
    check_hardware(wishes)
    draft = _Draft(wishes)
    with unused.silenced():  # The files are read several times.
        values = draft.sized_values()
        job = make_job(_config_of(values), wishes.hardware)
    job = replace(job, lengths=replace(job.lengths, longest_prompt=values["longest_row"]))
    check_budget(job, wishes.budget)
    best = fitted(job)
    return render(TEMPLATE, values | layout_values(best)) + _comments(best, wishes.budget)


def _config_of(values: Mapping[str, Any]) -> RunConfig:
    return parse(RunConfig, read_yaml(render(TEMPLATE, values)))


def check_losses(pool: PromptPool, data: DataConfig, key: str) -> None:
    """Raise `DroppedRowsError` if a pool loses too many rows that are not masked on purpose."""
    masked = pool.dropped.get(MASKED, 0) / sum(pool.dropped.values()) if pool.dropped else 0
    if pool.train and pool.dropped_fraction * (1 - masked) <= MAX_DROPPED_FRACTION:
        return
    sentences = [f"{key}: training would drop {pool.describe_dropped()}."]
    if pool.num_dropped:
        sentences.append(
            f"The models' context leaves {data.max_prompt_tokens:,} tokens for a prompt and any "
            "answer that is trained on."
        )
    sentences.append("Edit or remove those rows, or use another model.")
    raise DroppedRowsError(" ".join(sentences))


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


class _Draft:
    """Chooses the template's values from the rows, the model's size and the paper's settings."""

    def __init__(self, wishes: NewRunOptions) -> None:
        self._wishes = wishes
        self._spec = read_spec(resolve_model(wishes.student, key="--student", files=CONFIG))
        self._is_supervised = wishes.kind in ("sft", "raft", "anchored")
        self._general = wishes.general or wishes.student
        self._check_options()
        self._pools = {
            "domain": read_prompts(
                "--domain-prompts", wishes.domain_prompts, needs_answers=self._is_supervised
            )
        }
        if wishes.kind != "sft":
            packaged = REPLAYED_PROMPTS if wishes.kind in REPLAY_RATES else PACKAGED_PROMPTS
            general = read_prompts("--general-prompts", wishes.general_prompts or [packaged])
            self._pools = {"general": general, **self._pools}
        teacher = read_spec(resolve_model(self._general, key="--general", files=CONFIG))
        self._context = min(self._spec.max_positions, teacher.max_positions)
        self._is_same_shape = replace(teacher, max_positions=0) == replace(
            self._spec, max_positions=0
        )
        self._check_teacher(teacher)
        records = (record for pool in self._pools.values() for record in pool.records)
        self._has_images = any(images_in(record.messages) for record in records)
        if not self._has_images:
            import_tokenizers_only()
        self._tokenizer: PreTrainedTokenizerBase | None = None
        with suppress(ValueError, OSError):  # The planner's comment then says why.
            self._tokenizer = student_tokenizer(wishes.student)

    def sized_values(self) -> dict[str, Any]:
        """Return the values, with limits and counts from the rows as the trainer will read them."""
        wishes, context = self._wishes, self._context
        fraction = self._heldout_fraction()
        counts = {name: pool.estimate(fraction) for name, pool in self._pools.items()}
        response = 128 if not wishes.gpus else 2048 if wishes.kind in REPLAY_RATES else 8192
        response = 0 if wishes.kind == "sft" else min(response, context // 2)
        prompt = min(4096 if wishes.gpus else 512, context - response)
        usual = _Limits(prompt=prompt, example=ROW_TOKENS, response=response)
        # Long rows may take room from the responses, which keep an eighth of the context.
        least = min(response, context // 8)
        widest = _Limits(prompt=context - least, example=context, response=least)
        if (pools := self._read(self._values(counts, fraction, widest))) is None:
            return self._values(counts, fraction, usual)
        prompts = {name: _lengths(pool, with_answers=False) for name, pool in pools.items()}
        prompt = max(
            _limit(lengths_N, usual.prompt, widest.prompt) for lengths_N in prompts.values()
        )
        longest = max(lengths_N.max() for lengths_N in prompts.values())
        is_cut = longest > prompt
        longest = min(longest, prompt)
        example = usual.example
        if self._is_supervised:
            examples_N = _lengths(pools["domain"], with_answers=True)
            example = _limit(examples_N, usual.example, widest.example)
            is_cut |= examples_N.max() > example
            longest = examples_N[examples_N <= example].max()
        # RAFT's teacher reads the prompt and its answer before the response.
        used = longest + TEACHER_WORDS + MARGIN if wishes.kind == "raft" else 0
        response = max(least, min(response, context - max(prompt, int(used))))
        limits = _Limits(prompt=prompt, example=example, response=response)
        if is_cut:
            pools = self._read(self._values(counts, fraction, limits)) or pools
        counts |= {name: Counts.of(pool) for name, pool in pools.items()}
        losing = [pool for name, pool in pools.items() if pool.dropped and self._trains_on(name)]
        allowance = max((pool.needed_allowance for pool in losing), default=0)
        return self._values(counts, fraction, limits) | {
            "is_measured": True,
            "longest_row": int(longest),
            "losses": [f"Pool {pool.name} drops {pool.describe_dropped()}." for pool in losing],
            "allowance": allowance if allowance > MAX_DROPPED_FRACTION else None,
        }

    def _heldout_fraction(self) -> float:
        """Return the fraction to hold out, which is 0 if one of the two sides would be empty."""
        smallest = min(len(pool.records) for pool in self._pools.values())
        fraction = round(min(0.25, max(0.02, HELD_OUT / smallest)), 2)
        counts = {name: pool.estimate(fraction) for name, pool in self._pools.items()}
        is_split = any(self._heldout(counts).values()) and all(c.trained for c in counts.values())
        return fraction if is_split else 0

    def _trains_on(self, pool: str) -> bool:
        return pool == "domain" or self._wishes.kind != "raft"

    def _read(self, values: Mapping[str, Any]) -> dict[str, PromptPool] | None:
        """Build the pools of a config, or return None if the planner has to explain why not."""
        if self._tokenizer is None:
            return None
        config = _config_of({**values, "allowance": 1})
        try:
            pools = read_pools(with_local_configs(config), self._tokenizer)
        except DroppedRowsError:
            raise
        except ValueError:
            return None
        for name in filter(self._trains_on, pools):
            check_losses(pools[name], config.data, f"--{name}-prompts")
        return pools

    def _values(
        self, counts: Mapping[str, Counts], fraction: float, limits: _Limits
    ) -> dict[str, Any]:
        wishes = self._wishes
        has_gpus = wishes.gpus > 0
        heldout = {name: count for name, count in self._heldout(counts).items() if count}
        answers = heldout.pop("answers", 0)
        is_raised = self._is_supervised and limits.example > ROW_TOKENS
        return {
            "kind": wishes.kind,
            "name": f"{wishes.kind}_{run_name(Path(wishes.domain_prompts[0]).stem)}",
            "student": wishes.student,
            "is_supervised": self._is_supervised,
            # Without its tokenizer, assume that the model thinks, which does no harm.
            "may_think": self._tokenizer is None or may_think(self._tokenizer),
            "teachers": self._teachers,
            **_schedule(wishes, self._spec, {name: one.trained for name, one in counts.items()}),
            "gpus": wishes.gpus,
            "prompt_tokens": limits.prompt,
            "example_tokens": limits.example if is_raised else None,
            "image_tokens": (1024 if has_gpus else 256) if self._has_images else None,
            "is_measured": False,
            "longest_row": 0,
            "losses": [],
            "allowance": None,
            "heldout_fraction": fraction,
            "heldout": heldout,
            "heldout_tokens": min(limits.response, 512 if has_gpus else 48),
            "answers": answers,
            "sources": {name: pool.flow_sources for name, pool in self._pools.items()},
            **first_layout(wishes, limits.response),
        }

    @property
    def _teachers(self) -> dict[str, str]:
        if self._wishes.kind == "sft":
            return {}
        domain = {} if self._is_supervised else {"domain": self._wishes.student}
        return {"general": self._general, **domain}

    def _heldout(self, counts: Mapping[str, Counts]) -> dict[str, int]:
        """Return the number of prompts for each teacher's KL, and for the loss on `answers`."""
        # The student's engines cannot sample from a model of another shape.
        names = [name for name in self._teachers if name == "domain" or self._is_same_shape]
        sizes = {name: counts[name].heldout for name in names}
        if not any(map(_lacks_answer, self._pools["domain"].records)):
            sizes["answers"] = counts["domain"].answered
        return {name: min(HELD_OUT, size) for name, size in sizes.items()}

    def _check_options(self) -> None:
        wishes = self._wishes
        is_student = Path(self._general).resolve() == Path(wishes.student).resolve()
        if is_student and not self._is_supervised:
            raise ValueError(
                f"--general: {wishes.kind} has nothing to learn if both teachers are the student. "
                f"Name the model that {wishes.student} was fine-tuned from."
            )
        if wishes.kind == "sft" and wishes.general_prompts:
            raise ValueError(
                "--general-prompts: sft has no general pool. To train on these rows too, pass them "
                "as another --domain-prompts."
            )

    def _check_teacher(self, teacher: ModelSpec) -> None:
        if self._wishes.kind != "sft" and not _may_share_ids(self._spec, teacher):
            raise ValueError(
                f"--general: {self._general} has {teacher.vocab_size} token ids, expected the "
                f"student's vocabulary of {self._spec.vocab_size}"
            )
        if self._wishes.kind in REPLAY_RATES and not self._is_same_shape:
            raise ValueError(
                f"--general: {self._general} has another architecture than the student, whose "
                "engines would have to sample its answers. Name the student's base model, or use "
                "mopd."
            )


def _lengths(pool: PromptPool, *, with_answers: bool) -> Int64Array:
    """Return the length of each example. One with a target always includes its answer."""
    parts = []
    for prompts in filter(None, (pool.train, pool.heldout)):
        lacks_answers = with_answers and prompts[0].target is None
        parts.append(token_counts(prompts) + (answer_counts(prompts) if lacks_answers else 0))
    return np.concatenate(parts)


def _limit(lengths_N: Int64Array, least: int, most: int) -> int:
    """Return a limit that fits all lengths but rare outliers, which would dictate the layout."""
    usual = 2 * np.quantile(lengths_N, 1 - OUTLIER_FRACTION, method="higher")
    needed = lengths_N[lengths_N <= usual].max()
    return min(max(least, MARGIN * math.ceil(needed / MARGIN + 0.25)), most)


def _schedule(wishes: NewRunOptions, spec: ModelSpec, sizes: Mapping[str, int]) -> dict[str, Any]:
    """Choose the steps, batch size and learning rate, given each pool's training examples."""
    answers = sizes["domain"]
    if wishes.kind in ("sft", "raft"):
        return supervised_schedule(wishes, spec, answers)
    if wishes.kind not in REPLAY_RATES:
        steps, batch = (120, 512) if wishes.gpus else (40, 24)
        batch = min(batch, 1 << max(1, min(sizes.values())).bit_length() - 1)
        rate = 2e-6 if spec.num_parameters > 1e9 else 1e-5
        return {"steps": steps, "batch": batch, "lr": format_rate(rate)}
    if wishes.kind == "anchored":
        general = min(max(8, 2 * wishes.nodes * wishes.gpus), max(1, answers // 8))
        rows = {"general": general, "domain": 2 * general}
        steps = max(1, math.ceil(EPOCHS * answers / rows["domain"]))
    else:  # A small pool gives fewer rows to each step, which does not change its branch's weight.
        steps, most = (120, 64) if wishes.gpus else (60, 12)
        rows = {name: min(most, max(1, MAX_PASSES * size // steps)) for name, size in sizes.items()}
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
        try:
            rows = list(source_records(source, f"{key}: {source.path}", reads_images=True))
        except BadRowError as error:
            raise ValueError(
                f"{str(error).rstrip('.')}. `new` takes no settings of a source, so edit the file."
            ) from None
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
