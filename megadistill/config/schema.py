"""The configuration of a training run. Larger sections have their own modules."""

import math
from collections.abc import Iterator, Mapping
from typing import Annotated, Literal

from pydantic import Field, ValidationInfo, field_validator, model_validator

from megadistill.config.algorithm import AlgorithmConfig, DistillationConfig
from megadistill.config.auto_layout import with_auto_layout
from megadistill.config.capabilities import (
    environment_problems,
    generation_problems,
    moving_teacher_problems,
    reward_problems,
    teacher_problems,
)
from megadistill.config.cluster import ClusterConfig
from megadistill.config.data import DataConfig
from megadistill.config.fields import (
    Config,
    Folder,
    Fraction,
    Name,
    NaturalInt,
    PositiveFloat,
    PositiveInt,
    added_setting,
)
from megadistill.config.lora import LoraConfig
from megadistill.config.notices import warn_once
from megadistill.config.rollout import RolloutConfig
from megadistill.config.teacher_context import TeacherContext
from megadistill.config.teachers import TeacherEndpointConfig, TeacherServerConfig
from megadistill.config.work import WorkConfig

HeadBackend = Literal["auto", "torch", "triton"]
Precision = Literal[
    "fp32", "bf16", "fp8_current", "fp8_blockwise", "fp8_emulated", "fp8_emulated_blockwise"
]
"""FP8 runs the matmuls of bf16 weights in e4m3, with one scale per tensor or per block. It uses
Transformer Engine on GPUs. The emulated variants round the same way in plain PyTorch on any device,
and are slower than bf16.
"""


class ModelConfig(Config):
    """A model's location and precision."""

    path: str
    """A Hugging Face model directory, a Hub name (`org/name` or `org/name@REVISION`), or
    `cache:NAME` for a model in the megadistill cache.
    """
    precision: Precision | None = None
    """Precision of this model. Defaults to the run's `precision`. A teacher uses FP8 only with
    `checks.fp8_scores`.
    """


class StudentConfig(ModelConfig):
    """The model that is trained."""

    lora: LoraConfig | None = None
    """Train LoRA adapters and freeze the model. By default, all weights are trained."""
    offload: bool = added_setting(False)
    """Keep no teacher on the GPU while the student trains. To score, a teacher takes the place of
    the student's gradients and frozen weights. Results do not change. It needs a run without
    rollout engines, and has no effect on CPUs.
    """


class TeacherConfig(ModelConfig):
    """A model that scores the student's responses."""

    chat_template: Literal["student", "own"] | None = added_setting(None)
    """The chat template in which this teacher reads a prompt: the `student`'s, or its `own`. If
    unset, it reads the student's, with a warning if its own renders the prompts differently.
    """
    tokenizer: Literal["student", "own"] = added_setting("student")
    """Whether this teacher has the `student`'s token IDs, or its `own`. With `own`, it reads the
    prompt in its own chat template and the response in its own tokens, and scores the student's
    tokens that both tokenizers cut at the same bytes.
    """
    serve: TeacherServerConfig | None = added_setting(None)
    """Run this teacher in vLLM servers of the job instead of in the trainer. It can then be any
    model that vLLM supports. `{}` selects the default settings.
    """
    endpoint: TeacherEndpointConfig | None = added_setting(None)
    """Score with a vLLM server outside the job. `path` must then name the model that it serves, of
    which only the config and the tokenizer are read.
    """
    ema_rate: Annotated[float, Field(gt=0, le=1)] | None = added_setting(None)
    """Make this teacher an exponential moving average of the student, whose `path` it must have.
    After each optimizer step, it moves this fraction of the way to the student, so 0.01 is a decay
    of 0.99. A value from 0.9 to just below 1 is refused, because it looks like a decay. By default,
    the teacher is frozen.
    """

    @property
    def is_served(self) -> bool:
        """Whether vLLM runs this teacher, inside or outside the job."""
        return self.serve is not None or self.endpoint is not None

    @property
    def has_own_template(self) -> bool:
        """Whether this teacher reads prompts in its own chat template."""
        return self.chat_template == "own" or self.tokenizer == "own"

    def contradictions(self) -> Iterator[str]:
        if self.serve is not None and self.endpoint is not None:
            yield "endpoint: cannot be combined with `serve`. Use one of them."
        if self.ema_rate is not None and (self.is_served or self.tokenizer == "own"):
            yield (
                f"ema_rate: found {self.ema_rate}, but a moving average runs in the trainer with "
                "the student's tokenizer. Remove it, or remove `serve`, `endpoint` and `tokenizer`."
            )
        if self.tokenizer == "own" and self.chat_template == "student":
            yield "chat_template: found student with tokenizer own, expected own"
        if self.endpoint is not None and self.precision is not None:
            yield f"precision: found {self.precision}, but the endpoint decides it. Remove it."
        if self.serve is not None and self.precision not in (None, "fp32", "bf16"):
            yield (
                f"precision: found {self.precision}, expected fp32 or bf16 for a served teacher. "
                "Use a quantized checkpoint, or set serve.vllm_options.quantization."
            )

    @model_validator(mode="before")
    @classmethod
    def _accept_model_config(cls, value: object) -> object:
        """Accept a plain `ModelConfig`, which describes a teacher in the trainer."""
        if isinstance(value, ModelConfig) and not isinstance(value, cls):
            return {"path": value.path, "precision": value.precision}
        return value


class ParallelConfig(Config):
    """Parallelism settings, which the student and the teachers in the trainer share."""

    tp: PositiveInt = 1
    """Tensor-parallel size."""
    pp: PositiveInt = 1
    """Pipeline-parallel size."""
    cp: PositiveInt = 1
    """Context-parallel size. Above 1, each micro-batch holds one sequence."""
    dp: PositiveInt | None = None
    """Data-parallel size. Defaults to the number of trainer GPUs divided by tp x pp x cp, or to 1
    on CPUs.
    """
    ep: PositiveInt = 1
    """Expert-parallel size: how many of a pipeline stage's tp x cp x dp ranks the experts are
    divided among.
    """
    sequence_parallel: bool = False
    """Shard layer-norm activations across the tensor-parallel group. Requires tp > 1."""
    recompute: Literal["none", "selective", "full"] = "none"
    """Activation checkpointing: recompute the MLPs and experts (`selective`) or entire layers
    (`full`) in the backward pass to save memory.
    """
    threads: NaturalInt = 1
    """CPU threads per trainer process in CPU runs. 0 divides a node's cores among its trainers and
    pins each to its share.
    """
    keep_heap: bool = True
    """In CPU runs, keep freed memory for the next step instead of returning it to the system, which
    is faster.
    """

    def contradictions(self) -> Iterator[str]:
        if self.sequence_parallel and self.tp == 1:
            yield "sequence_parallel: found true with tp = 1, expected tp > 1"


MAX_COPIES = 8
"""With shared prefixes, the multiple of `micro_batch_tokens` that the whole sequences may have."""


class BatchConfig(Config):
    """The global batch and its division into micro-batches."""

    size: PositiveInt = 512
    """Prompts (or SFT examples) per optimizer step, summed over all data-parallel ranks."""
    responses: PositiveInt = 1
    """Responses sampled per prompt. A step trains on `size` x `responses` sequences. Not used by
    SFT.
    """
    micro_batch_tokens: PositiveInt = 16384
    """Maximum number of tokens packed into one micro-batch. A longer sequence gets its own
    micro-batch.
    """
    share_prefixes: bool = False
    """Compute a prefix that the sequences of a micro-batch share only once, such as a system prompt
    or the prompt of several `responses`. It then also counts once in `micro_batch_tokens`. Results
    change only by rounding. It has no effect when `parallel.cp` > 1.
    """


class OptimizerConfig(Config):
    """AdamW, with fp32 master weights and moments."""

    lr: PositiveFloat | Literal["auto"] = 2e-6
    """Peak learning rate. With `auto`, the run measures it before its first step, from how far a
    trial step moves the student's outputs. The default is from the CaMOPD paper, Appendix A.7.
    """
    beta1: Annotated[float, Field(ge=0, lt=1)] = 0.9
    """Decay rate of Adam's first moment."""
    beta2: Annotated[float, Field(ge=0, lt=1)] = 0.999
    """Decay rate of Adam's second moment."""
    eps: PositiveFloat = 1e-8
    """Adam's epsilon."""
    weight_decay: Annotated[float, Field(ge=0)] = 0.0
    """Decoupled weight decay."""
    clip_grad: Annotated[float, Field(ge=0)] = 1.0
    """Maximum global gradient norm. 0 disables clipping."""
    warmup_steps: NaturalInt = 0
    """Number of steps of linear warmup from 0 to `lr`. It is shortened to at most `steps - 1`."""
    decay: Literal["constant", "cosine", "linear"] = "constant"
    """Schedule after warmup. A decaying learning rate reaches 0 one step after the last. With
    `minutes`, even a `constant` one falls to 0 over the last fifth of the run.
    """
    rounding: Literal["nearest", "stochastic"] = added_setting("nearest")
    """How the master weights are rounded to bf16. `nearest` hides a weight's change until it is
    0.2 to 0.4% of the weight. `stochastic` keeps smaller changes on average, which matters if the
    learning rates of all steps add up to less than about 1e-4. It has no effect in fp32.
    """


class HeldoutConfig(Config):
    """Full-vocabulary KL divergence between the student and one teacher on held-out prompts."""

    pool: str
    """Name of the pool in `data.pools` whose held-out prompts are used."""
    teacher: str
    """Name of the teacher in `teachers`."""
    prompts: PositiveInt = 32
    """Number of held-out prompts."""
    max_tokens: PositiveInt = 64
    """Maximum length, in tokens, of the teacher's sampled response on which the KL is measured."""


class AnswersConfig(Config):
    """The student's negative log-likelihood of held-out answers, or its KL to a teacher on them."""

    pool: str
    """Name of a pool in `data.pools` whose records have answers."""
    prompts: PositiveInt | None = 32
    """Number of held-out prompts, or null for all of them."""
    teacher: str | None = added_setting(None)
    """Name of a teacher in `teachers`. If set, the full-vocabulary KL divergences to it replace the
    negative log-likelihood. This needs no rollout engines.
    """
    teacher_context: TeacherContext | None = added_setting(None)
    """The prompt that the teacher sees before the answer. If unset, it is that of the branch with
    this pool and teacher, or else the student's.
    """

    def contradictions(self) -> Iterator[str]:
        if self.teacher_context is not None and self.teacher is None:
            yield f"teacher_context: found {self.teacher_context.kind}, but there is no teacher"


class BestConfig(Config):
    """Selection of the best steps by held-out metrics, and early stopping."""

    metrics: dict[str, PositiveFloat] = Field(min_length=1)
    """Weights of held-out metrics, such as `{general/forward_kl: 1, domain/nll: 2}`. Their weighted
    sum is the validation loss, and the step with the lowest one becomes the run's export.
    """
    keep: PositiveInt = 2
    """Number of steps with the lowest validation loss whose models are kept in `RUN/best`."""
    keep_by: tuple[str, ...] | None = added_setting(None)
    """The `metrics` whose own best step is kept as well. The default is all of them."""
    patience: PositiveInt | None = 3
    """Number of consecutive evaluations without a lower validation loss after which the run ends,
    or null to never end it early.
    """

    @property
    def single_metrics(self) -> tuple[str, ...]:
        """The metrics whose own best step is kept."""
        return tuple(self.metrics) if self.keep_by is None else self.keep_by

    def contradictions(self) -> Iterator[str]:
        for name in self.single_metrics:
            if name not in self.metrics:
                yield f"keep_by: found {name!r}, expected one of {', '.join(self.metrics)}"


class GradientsConfig(Config):
    """Gradient measurements for `mopd` and `camopd` runs.

    They show how coherent each branch's gradients are and how much the branches counteract each
    other (CaMOPD, Section 4.4).
    """

    every: NaturalInt = 0
    """Steps between measurements. 0 disables them."""
    prompts: PositiveInt = 16
    """Prompts per branch. Every measurement uses the same ones, and each response costs one
    backward pass.
    """


class HeldoutEvalConfig(Config):
    """Held-out metrics that are measured during training."""

    every: NaturalInt = 10
    """Steps between evaluations, which also run before the first step and after the last. 0
    disables them. With `minutes`, this is the minimum: evaluations are also a tenth of the run
    apart, and further if they would take more than a tenth of its time.
    """
    heldout: dict[str, HeldoutConfig] = Field(default_factory=dict)
    """KL divergences to measure, by name."""
    answers: dict[str, AnswersConfig] = Field(default_factory=dict)
    """Metrics on the pools' own answers, by name. Names must differ from those in `heldout`."""
    best: BestConfig | None = added_setting(None)
    """Keep the best steps, export the best one instead of the last, and stop when none improves."""
    texts: str | None = None
    """Directory for the teacher responses that `heldout` is measured on. Runs that share it use the
    same responses regardless of their seeds, and measure an identical starting model only once. By
    default, each run samples its own.
    """
    gradients: GradientsConfig = Field(default_factory=GradientsConfig)
    """Gradient measurements during training."""

    @property
    def teachers(self) -> dict[str, str]:
        """The teacher of each metric that is a KL divergence, by the metric's name."""
        sampled = {name: metric.teacher for name, metric in self.heldout.items()}
        return sampled | {name: one.teacher for name, one in self.answers.items() if one.teacher}

    @property
    def quantities(self) -> list[str]:
        """The names of all held-out metrics, as `NAME/QUANTITY`."""
        if not self.every:
            return []
        divergences = [
            f"{name}/{kind}_kl" for name in self.teachers for kind in ("forward", "reverse")
        ]
        return divergences + [f"{name}/nll" for name in self.answers if name not in self.teachers]

    def contradictions(self) -> Iterator[str]:
        if duplicates := sorted(self.heldout.keys() & self.answers.keys()):
            yield f"answers: found {duplicates}, which `heldout` also uses; choose other names"
        if self.best is not None and not self.quantities:
            yield "best: needs a metric in `heldout` or `answers`, and `every` above 0"
        elif self.best is not None:
            for name in sorted(self.best.metrics.keys() - self.quantities):
                yield f"best.metrics: found {name!r}, expected one of {self.quantities}"


class CheckpointConfig(Config):
    """Checkpointing, and export of the student in Hugging Face format."""

    every: PositiveInt = 10
    """Steps between checkpoints. The last step is always saved."""
    keep: PositiveInt = 2
    """Number of complete checkpoints to keep. Older ones are deleted."""
    start_over: bool = False
    """If every checkpoint is corrupt, restart from step 0 instead of failing."""
    export: bool = True
    """Export the final student in Hugging Face format."""
    export_dir: str | None = None
    """Directory of the final export, written like `student.path`. Defaults to `RUN/export`."""
    export_every: NaturalInt = 0
    """Steps between intermediate exports to `RUN/exports`. 0 disables them."""
    keep_exports: PositiveInt = 4
    """Number of intermediate exports to keep. Older ones are deleted, starting with those whose
    `on_export` work has finished.
    """
    on_export: WorkConfig | None = None
    """A command to submit as a Slurm job array for every export (`RUN/export` and
    `RUN/exports/step-*`). Training does not wait for it. In its `args`, `{export}` is replaced by
    the export's directory and `{step}` by its step.
    """

    def contradictions(self) -> Iterator[str]:
        if self.export_every % self.every:
            yield (
                f"export_every: found {self.export_every}, expected a multiple of `every` "
                f"({self.every}), so that every export has a checkpoint to resume from"
            )


class ChecksConfig(Config):
    """Limits for the startup checks, the FP8 error budget, and the guard against bad steps."""

    max_mean_log_ratio: PositiveFloat | None = None
    """Maximum mean absolute difference between the trainer's and the engines' log-probs on
    the first batch, in nats. Defaults to 0.02 if both compute in fp32, and to 0.08 otherwise.
    """
    max_masked_fraction: Fraction | None = None
    """Maximum fraction of the first batch's tokens that the importance ratio bounds may mask.
    Defaults to 0.005 if the trainer and the engines compute in fp32, and to 0.02 otherwise. With
    a sampling temperature, `top_p` or `top_k`, it defaults to 0.5.
    """
    min_aligned_fraction: Annotated[float, Field(ge=0, le=1)] = added_setting(0.5)
    """Minimum fraction of a branch's tokens that a teacher with its own tokenizer must score. A
    batch below it stops the run.
    """
    fp8_scores: bool = added_setting(False)
    """Let FP8 models also score in FP8, for as long as they stay within the `fp8_*` limits. By
    default, only the training pass uses FP8, because its rounding can exceed the gaps.
    """
    fp8_every: NaturalInt = 50
    """With `fp8_scores`, the steps between comparisons of FP8 scores with bf16 scores from the same
    weights. They also run before every step until the student differs from all of its teachers. 0
    disables them.
    """
    fp8_prompts: PositiveInt = 4
    """Prompts per branch for the FP8 comparison. They do not affect the training data order."""
    fp8_mean_gap_error: PositiveFloat = 0.02
    """Maximum absolute value of the mean error of the token gaps, in nats."""
    fp8_p99_gap_error: PositiveFloat = 1.0
    """Maximum 99th percentile of the absolute error of the token gaps, in nats."""
    fp8_rank_flips: Fraction = 0.1
    """Maximum fraction of a branch's response pairs that FP8 and bf16 rank in opposite order."""
    fp8_over_budget: Literal["bf16", "refuse"] = "bf16"
    """Action when an FP8 limit is exceeded: log it and score in `bf16` from then on, or
    `refuse` to continue. The training pass stays in FP8.
    """
    max_skipped_steps: NaturalInt = 0
    """Maximum number of a branch's consecutive steps to skip, without updating weights, because the
    loss or gradient is non-finite or spikes. One more saves a checkpoint and stops the run, unless
    the spikes have settled at a new level. A non-finite step also counts other branches' skips.
    """
    max_spike: PositiveFloat | None = None
    """Spike threshold for the loss and the gradient norm, in median absolute deviations above the
    median of the branch's last 16 steps, for example 20. Disabled by default.
    """


class LogConfig(Config):
    """Logging, in addition to `metrics.jsonl` and the terminal."""

    wandb: Literal["off", "offline", "online"] = "offline"
    """Weights & Biases mode."""
    project: str = "megadistill"
    """Weights & Biases project."""
    samples: NaturalInt = added_setting(0)
    """Number of each branch's responses to send to Weights & Biases as a table, with their prompts,
    reference answers and gaps. A branch gets at most about 50 tables, spread over the run.
    """
    profile: NaturalInt = 0
    """Number of steps to record with the PyTorch profiler on rank 0, starting at the second step of
    each attempt. Traces are written to `RUN/profile`.
    """


class RunConfig(Config):
    """The configuration of one training run, as read by `megadistill train` and `submit`."""

    name: Name
    """Name of the run directory and the Slurm job."""
    runs_dir: Folder = "runs"
    """The run directory is `runs_dir/name`."""
    seed: Annotated[int, Field(ge=0, lt=2**32)] = 0
    """Random seed."""
    steps: PositiveInt
    """Number of optimizer steps. With `minutes` or `evaluate.best`, the run may end earlier."""
    minutes: PositiveFloat | None = added_setting(None)
    """Time budget in minutes, including startup, evaluations, checkpoints and the export. The
    learning rate decays to 0 by then. Time in the queue or between attempts does not count.
    """
    device: Literal["auto", "cpu", "cuda"] = "auto"
    """`auto` uses GPUs if `cluster.gpus_per_node` > 0 and PyTorch finds them."""
    precision: Precision = "bf16"
    """Compute precision. Master weights and the log-softmax are always fp32."""
    head: HeadBackend = "auto"
    """Backend of the fused LM head. `auto` uses Triton on GPUs if it is installed, and PyTorch
    otherwise.
    """
    student: StudentConfig
    teachers: dict[str, TeacherConfig] = Field(default_factory=dict)
    """The teacher models, by name."""
    algorithm: AlgorithmConfig
    data: DataConfig
    batch: BatchConfig = Field(default_factory=BatchConfig)
    optimizer: OptimizerConfig = Field(default_factory=OptimizerConfig)
    parallel: ParallelConfig = Field(default_factory=ParallelConfig)
    rollout: RolloutConfig | None = None
    """Rollout engines. Required for on-policy algorithms. SFT, and a run whose answers are all
    fixed, need them only for `evaluate.heldout` and `fixed.generate`.
    """
    evaluate: HeldoutEvalConfig = Field(default_factory=HeldoutEvalConfig)
    checkpoint: CheckpointConfig = Field(default_factory=CheckpointConfig)
    checks: ChecksConfig = Field(default_factory=ChecksConfig)
    log: LogConfig = Field(default_factory=LogConfig)
    cluster: ClusterConfig = Field(default_factory=ClusterConfig)
    auto_layout: bool | list[str] = added_setting(False)
    """Derive the layout settings that are not given from the job's GPUs, for a student of up to 8B
    parameters on GPUs of 80 GB. The engines are colocated unless another setting needs them to have
    their own GPUs. A list of models limits colocation to those values of `student.path`. The
    resolved config holds the derived values in place of this setting.
    """

    @model_validator(mode="before")
    @classmethod
    def _complete_layout(cls, tree: object) -> object:
        return with_auto_layout(tree) if isinstance(tree, dict) else tree

    @field_validator("optimizer")
    @classmethod
    def _shorten_warmup(cls, optimizer: OptimizerConfig, info: ValidationInfo) -> OptimizerConfig:
        """Make the warmup fit a short trial. A stored run keeps the schedule that it began with."""
        is_kept = "optimizer.warmup_steps:" in (info.context or {}).get("tolerated", ())
        steps = info.data.get("steps")
        if is_kept or steps is None or optimizer.warmup_steps < steps:
            return optimizer
        warn_once(
            f"optimizer.warmup_steps: shortened from {optimizer.warmup_steps} to {steps - 1}, "
            f"because the run has only {steps} steps."
        )
        return optimizer.model_copy(update={"warmup_steps": steps - 1})

    @property
    def context(self) -> int:
        """The engines' context length in tokens, or the longest sequence if there are none."""
        if self.rollout is None:
            return self.algorithm.longest_answered or 0
        needed = self.data.max_prompt_tokens + self.rollout.max_tokens
        return self.rollout.max_model_len or needed

    @property
    def used_pools(self) -> list[str]:
        """The pools that the algorithm or a held-out metric reads."""
        used = set(self.algorithm.pools.values())
        used |= {metric.pool for metric in self.evaluate.heldout.values()}
        return sorted(used | {metric.pool for metric in self.evaluate.answers.values()})

    @property
    def may_end_early(self) -> bool:
        """Whether the run may end before it has taken `steps` steps."""
        return self.minutes is not None or self.evaluate.best is not None

    @property
    def teacher_columns(self) -> dict[str, list[str]]:
        """The columns that teachers read in training or evaluation, by the name of their pool."""
        columns = self.algorithm.teacher_columns
        for metric in self.evaluate.answers.values():
            if context := metric.teacher_context:
                columns[metric.pool] = sorted({*columns.get(metric.pool, ()), *context.columns})
        return columns

    @property
    def trainer_teachers(self) -> dict[str, TeacherConfig]:
        """The teachers that the trainer loads, by name. The others are served."""
        return {name: teacher for name, teacher in self.teachers.items() if not teacher.is_served}

    @property
    def teacher_servers(self) -> list[tuple[str, TeacherServerConfig]]:
        """The teacher's name and settings for each server that the job starts, in index order."""
        return [
            (name, teacher.serve)
            for name, teacher in self.teachers.items()
            if teacher.serve is not None
            for _ in range(teacher.serve.replicas)
        ]

    @property
    def on_gpu(self) -> bool:
        """Whether the trainers and engines run on GPUs."""
        return self.device != "cpu" and self.cluster.gpus_per_node > 0

    @property
    def publishes_files(self) -> bool:
        """Whether weight sync goes through files."""
        assert self.rollout is not None
        return self.rollout.weight_sync == "files"

    def contradictions(self) -> Iterator[str]:
        yield from self._reference_problems()
        algorithm = self.algorithm
        samples = algorithm.needs_rollouts or algorithm.generating_branches
        if algorithm.needs_rollouts and self.rollout is None:
            yield f"rollout: this section is missing, and {algorithm.kind} needs it"
        elif self.rollout is None and self.evaluate.heldout:
            yield "evaluate.heldout: needs rollout engines to sample the teachers' answers"
        elif self.rollout and not (samples or self.evaluate.heldout):
            what = "a run on fixed answers" if algorithm.fixed_losses() else algorithm.kind
            yield f"rollout: {what} only uses this for evaluate.heldout; remove it"
        if self.student.offload and self.rollout is not None:
            yield "student.offload: found true with `rollout`, expected a run on fixed answers only"
        yield from algorithm.misfits(self.batch.size, self.batch.responses)
        yield from teacher_problems(self)
        yield from moving_teacher_problems(self)
        yield from generation_problems(self)
        yield from reward_problems(self)
        yield from environment_problems(self)
        if self.evaluate.gradients.every and not isinstance(algorithm, DistillationConfig):
            yield f"evaluate.gradients: {algorithm.kind} has no branches; set `every` to 0"
        if self.checkpoint.export_every > self.steps:
            yield (
                f"checkpoint.export_every: found {self.checkpoint.export_every}, expected at most "
                f"steps = {self.steps}, or there would be no intermediate exports"
            )

    def _reference_problems(self) -> Iterator[str]:
        for key, name, known in self._references():
            if name not in known:
                yield f"{key}: found {name!r}, expected one of {sorted(known)}"
        for key, name in self.algorithm.pools.items():
            if name in self.data.pools and self.data.pools[name].heldout:
                yield f"algorithm.{key}: found {name!r}, a held-out pool. Train on another."

    def _references(self) -> Iterator[tuple[str, str, Mapping[str, object]]]:
        """Yield each reference to a pool or teacher as (key, name, valid names)."""
        pools, teachers = self.data.pools, self.teachers
        for key, pool in self.algorithm.pools.items():
            yield f"algorithm.{key}", pool, pools
        for key, teacher in self.algorithm.teachers.items():
            yield f"algorithm.{key}", teacher, teachers
        for name, heldout in self.evaluate.heldout.items():
            yield f"evaluate.heldout.{name}.pool", heldout.pool, pools
            yield f"evaluate.heldout.{name}.teacher", heldout.teacher, teachers
        for name, answers in self.evaluate.answers.items():
            yield f"evaluate.answers.{name}.pool", answers.pool, pools
            if answers.teacher is not None:
                yield f"evaluate.answers.{name}.teacher", answers.teacher, teachers


def scores_student(config: RunConfig) -> bool:
    """Return whether the student needs a scoring pass, apart from the training forward pass."""
    return config.algorithm.scores_student or bool(_dropout(config)) or _is_fp8(config)


def scoring_chunk_tokens(config: RunConfig, num_trainers: int) -> float:
    """Return how many tokens of finished rollouts to score at once while sampling continues.

    The result is one micro-batch per data-parallel rank and teacher in the trainer, since each may
    have to be copied to the GPU. It is infinite if scoring must wait for the whole batch:

    - Round-robin dispatch promises bitwise identical results.
    - Colocated engines occupy the GPUs until sampling ends.
    - The teacher may read the answer to another prompt of the batch.
    """
    rollout, parallel = config.rollout, config.parallel
    assert rollout is not None
    algorithm = config.algorithm
    needs_whole_batch = rollout.dispatch == "round_robin" or rollout.placement == "colocated"
    if needs_whole_batch or algorithm.answers_in_context > 1:
        return math.inf
    dp_size = num_trainers // (parallel.tp * parallel.pp * parallel.cp)
    num_teachers = len(config.trainer_teachers.keys() & set(algorithm.teachers.values()))
    return dp_size * max(num_teachers, 1) * config.batch.micro_batch_tokens


def _dropout(config: RunConfig) -> float:
    return config.student.lora.dropout if config.student.lora else 0.0


def _is_fp8(config: RunConfig) -> bool:
    return (config.student.precision or config.precision).startswith("fp8")
