"""The configuration tree: every setting a run has, with its default, its meaning and its unit."""

from collections.abc import Iterator, Mapping
from typing import Annotated, Literal

from pydantic import Field

from megadistill.config.algorithm import AlgorithmConfig, DistillationConfig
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
)
from megadistill.config.lora import LoraConfig
from megadistill.config.rollout import RolloutConfig
from megadistill.config.work import WorkConfig

HeadBackend = Literal["auto", "torch", "triton"]
Precision = Literal[
    "fp32", "bf16", "fp8_current", "fp8_blockwise", "fp8_emulated", "fp8_emulated_blockwise"
]
"""FP8 multiplies bf16 weights in e4m3, with one scale a tensor or one a block: by Transformer Engine on a
GPU, or emulated in plain torch anywhere, which rounds as much and is slower than bf16."""


class ModelConfig(Config):
    """Where a model lies, and how it computes."""

    path: str
    """Hugging Face directory, hub name (`org/name` or `org/name@REVISION`), or `cache:NAME` below the
    megadistill cache."""
    precision: Precision | None = None
    """Overrides the run's precision for this model, e.g. an FP8 teacher; absent: the run's."""


class StudentConfig(ModelConfig):
    """The model that is trained."""

    lora: LoraConfig | None = None
    """Train adapters on a frozen model; absent: all of its weights."""


class ParallelConfig(Config):
    """Megatron-Core's parallel sizes; student and teachers share them."""

    tp: PositiveInt = 1
    """Tensor-parallel size."""
    pp: PositiveInt = 1
    """Pipeline-parallel size."""
    cp: PositiveInt = 1
    """Context-parallel size; above 1 a micro-batch holds one sequence."""
    dp: PositiveInt | None = None
    """Data-parallel size; absent: all trainer GPUs divided by tp x pp x cp (1 on a CPU)."""
    ep: PositiveInt = 1
    """Expert-parallel size: so many of a stage's tp x cp x dp ranks share the experts out."""
    sequence_parallel: bool = False
    """Shard layer-norm activations over the tensor-parallel group; needs tp > 1."""
    recompute: Literal["none", "selective", "full"] = "none"
    """Which activations are recomputed in backward instead of kept: those of the MLPs and experts
    (`selective`) or of whole layers."""
    threads: NaturalInt = 1
    """CPU threads of one trainer process (only used without a GPU); 0: a node's cores are shared out
    among its trainers, each of which keeps to its own."""
    keep_heap: bool = True
    """Without a GPU: a trainer keeps memory that it has freed for the next step, which is faster."""

    def contradictions(self) -> Iterator[str]:
        if self.sequence_parallel and self.tp == 1:
            yield "sequence_parallel: found true with tp = 1, expected tp > 1"


class BatchConfig(Config):
    """How much one optimizer step sees, and how it is cut up."""

    size: PositiveInt = 512
    """Prompts (or SFT examples) in one optimizer step, over all data-parallel ranks."""
    responses: PositiveInt = 1
    """Responses to each prompt, all in one step; a step trains on so many times `size`. Not for SFT."""
    micro_batch_tokens: PositiveInt = 16384
    """Most tokens packed into one micro-batch; one longer sequence still fits alone."""
    share_prefixes: bool = False
    """Compute once what sequences of a micro-batch begin with alike: a system prompt, or the prompt of several
    `responses`. Changes rounding alone, and nothing with `parallel.cp` above 1."""


class OptimizerConfig(Config):
    """Adam with decoupled weight decay; fp32 master weights and moments."""

    lr: PositiveFloat = 2e-6
    """Peak learning rate (CaMOPD A.7)."""
    beta1: Annotated[float, Field(ge=0, lt=1)] = 0.9
    beta2: Annotated[float, Field(ge=0, lt=1)] = 0.999
    eps: PositiveFloat = 1e-8
    weight_decay: Annotated[float, Field(ge=0)] = 0.0
    clip_grad: Annotated[float, Field(ge=0)] = 1.0
    """Global gradient-norm clip; 0 switches it off."""
    warmup_steps: NaturalInt = 0
    """Steps of linear warm-up from 0 to lr."""
    decay: Literal["constant", "cosine", "linear"] = "constant"
    """Shape of the learning rate after warm-up; it would reach 0 one step after the last."""


class HeldoutConfig(Config):
    """Full-vocabulary KL between the student and one teacher on held-out prompts."""

    pool: str
    teacher: str
    prompts: PositiveInt = 32
    """Number of held-out prompts."""
    max_tokens: PositiveInt = 64
    """Length of the teacher's sampled continuation on which the KL is measured."""


class AnswersConfig(Config):
    """Negative log-likelihood that the student gives the reference answers of held-out prompts."""

    pool: str
    """Its records must have answers."""
    prompts: PositiveInt = 32
    """Number of held-out prompts."""


class ProbeConfig(Config):
    """How coherent the gradients of each branch are, and how much branches counteract (CaMOPD section
    4.4), while a run of mopd or camopd trains."""

    every: NaturalInt = 0
    """Steps between measurements; 0: never."""
    prompts: PositiveInt = 16
    """Prompts of each branch, always the same ones. Each response takes a backward pass of its own."""


class HeldoutEvalConfig(Config):
    """What is measured on held-out prompts, and when."""

    every: NaturalInt = 10
    """Steps between evaluations, also before the first and after the last; 0: never."""
    heldout: dict[str, HeldoutConfig] = Field(default_factory=dict)
    """Named held-out measurements."""
    answers: dict[str, AnswersConfig] = Field(default_factory=dict)
    """Further ones, with other names than those of `heldout`."""
    texts: str | None = None
    """A directory for the teachers' answers on which `heldout` measures. Runs that name the same one
    measure on the same answers, whatever their seeds, and an equal start once; absent: each samples its own."""
    probe: ProbeConfig = Field(default_factory=ProbeConfig)

    @property
    def quantities(self) -> list[str]:
        """`NAME/QUANTITY` of all that is measured."""
        if not self.every:
            return []
        divergences = [
            f"{name}/{kind}_kl" for name in self.heldout for kind in ("forward", "reverse")
        ]
        return [*divergences, *(f"{name}/nll" for name in self.answers)]

    def contradictions(self) -> Iterator[str]:
        if twice := sorted(self.heldout.keys() & self.answers.keys()):
            yield f"answers: found {twice} in heldout, too, expected other names"


class CheckpointConfig(Config):
    """When the run is saved, and where the final student goes."""

    every: PositiveInt = 10
    """Steps between checkpoints; the last step is always saved."""
    keep: PositiveInt = 2
    """Whole checkpoints kept; older ones are deleted."""
    start_over: bool = False
    """Begin at step 0 when every checkpoint is damaged, instead of refusing."""
    export: bool = True
    """Write the final student in Hugging Face format."""
    export_dir: str | None = None
    """Where to (paths as in `student.path`); absent: `RUN/export`."""
    export_every: NaturalInt = 0
    """Steps between students that are written to `RUN/exports` while the run goes on; 0: none."""
    keep_exports: PositiveInt = 4
    """Of those, how many are kept; older ones are deleted, those first whose work is done."""
    on_export: WorkConfig | None = None
    """Work submitted as a Slurm array for every student in Hugging Face format that the run writes
    (`RUN/export`, `RUN/exports/step-*`); the run does not wait for it. `{export}` and `{step}` in
    its `args` stand for the directory and its step."""

    def contradictions(self) -> Iterator[str]:
        if self.export_every % self.every:
            yield (
                f"export_every: found {self.export_every}, expected a multiple of `every`, "
                f"{self.every}, so that a run that is resumed has the students it exported"
            )


class ChecksConfig(Config):
    """Limits of the start-up checks, the error budget of FP8 scores, and bad steps that a run bears."""

    max_mean_log_ratio: PositiveFloat = 0.02
    """Largest mean |log pi - log mu| on the first batch."""
    max_masked_fraction: Fraction = 0.005
    """Largest share of tokens masked by the importance bounds on the first batch."""
    fp8_every: NaturalInt = 50
    """Where a model's precision is FP8: steps between comparisons of its scores with those of the same
    weights in bf16, the first before the first step; 0: never."""
    fp8_prompts: PositiveInt = 4
    """Of each branch's pool, whose responses are compared; sampled outside the training stream."""
    fp8_mean_gap_error: PositiveFloat = 0.02
    """Largest |mean| error of the tokens' gaps, in nats."""
    fp8_p99_gap_error: PositiveFloat = 1.0
    """Largest |error| of a token's gap, in nats, the worst hundredth left out."""
    fp8_rank_flips: Fraction = 0.1
    """Largest share of a branch's pairs of responses whose scores stand in the other order."""
    fp8_over_budget: Literal["bf16", "refuse"] = "bf16"
    """Beyond a limit the run scores in bf16 from there on, and says so, or it ends. Training stays FP8."""
    max_skipped_steps: NaturalInt = 0
    """Steps in a row that are left out, changing no weight, where loss or gradient is not finite or a
    spike. One more ends the run, which saves its state first."""
    max_spike: PositiveFloat | None = None
    """How many times further above the median of its branch's last 16 steps than these lie around it a
    step's loss or gradient norm may be, e.g. 20; more is a spike. Absent: nothing is."""


class LogConfig(Config):
    """Where metrics go besides `metrics.jsonl` and the terminal."""

    wandb: Literal["off", "offline", "online"] = "offline"
    project: str = "megadistill"
    profile: NaturalInt = 0
    """Steps that torch's profiler records on rank 0, from the second of an attempt on, into `RUN/profile`."""


class RunConfig(Config):
    """One training run; `megadistill train` takes exactly this."""

    name: Name
    """Names the run directory and the Slurm job."""
    runs_dir: Folder = "runs"
    """The run directory is `runs_dir/name`."""
    seed: Annotated[int, Field(ge=0, lt=2**32)] = 0
    steps: PositiveInt
    device: Literal["auto", "cpu", "cuda"] = "auto"
    """`auto` takes GPUs where `cluster.gpus_per_node` > 0 and torch sees them."""
    precision: Precision = "bf16"
    """Compute precision; master weights and log-softmax are fp32 in every case."""
    head: HeadBackend = "auto"
    """What sweeps over the logits; `auto` is triton on a GPU where it is installed, else torch."""
    student: StudentConfig
    teachers: dict[str, ModelConfig] = Field(default_factory=dict)
    algorithm: AlgorithmConfig
    data: DataConfig
    batch: BatchConfig = Field(default_factory=BatchConfig)
    optimizer: OptimizerConfig = Field(default_factory=OptimizerConfig)
    parallel: ParallelConfig = Field(default_factory=ParallelConfig)
    rollout: RolloutConfig | None = None
    """Required but for sft, which has use for one only where `evaluate.heldout` needs it."""
    evaluate: HeldoutEvalConfig = Field(default_factory=HeldoutEvalConfig)
    checkpoint: CheckpointConfig = Field(default_factory=CheckpointConfig)
    checks: ChecksConfig = Field(default_factory=ChecksConfig)
    log: LogConfig = Field(default_factory=LogConfig)
    cluster: ClusterConfig = Field(default_factory=ClusterConfig)

    @property
    def context(self) -> int:
        """Tokens of the engines' context, or without engines of the longest text that is trained on."""
        if self.rollout is None:
            return self.algorithm.longest_answered or 0
        needed = self.data.max_prompt_tokens + self.rollout.max_tokens
        return self.rollout.max_model_len or needed

    @property
    def on_gpu(self) -> bool:
        """Whether trainers and engines have GPUs."""
        return self.device != "cpu" and self.cluster.gpus_per_node > 0

    @property
    def publishes_files(self) -> bool:
        """Whether new weights go to the engines as files."""
        assert self.rollout is not None
        if self.rollout.publish != "auto":
            return self.rollout.publish == "files"
        return self.on_gpu and self.rollout.placement == "colocated"

    def contradictions(self) -> Iterator[str]:
        for key, name, known in self._references():
            if name not in known:
                yield f"{key}: found {name!r}, expected one of {sorted(known)}"
        algorithm = self.algorithm
        if algorithm.needs_rollouts and self.rollout is None:
            yield f"rollout: missing, {algorithm.kind} needs one"
        elif self.rollout is None and self.evaluate.heldout:
            yield "evaluate.heldout: needs rollout engines to sample the teachers' answers"
        elif not algorithm.needs_rollouts and self.rollout and not self.evaluate.heldout:
            yield f"rollout: found one, expected none for {algorithm.kind} without evaluate.heldout"
        yield from algorithm.misfits(self.batch.size, self.batch.responses)
        if isinstance(algorithm, DistillationConfig) and algorithm.selection == "kept_graph":
            yield from lost_graphs(self)
        if self.evaluate.probe.every and not isinstance(algorithm, DistillationConfig):
            yield f"evaluate.probe: found one, expected none: {algorithm.kind} has no branches"
        if self.optimizer.warmup_steps >= self.steps:
            yield (
                f"optimizer.warmup_steps: found {self.optimizer.warmup_steps}, expected less than "
                f"steps = {self.steps}"
            )
        if self.checkpoint.export_every > self.steps:
            yield (
                f"checkpoint.export_every: found {self.checkpoint.export_every}, expected at most "
                f"steps = {self.steps}, or nothing would be exported on the way"
            )

    def _references(self) -> Iterator[tuple[str, str, Mapping[str, object]]]:
        """Key, name found there, and what it may be the name of."""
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


def scores_student(config: RunConfig) -> bool:
    """Whether a pass before the step says what the student makes of them, and not the step itself."""
    return config.algorithm.scores_student or bool(_dropout(config)) or _is_fp8(config)


def lost_graphs(config: RunConfig) -> Iterator[str]:
    """Why the graph of a forward cannot wait for the choice of samples."""
    parallel = config.parallel
    for key, found, allowed in (
        ("parallel.pp", parallel.pp, "1"),  # its schedule goes backward right behind forward
        ("parallel.ep", parallel.ep, "1"),  # ranks go backward together, whatever each has kept
        ("parallel.recompute", parallel.recompute, "none or selective"),  # else nothing is kept
        ("student.lora.dropout", f"{_dropout(config):g}", "0"),  # it would blur the gaps
    ):
        if str(found) not in allowed.split(" or "):
            yield f"{key}: found {found} with selection kept_graph, expected {allowed}"
    routed = config.rollout is not None and config.rollout.replay_routing
    if routed and parallel.recompute != "none":  # a record waits for each recomputation
        yield (
            f"parallel.recompute: found {parallel.recompute} with selection kept_graph and "
            "rollout.replay_routing, expected none"
        )
    if _is_fp8(config):  # whose scores have a budget of errors, and may go over to bf16
        yield "precision: found FP8 with selection kept_graph, expected fp32 or bf16"


def _dropout(config: RunConfig) -> float:
    return config.student.lora.dropout if config.student.lora else 0.0


def _is_fp8(config: RunConfig) -> bool:
    return (config.student.precision or config.precision).startswith("fp8")
