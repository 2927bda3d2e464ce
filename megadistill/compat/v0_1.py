"""The public API of version 0.1, implemented on top of the current one.

Nothing imports this module directly: `aliases.py` says under which old name each wrapper is served.
Imports are local because the module serves packages of every layer, some of which must import
without torch.

Shape legend: T or W rows, D hidden size, K IDs per row, R response tokens.
"""

# ruff: noqa: PLC0415
from __future__ import annotations

import dataclasses
import functools
import importlib
import os
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from pydantic import BaseModel

if TYPE_CHECKING:
    from torch import Tensor

    from megadistill.algorithms.protocol import Measure, Selection
    from megadistill.config import RunConfig
    from megadistill.config.cluster import ClusterConfig
    from megadistill.head import VocabularyHead
    from megadistill.launch.workflow.shards import ShardFolder
    from megadistill.launch.workflow.stages import ShardedStage
    from megadistill.types import MicroBatch, Rollout, Scored, StepResult, TokenSpan

    HeadAndHidden = tuple[VocabularyHead, Tensor]

Arguments = tuple[tuple[Any, ...], dict[str, Any]]


# megadistill.config


def load_config(path: str | Path, overrides: Sequence[str] = ()) -> RunConfig:
    """Load a run's config. Use `config.load(RunConfig, ...)` in new code."""
    from megadistill.config import RunConfig, load

    _give_configs_dataclass_fields()
    return load(RunConfig, path, overrides)


def parse_config(tree: Mapping[str, Any], source: str = "config") -> RunConfig:
    """Validate a mapping as a run's config. Use `config.parse(RunConfig, ...)` in new code."""
    from megadistill.config import RunConfig, parse

    _give_configs_dataclass_fields()
    return parse(RunConfig, tree, source)


class _DataclassFields:
    """Describes a config's fields to `dataclasses.replace`, `asdict` and `fields`."""

    def __get__(self, instance: BaseModel | None, owner: type[BaseModel]) -> dict[str, Any]:
        # pydantic reads the attribute of the class when it builds a subclass.
        return {} if instance is None else _fields_named(tuple(owner.model_fields))


@functools.cache
def _fields_named(names: tuple[str, ...]) -> dict[str, Any]:
    return {one.name: one for one in dataclasses.fields(dataclasses.make_dataclass("_", names))}


def _give_configs_dataclass_fields() -> None:
    """Make configs act like the dataclasses of 0.1. Only programs that use its loaders get this."""
    from megadistill.config.fields import Config

    Config.__dataclass_fields__ = _DataclassFields()  # type: ignore[assignment]


def config_schema() -> dict[str, Any]:
    """Return the JSON schema of a complete run config, including its required keys."""
    from megadistill.config import RunConfig

    return RunConfig.model_json_schema()


# megadistill.head


def forward_kl(
    student_head: VocabularyHead,
    student_hidden_TD: Tensor,
    teacher_head: VocabularyHead,
    teacher_hidden_TD: Tensor,
    weights_T: Tensor,
    *,
    temperature: float = 1.0,
) -> tuple[Tensor, Tensor]:
    """Return the weighted sum of KL(teacher || student), with gradient, and each row's value."""
    student, teacher = (student_head, student_hidden_TD), (teacher_head, teacher_hidden_TD)
    return forward_kl_loss(student, teacher, weights_T, temperature=temperature)


def reverse_kl(
    student_head: VocabularyHead,
    student_hidden_TD: Tensor,
    teacher_head: VocabularyHead,
    teacher_hidden_TD: Tensor,
    weights_T: Tensor,
    *,
    temperature: float = 1.0,
) -> tuple[Tensor, Tensor]:
    """Return the weighted sum of KL(student || teacher), with gradient, and each row's value."""
    student, teacher = (student_head, student_hidden_TD), (teacher_head, teacher_hidden_TD)
    return reverse_kl_loss(student, teacher, weights_T, temperature=temperature)


def jsd(  # noqa: PLR0913
    student_head: VocabularyHead,
    student_hidden_TD: Tensor,
    teacher_head: VocabularyHead,
    teacher_hidden_TD: Tensor,
    weights_T: Tensor,
    *,
    beta: float = 0.5,
    temperature: float = 1.0,
) -> tuple[Tensor, Tensor]:
    """Return the weighted sum of the generalized JSD, with gradient, and each row's value."""
    student, teacher = (student_head, student_hidden_TD), (teacher_head, teacher_hidden_TD)
    return _divergence(student, teacher, weights_T, temperature, name="jsd", beta=beta)


def mass(
    head: VocabularyHead, hidden_TD: Tensor, ids_TK: Tensor, *, temperature: float = 1.0
) -> Tensor:
    """Return the probability mass [T] of each row's IDs, which must be distinct."""
    from megadistill.head import score

    return score(head, hidden_TD, ids_TK, temperature=temperature).logprobs_TK.exp().sum(-1)


def adapt_divergences(cls: type) -> type:
    """Let `Divergences` be built without `overlap_T`."""
    return _translate_arguments(cls, lambda *args, **kwargs: (args, {"overlap_T": None} | kwargs))


def _divergence(
    student: HeadAndHidden,
    teacher: HeadAndHidden,
    weights_T: Tensor,
    temperature: float,
    **kind: Any,
) -> tuple[Tensor, Tensor]:
    from megadistill.head import Divergence, weighted_divergence

    divergence = Divergence(**kind)
    return weighted_divergence(*student, *teacher, weights_T, divergence, temperature=temperature)


# megadistill.losses


def forward_kl_loss(
    student: HeadAndHidden, teacher: HeadAndHidden, weights_W: Tensor, *, temperature: float = 1.0
) -> tuple[Tensor, Tensor]:
    """Compute `forward_kl` from (head, hidden states) pairs."""
    return _divergence(student, teacher, weights_W, temperature, name="forward_kl")


def reverse_kl_loss(
    student: HeadAndHidden, teacher: HeadAndHidden, weights_W: Tensor, *, temperature: float = 1.0
) -> tuple[Tensor, Tensor]:
    """Compute `reverse_kl` from (head, hidden states) pairs."""
    return _divergence(student, teacher, weights_W, temperature, name="reverse_kl")


def gkd_loss(
    student: HeadAndHidden,
    teacher: HeadAndHidden,
    weights_W: Tensor,
    *,
    beta: float,
    temperature: float = 1.0,
) -> tuple[Tensor, Tensor]:
    """Compute GKD's loss: the JSD, or the forward KL at beta = 0 and the reverse KL at beta = 1."""
    name = {0.0: "forward_kl", 1.0: "reverse_kl"}.get(beta, "jsd")
    return _divergence(student, teacher, weights_W, temperature, name=name, beta=beta)


def cross_entropy(
    head: VocabularyHead, hidden_WD: Tensor, batch: MicroBatch
) -> tuple[Tensor, dict[str, Tensor]]:
    """Compute the weighted cross-entropy, which is the same sum as `policy_gradient`."""
    from megadistill.losses import policy_gradient

    return policy_gradient(head, hidden_WD, batch)


@dataclass(frozen=True, slots=True, kw_only=True)
class TeacherTopK:
    """A teacher's K most probable IDs per row, with their log-probs at `temperature`."""

    ids_WK: Tensor
    logprobs_WK: Tensor
    temperature: float


@dataclass(frozen=True, slots=True, kw_only=True)
class TopKStatistics:
    """The KL on the K IDs (without the factor T^2) and both models' mass there, per row."""

    kl_W: Tensor
    student_mass_W: Tensor
    teacher_mass_W: Tensor


def teacher_top_k(
    head: VocabularyHead, hidden_WD: Tensor, top_k: int, *, temperature: float
) -> TeacherTopK:
    """Return a teacher's `top_k` most probable IDs per row."""
    from megadistill.head import score

    no_ids_W0 = hidden_WD.new_empty(len(hidden_WD), 0).long()
    scores = score(head, hidden_WD, no_ids_W0, temperature=temperature, top_k=top_k)
    assert scores.top_ids_TK is not None
    assert scores.top_logprobs_TK is not None
    return TeacherTopK(
        ids_WK=scores.top_ids_TK, logprobs_WK=scores.top_logprobs_TK, temperature=temperature
    )


def topk_temperature_kl(
    head: VocabularyHead,
    hidden_WD: Tensor,
    teacher: TeacherTopK,
    weights_W: Tensor,
    *,
    tail_bucket: bool = False,
) -> tuple[Tensor, TopKStatistics]:
    """Compute RAFT's Eq. (8)-(10) from tensors. `losses.top_k` does so from a micro-batch.

    That function skips rows without weight and only returns sums, so it cannot be wrapped.
    """
    import torch

    from megadistill.head import logprobs

    def distribution(logprobs_WK: Tensor) -> Tensor:
        if not tail_bucket:
            return logprobs_WK.log_softmax(-1)
        epsilon = torch.finfo(logprobs_WK.dtype).eps
        inside_W1 = logprobs_WK.logsumexp(-1, keepdim=True).clamp(max=-epsilon)
        return torch.cat((logprobs_WK, (-inside_W1.expm1()).log()), -1)

    student_WK = logprobs(head, hidden_WD, teacher.ids_WK, temperature=teacher.temperature)
    target, prediction = distribution(teacher.logprobs_WK), distribution(student_WK)
    kl_W = (target.exp() * (target - prediction)).sum(-1)
    statistics = TopKStatistics(
        kl_W=kl_W.detach(),
        student_mass_W=student_WK.detach().exp().sum(-1),
        teacher_mass_W=teacher.logprobs_WK.exp().sum(-1),
    )
    return teacher.temperature**2 * (weights_W.to(kl_W.dtype) * kl_W).sum(), statistics


_RAFT_SUMS = {
    "raft/kl": "divergence/loss",
    "raft/student_mass_sum": "divergence/student_mass_sum",
    "raft/teacher_mass_sum": "divergence/teacher_mass_sum",
    "raft/kl_rows": "divergence/rows",
}
"""Name in 0.1 -> current name of the sums that `answer_conditioned` returns."""


def adapt_answer_conditioned(current: Callable[..., Any]) -> Callable[..., Any]:
    """Let `answer_conditioned` take 0.1's micro-batches, which have no divergence weights.

    There, the rows with a teacher's top K are distilled and their weights are in `weights_W`.
    """

    @functools.wraps(current)
    def answer_conditioned(
        head: VocabularyHead, hidden_WD: Tensor, batch: MicroBatch, **settings: Any
    ) -> Any:
        if batch.top_ids_WK is None or batch.divergence_weights_W is not None:
            return current(head, hidden_WD, batch, **settings)
        distilled_W = batch.top_ids_WK[:, 0] >= 0
        batch = replace(
            batch,
            weights_W=batch.weights_W * ~distilled_W,
            divergence_weights_W=batch.weights_W * distilled_W,
        )
        loss, sums = current(head, hidden_WD, batch, **settings)
        old_sums = {old: sums[new] for old, new in _RAFT_SUMS.items() if new in sums}
        unchanged = {name: sums[name] for name in sums if name.startswith(("train/", "raft/"))}
        return loss, unchanged | old_sums

    return answer_conditioned


# megadistill.algorithms, and the types that its methods take and return


@dataclass(frozen=True, slots=True, kw_only=True)
class TopKRequest:
    """A request for a teacher's `size` most probable IDs at every scored token."""

    size: int
    temperature: float


def adapt_scored(cls: type) -> type:
    """Give `Scored` its flat fields back, as arguments and as attributes."""
    from megadistill.types import TokenScores

    def translate(*args: Any, **kwargs: Any) -> Arguments:
        for model in ("student", "teacher"):
            if (name := f"{model}_logprobs_R") in kwargs:
                top_k = kwargs[model].top_k if model in kwargs else None
                kwargs[model] = TokenScores(logprobs_R=kwargs.pop(name), top_k=top_k)
        if "top_k" in kwargs:
            kwargs["teacher"] = replace(kwargs["teacher"], top_k=kwargs.pop("top_k"))
        return args, kwargs

    _add_properties(
        cls,
        student_logprobs_R=lambda self: self.student.logprobs_R,
        teacher_logprobs_R=lambda self: self.teacher.logprobs_R,
        top_k=lambda self: self.teacher.top_k,
    )
    return _translate_arguments(cls, translate)


def adapt_sample(cls: type) -> type:
    """Give `Sample` its `component` back: the branch, or else `sft` or `distill`."""

    def translate(*args: Any, component: str | None = None, **kwargs: Any) -> Arguments:
        if component not in (None, "sft", "distill"):
            kwargs["branch"] = component
        return args, kwargs

    _add_properties(
        cls, component=lambda self: self.branch or ("sft" if self.top_k is None else "distill")
    )
    return _translate_arguments(cls, translate)


def adapt_mopd(cls: type) -> type:
    """Let `Mopd` also be built as `Mopd(branches, importance, period, top_k=None)`."""
    current: Callable[..., None] = vars(cls)["__init__"]

    def from_branches(
        self: Any,
        branches: Mapping[str, Any],
        importance: Any,
        period: Sequence[Mapping[str, int]],
        top_k: TopKRequest | None = None,
    ) -> None:
        from megadistill.algorithms.schedules import Cycle
        from megadistill.config.algorithm import MopdConfig
        from megadistill.config.distillation import BranchConfig

        # Only CaMOPD selected and scaled, and a branch's role followed from its name.
        is_camopd = issubclass(type(self), _camopd())
        keys = {"pool", "teacher", "mass", "scale"} if is_camopd else {"pool", "teacher"}
        converted = {
            name: BranchConfig(
                role="preserve" if name == "domain" else "recover",
                **branch.model_dump(include=keys),
            )
            for name, branch in branches.items()
        }
        config = MopdConfig(branches=converted, importance=importance)
        current(self, config=config, schedule=Cycle(period), seed=0, num_steps=1)
        vars(self)["_top_k"] = top_k

    @functools.wraps(current)
    def init(self: Any, *args: Any, **kwargs: Any) -> None:
        is_old = "branches" in kwargs or (args and isinstance(args[0], Mapping))
        (from_branches if is_old else current)(self, *args, **kwargs)

    _add_properties(
        cls,
        importance=lambda self: self.config.importance,
        period=lambda self: self.schedule.period,
        top_k=lambda self: vars(self).get("_top_k") or _requested_top_k(self),
    )
    cls.__init__ = init  # type: ignore[misc]
    return cls


def make_mopd(config: Any, batch_size: int) -> Any:
    """Return vanilla MOPD, which draws from both branches at every step."""
    from megadistill.algorithms.mopd import Mopd
    from megadistill.algorithms.schedules import Cycle
    from megadistill.config.distillation import apportion

    draws = apportion(batch_size, config.schedule.first_shares(list(config.branches)))
    return Mopd(config=config, schedule=Cycle([draws]), seed=0, num_steps=1)


def make_camopd(config: Any, batch_size: int) -> Any:
    """Return CaMOPD, which draws from one branch per step."""
    period = [{"general": batch_size}] * config.schedule.general
    period += [{"domain": batch_size}] * config.schedule.domain
    return _camopd()(config.all_branches(), config.importance, tuple(period))


def response_span(rollout: Rollout) -> TokenSpan:
    """Return `rollout.span`."""
    return rollout.span


def adapt_raft(cls: Any) -> Any:
    """Give `Raft` its `top_k` back, and let it read the loss's sums under their 0.1 names."""
    current_loss = cls.loss
    current_observe = cls.observe

    def renamed(sums: Mapping[str, float]) -> dict[str, float]:
        return {_RAFT_SUMS.get(name, name): value for name, value in sums.items()}

    @functools.wraps(current_loss)
    def loss(self: Any, measure: Measure) -> Any:
        return current_loss(self, lambda function: renamed(measure(function)))

    @functools.wraps(current_observe)
    def observe(self: Any, result: StepResult) -> Any:
        return current_observe(self, replace(result, metrics=renamed(result.metrics)))

    cls.loss = loss
    cls.observe = observe
    _add_properties(cls, top_k=_requested_top_k)
    return cls


def _requested_top_k(algorithm: Any) -> TopKRequest | None:
    request = algorithm.scoring.teacher
    if not request.top_k:
        return None
    return TopKRequest(size=request.top_k, temperature=request.temperature)


def _matching_kind(base: type, kind: str) -> Any:
    """Return a metaclass under which `make_algorithm`'s results of `kind` are instances too."""

    class MatchesKind(type(base)):  # type: ignore[misc]
        def __instancecheck__(cls, instance: Any) -> bool:
            if cls.__base__ is base and type(instance) is base:
                return bool(instance.config.kind == kind)
            return bool(super().__instancecheck__(instance))

    return MatchesKind


@functools.cache
def _camopd() -> type:
    from megadistill.algorithms.mopd import Mopd

    class Camopd(Mopd, metaclass=_matching_kind(Mopd, "camopd")):  # type: ignore[metaclass]
        """`Mopd` whose branches select samples by gap mass and scale their loss."""

        __qualname__ = "Camopd"

    return Camopd


@functools.cache
def _raft() -> type:
    from megadistill.algorithms import raft

    class Raft(raft.Raft, metaclass=_matching_kind(raft.Raft, "raft")):  # type: ignore[metaclass]
        """RAFT with 0.1's samples, which have one set of weights."""

        __qualname__ = "Raft"

        def select(self, scored: Sequence[Scored]) -> Selection:
            selection = super().select(scored)
            samples = [
                replace(sample, weights_R=sample.divergence_weights_R, divergence_weights_R=None)
                if sample.divergence_weights_R is not None
                else sample
                for sample in selection.samples
            ]
            return replace(selection, samples=samples)

    return Raft


def __getattr__(name: str) -> type:
    """Define `Camopd` and `Raft` on first use, because their base classes import torch."""
    if name not in ("Camopd", "Raft"):
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return _camopd() if name == "Camopd" else _raft()


def _translate_arguments(cls: type, translate: Callable[..., Arguments]) -> type:
    """Pass the arguments of the class's constructor through `translate`."""
    current = vars(cls)["__init__"]

    @functools.wraps(current)
    def init(self: Any, *args: Any, **kwargs: Any) -> None:
        args, kwargs = translate(*args, **kwargs)
        current(self, *args, **kwargs)

    cls.__init__ = init  # type: ignore[misc]
    return cls


def _add_properties(cls: type, **getters: Callable[[Any], Any]) -> None:
    for name, getter in getters.items():
        setattr(cls, name, property(getter))


# megadistill.launch.fanout


@dataclass(frozen=True, slots=True, kw_only=True)
class Shard:
    """One repeatable call, `entry(output_directory, arguments)`."""

    entry: str
    """The function, as `package.module:function`."""
    arguments: Mapping[str, Any] = field(default_factory=dict)
    """JSON-serializable arguments."""
    label: str = ""
    """A display name, which is not part of the key."""

    @property
    def key(self) -> str:
        """The hash that names the shard's directory."""
        from megadistill.support.hashing import content_hash

        return content_hash({"entry": self.entry, "arguments": dict(self.arguments)})

    @property
    def name(self) -> str:
        """A unique display name."""
        return f"{self.label} [{self.key}]" if self.label else self.key


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """Limits of a fan-out."""

    concurrency: int = 4
    """Maximum number of shards that run at the same time."""
    tries: int = 3
    """Maximum number of attempts per shard."""
    gpus: int = 0
    """GPUs per shard on this machine. Under Slurm, `cluster.gpus_per_node` applies."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ShardState:
    """The state of a shard, with its output directory."""

    name: str
    directory: Path
    status: Literal["done", "failed", "unfinished"]
    failures: int = 0
    detail: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class FanoutResult:
    """The final state of every shard, in the order in which they were given."""

    shards: tuple[ShardState, ...]

    @property
    def directories(self) -> list[Path]:
        return [shard.directory for shard in self.shards]

    @property
    def failed(self) -> list[ShardState]:
        return [shard for shard in self.shards if shard.status != "done"]

    def describe(self) -> str:
        """Return one line per unfinished shard, followed by a total."""
        lines = [f"{shard.name}: {shard.status}. {shard.detail}".rstrip() for shard in self.failed]
        total = f"{len(self.shards) - len(lines)} of {len(self.shards)} shards are done"
        return "\n".join([*lines, total])

    def check(self) -> None:
        """Raise `ValueError` unless every shard is done."""
        if self.failed:
            raise ValueError(self.describe())


def command_shard(words: Sequence[str], *, label: str = "", depends: Any = None) -> Shard:
    """Return a shard that runs a `megadistill` command line. `depends` is part of its key."""
    arguments = {"words": list(words), "depends": depends}
    return Shard(entry="megadistill.launch.shards:run_command", arguments=arguments, label=label)


def run_command(directory: Path, arguments: Mapping[str, Any]) -> None:
    """Run a `command_shard`."""
    from megadistill.launch.workflow import commands

    os.environ["MEGADISTILL_SHARD_DIRECTORY"] = str(directory)
    commands.run_command(directory, commands.CommandArguments(**arguments))


def run_fanout(
    root: Path,
    shards: Sequence[Shard],
    limits: Limits | None = None,
    *,
    cluster: ClusterConfig | None,
    name: str = "fanout",
) -> FanoutResult:
    """Run the unfinished shards, on this machine or as a Slurm array, and wait for them."""
    from megadistill.launch.slurm import WAIT_POLL_S

    limits = limits or Limits()
    stage = _stage(root, shards, limits, cluster, name)

    def wait() -> None:
        while _queued_jobs(stage.root):
            time.sleep(WAIT_POLL_S)

    if cluster is None:
        stage.run_here()
    else:
        wait()
        for attempt in range(limits.tries):  # Jobs can vanish, for example with a lost node.
            if not stage.submit({}, afresh=attempt == 0):
                break
            wait()
    states = []
    for shard in shards:
        folder = stage.folders[shard.key]
        state = folder.state(limits.tries)
        details: dict[str, Any] = {"failures": state.failures, "detail": state.detail}
        states.append(
            ShardState(name=shard.name, directory=folder.output, status=state.status, **details)
        )
    return FanoutResult(shards=tuple(states))


def submit_fanout(
    root: Path,
    shards: Sequence[Shard],
    limits: Limits | None = None,
    *,
    cluster: ClusterConfig,
    name: str = "fanout",
    after: Sequence[str] = (),
) -> str | None:
    """Submit the unfinished shards as a Slurm array and return its job ID, or None if all are done.

    The array starts after the jobs `after` have succeeded.
    """
    stage = _stage(root, shards, limits or Limits(), cluster, name)
    if queued := _queued_jobs(stage.root):
        raise ValueError(
            f"{stage.root}: job {', '.join(queued)} of this fan-out is still in the queue. "
            "Wait for it, or cancel it with scancel."
        )
    return next(iter(stage.submit({}, after)), None)


class EntryCall(BaseModel):
    """The arguments of `call_entry`."""

    entry: str
    arguments: dict[str, Any]


def call_entry(directory: Path, arguments: EntryCall) -> None:
    """Call a 0.1 shard function, which takes its arguments as a plain mapping."""
    module, _, name = arguments.entry.partition(":")
    getattr(importlib.import_module(module), name)(directory, arguments.arguments)


def _stage(
    root: Path, shards: Sequence[Shard], limits: Limits, cluster: ClusterConfig | None, name: str
) -> ShardedStage:
    from megadistill.config.cluster import ClusterConfig
    from megadistill.config.work import LimitsConfig
    from megadistill.launch.workflow import shards as current
    from megadistill.launch.workflow.stages import ShardedStage

    converted = []
    for shard in shards:
        call: Any = EntryCall(entry=shard.entry, arguments=dict(shard.arguments))
        gpus = limits.gpus if cluster is None else None
        converted.append(
            current.Shard(function=call_entry, arguments=call, label=shard.label, gpus=gpus)
        )
        # Fill the cached property with 0.1's key, so that finished shards are found.
        vars(converted[-1])["key"] = shard.key
    return ShardedStage(
        name=name,
        root=root.absolute(),
        shards=converted,
        limits=LimitsConfig(concurrency=limits.concurrency, tries=limits.tries),
        cluster=cluster or ClusterConfig(),
        job_name=name,
    )


def _queued_jobs(root: Path) -> list[str]:
    from megadistill.launch.slurm import live_jobs
    from megadistill.launch.workflow.stages import read_jobs

    jobs = read_jobs(root)
    live = live_jobs() if jobs else {}
    return [job for job in jobs if job in live]


# The tasks that submitit pickled for jobs that may still be in the queue


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeTask:
    """The task of each node of a training job."""

    run_dir: Path

    def __call__(self) -> int:
        from megadistill.launch.gang import node_task

        return node_task(self.run_dir)


@dataclass(frozen=True, slots=True, kw_only=True)
class ShardsTask:
    """One task of a fan-out's array."""

    folders: tuple[ShardFolder, ...]
    tries: int

    def __call__(self) -> int:
        from megadistill.launch.workflow.stages import run_array_task

        return run_array_task(self.folders, self.tries)


def run_task(task: ShardsTask) -> int:
    """Run one task of a fan-out's array."""
    return task()
