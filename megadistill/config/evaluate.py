"""The config of `megadistill eval`: the systems to evaluate, the benchmarks and the judges."""

from collections.abc import Iterator
from typing import Annotated, Literal

from pydantic import Field

from megadistill.config.custom import CustomConfig, ImportPath, Kwargs
from megadistill.config.data import DataConfig, Source
from megadistill.config.environments import EnvironmentConfig
from megadistill.config.fields import (
    Config,
    Fraction,
    Name,
    NaturalInt,
    PositiveInt,
    Temperature,
    added_setting,
)
from megadistill.config.inference import ChatModelConfig, ServedConfig
from megadistill.config.matching import MATCH_KINDS, MatchConfig, MatchOptions
from megadistill.config.staged import StagedConfig

Sandbox = Literal["bubblewrap", "none"]
"""The sandbox for model-written programs."""


class CustomBenchmark(CustomConfig):
    """Your own benchmark: a `Benchmark`, or a function that returns one."""

    checker = "megadistill.evaluate.benchmarks.custom:load_benchmark"


BenchmarkKind = str | CustomBenchmark
"""A built-in benchmark's name, or a custom benchmark."""
POOL_KINDS = ("tool_calls", "no_tool_calls", "d_acc", *MATCH_KINDS, "environment", "custom")
"""The benchmarks whose rows may be any conversations."""


class BenchmarkConfig(MatchOptions):
    """One benchmark. Sampling settings that are unset follow the benchmark's own protocol."""

    path: str = "packaged"
    """The benchmark's items: a data file, or a directory of them. `hub` downloads the published
    files at a pinned revision. `packaged` uses the copy in an installed Python package."""
    pool: str | None = added_setting(None)
    """Instead of `path`, the name of a pool in `data.pools`, whose held-out conversations are the
    benchmark's rows. Published benchmarks do not take one."""
    source: Source | None = added_setting(None)
    """Instead of `path`, a source as in `data.pools`, all of whose rows are used. It can name the
    rows' fields, filter them or read a dataset. Published benchmarks do not take one."""
    kind: str | None = None
    """Name of a built-in benchmark, or `custom`. The default is this entry's key in
    `benchmarks`."""
    # These two keys are dumped only when set (see `added_setting`).
    import_path: ImportPath | None = Field(default=None, exclude_if=lambda path: path is None)
    """With `kind: custom`, a `Benchmark` or a function that returns one, as
    `package.module:name`."""
    kwargs: Kwargs = Field(default_factory=dict, exclude_if=lambda kwargs: not kwargs)
    """With `kind: custom`, keyword arguments for that function."""
    environment: EnvironmentConfig | None = added_setting(None)
    """With `kind: environment`, the environment to play, as in a training branch. `max_tokens` then
    limits a whole episode, including the environment's replies."""
    limit: PositiveInt | None = None
    """Use only the first `limit` items."""
    seed: NaturalInt = added_setting(0)
    """Seed of the items, for a benchmark that generates them, such as an ability probe."""
    context_tokens: Annotated[int, Field(ge=256)] | None = added_setting(None)
    """Approximate length of the documents of probe_long_context, in tokens. The default is 2048."""
    samples: PositiveInt | None = None
    """Number of answers to sample per item."""
    temperature: Temperature | None = None
    """Sampling temperature; 0 is greedy decoding."""
    top_p: Fraction | None = None
    """Nucleus sampling threshold."""
    top_k: NaturalInt | None = None
    """Sample from the K most probable tokens; 0 disables the limit."""
    repetition_penalty: Annotated[float, Field(gt=0)] | None = None
    """Penalty on repeated tokens; 1 disables it."""
    max_tokens: PositiveInt | None = None
    """Maximum tokens per answer, including any thought. If unset, the benchmark's own limit
    applies, and `thinking_max_tokens` to answers that think."""
    judge: str | list[str] | None = None
    """Name in `models` of the judge or verifier. Benchmarks with right-or-wrong verdicts (d_acc,
    ms_bench, gpqa_diamond, hmmt25) also accept an odd number of judges, and take a majority
    vote."""
    checkout: str | None = None
    """Directory with the benchmark's own code, which livecodebench_v5 and livecodebench_v6 need."""
    optional: bool = False
    """Skip the benchmark with a warning if its files or its checkout are missing."""

    @property
    def judges(self) -> list[str]:
        """The value of `judge` as a list."""
        if self.judge is None:
            return []
        return [self.judge] if isinstance(self.judge, str) else self.judge

    @property
    def rows_key(self) -> Literal["path", "pool", "source"]:
        """The key that says where the benchmark's rows are."""
        if self.source is not None:
            return "source"
        return "path" if self.pool is None else "pool"

    @property
    def custom(self) -> CustomBenchmark | None:
        """The custom benchmark, or None for a built-in one."""
        if self.import_path is None:
            return None
        return CustomBenchmark(import_path=self.import_path, kwargs=self.kwargs)

    def resolved_kind(self, name: str) -> BenchmarkKind:
        """Return the argument for `get_benchmark`, given this entry's key in `benchmarks`."""
        return self.custom or self.kind or name

    def metric(self, name: str) -> MatchConfig | None:
        """Return the entry's matching rule, if it has one, given its key in `benchmarks`."""
        kind = self.kind or name
        return MatchConfig(kind=kind, **self.match_options) if kind in MATCH_KINDS else None

    def contradictions(self) -> Iterator[str]:
        if self.kind == "custom":
            if self.import_path is None:
                yield "import_path: missing; kind custom needs one, as package.module:name"
        elif self.import_path is not None or self.kwargs:
            key = "kwargs" if self.import_path is None else "import_path"
            yield f"{key}: only a custom benchmark takes this key. Add `kind: custom` or remove it."
        if self.pool is not None and self.path != "packaged":
            yield f"pool: found {self.pool!r} as well as a path. Set only one of them."
        if self.source is not None and (self.pool is not None or self.path != "packaged"):
            yield "source: found one as well as a path or a pool. Set only one of them."
        if isinstance(self.judge, list) and (
            len(self.judge) % 2 == 0 or len(set(self.judge)) < len(self.judge)
        ):
            yield f"judge: found {self.judge}, expected an odd number of distinct judges"


class HeldoutMetricConfig(Config):
    """A held-out metric: a KL divergence or a negative log-likelihood, in nats per token.

    The trainer computes it, so it applies only to systems of kind `serve`, whose weights
    are local.
    """

    kind: Literal["forward_kl", "reverse_kl", "nll"]
    """`forward_kl` is KL(teacher || system) and `reverse_kl` is KL(system || teacher), both over
    the full vocabulary. `nll` is the negative log-likelihood of the text.
    """
    pool: str
    """Name of the pool in `data.pools` whose held-out prompts are used."""
    teacher: str | None = None
    """Name in `systems` or `models` of the model that writes the responses, and that a KL is
    measured against. For `nll` it may be unset, to use the pool's reference answers.
    """
    prompts: PositiveInt = 64
    """Maximum number of prompts."""
    max_tokens: PositiveInt = 128
    """Maximum tokens per response. Longer ones are truncated."""
    chat_template: Literal["shared", "own"] | None = added_setting(None)
    """Whether each system reads the prompts in its `own` chat template, or all read one `shared`
    template: the teacher's, or without one the first local system's. If unset, each system that
    has a template reads its own.
    """

    def contradictions(self) -> Iterator[str]:
        if self.teacher is None and self.kind != "nll":
            yield f"teacher: missing, but kind {self.kind} needs one"


class ExternalConfig(Config):
    """A benchmark that is run and judged by its own command."""

    checkout: str
    """Directory with the benchmark's code. Each system runs in its own copy."""
    python: str
    """Python interpreter that has the benchmark's dependencies."""
    max_tokens: PositiveInt = 32768
    """Maximum tokens per answer."""
    options: list[str] = Field(default_factory=list)
    """Extra arguments for the benchmark's command."""


class EvaluateConfig(StagedConfig):
    """The config of one evaluation, as read by `megadistill eval`."""

    systems: dict[Name, ChatModelConfig]
    """The models to evaluate, by their name in the tables. `kind: serve` runs vLLM in the shard.
    `extra_body.chat_template_kwargs.enable_thinking` sets a model's thinking mode."""
    benchmarks: dict[Name, BenchmarkConfig]
    """The benchmarks by name."""
    heldout_metrics: dict[Name, HeldoutMetricConfig] = Field(default_factory=dict)
    """Held-out KL divergences and likelihoods, which become columns of the same tables."""
    data: DataConfig | None = None
    """The pools of the held-out metrics and of benchmarks with a `pool`. Use the same settings as
    in training, so that the same prompts are held out. An unset `split` or `heldout_fraction`
    follows the runs that exported the systems."""
    recorded: dict[Name, dict[Name, str]] = Field(default_factory=dict)
    """Results to import from other evaluators, as system -> benchmark -> file. livebench takes its
    judgments, and livecodebench_v5 and livecodebench_v6 take `*_eval_all.json`. Any other name
    takes an inspect-ai log (.eval or .json, `FILE#SCORER`) or an lm-eval log (`samples_*.jsonl`,
    `FILE#METRIC`)."""
    external: dict[Literal["livebench"], ExternalConfig] = Field(default_factory=dict)
    """Benchmarks to run with their own commands. LiveBench runs model-written programs without a
    sandbox, so it requires `sandbox: none`."""
    models: dict[str, ChatModelConfig] = Field(default_factory=dict)
    """Judges and verifiers by name."""
    thinking_max_tokens: NaturalInt | None = added_setting(None)
    """Maximum tokens of an answer or a judge's reply that thinks, wherever the usual limit is
    lower. If unset, it is 16384, except for a benchmark whose `max_tokens` you have changed."""
    sandbox: Sandbox = "bubblewrap"
    """The sandbox for model-written programs. `none` runs them with your permissions, which is
    dangerous."""
    confidence: Annotated[float, Field(gt=0.5, lt=1)] = 0.95
    """Level of the confidence intervals. The significance level is 1 - confidence."""
    baseline: str | None = None
    """The system that the others are tested against. The default is the first one."""

    def contradictions(self) -> Iterator[str]:
        for name, settings in self.benchmarks.items():
            for judge in settings.judges:
                if judge not in self.models:
                    known = sorted(self.models)
                    yield f"benchmarks.{name}.judge: found {judge!r}, expected one of {known}"
            for problem in settings.option_problems(settings.kind or name):
                yield f"benchmarks.{name}.{problem}"
        yield from self._pool_problems()
        yield from self._environment_problems()
        for name in self.recorded:
            if name not in self.systems:
                yield f"recorded: found {name!r}, expected one of `systems`"
        if not self.systems or not (
            self.benchmarks or self.heldout_metrics or self.external or self.recorded
        ):
            yield "systems and benchmarks: expected at least one of each"
        if self.external and self.sandbox != "none":
            yield (
                "sandbox: found bubblewrap, but `external` benchmarks run programs without a "
                "sandbox. Set `sandbox: none` to allow that."
            )
        yield from self._signal_problems()
        if self.baseline is not None and self.baseline not in self.systems:
            yield f"baseline: found {self.baseline!r}, expected one of `systems`"

    def _pool_problems(self) -> Iterator[str]:
        pools = sorted(self.data.pools) if self.data else []
        for name, settings in self.benchmarks.items():
            key = f"benchmarks.{name}.{settings.rows_key}"
            if settings.pool is not None and settings.pool not in pools:
                yield f"{key}: found {settings.pool!r}, expected one of `data.pools`: {pools}"
            if settings.rows_key != "path" and (settings.kind or name) not in POOL_KINDS:
                kinds = ", ".join(POOL_KINDS)
                yield f"{key}: only {kinds} read a {settings.rows_key}. Set `path` instead."

    def _environment_problems(self) -> Iterator[str]:
        for name, settings in self.benchmarks.items():
            key = f"benchmarks.{name}"
            if (settings.kind or name) != "environment":
                if settings.environment is not None:
                    yield f"{key}.environment: add `kind: environment`, or remove this key."
            elif settings.environment is None:
                yield f"{key}.environment: missing; set its `import_path` or its `tools`."
            elif settings.rows_key == "path" and settings.path in ("packaged", "hub"):
                yield f"{key}.path: an environment needs your rows. Set `path`, `pool` or `source`."
            elif settings.environment.import_path:  # Its pool is split by all of a row's fields.
                yield from (
                    f"heldout_metrics.{label}.pool: found {signal.pool!r}, whose tasks come from "
                    f"{key}.environment. Held-out metrics cannot play them; use another pool."
                    for label, signal in self.heldout_metrics.items()
                    if signal.pool == settings.pool
                )

    def _signal_problems(self) -> Iterator[str]:
        pools = sorted(self.data.pools) if self.data else []
        local = {
            name
            for name, model in {**self.models, **self.systems}.items()
            if isinstance(model, ServedConfig)
        }
        has_served = any(isinstance(s, ServedConfig) for s in self.systems.values())
        if self.heldout_metrics and not has_served:
            yield "heldout_metrics: held-out metrics need at least one system of kind serve"
        for name, signal in self.heldout_metrics.items():
            if signal.pool not in pools:
                yield f"heldout_metrics.{name}.pool: found {signal.pool!r}, expected one of {pools}"
            if signal.teacher is not None and signal.teacher not in local:
                yield (
                    f"heldout_metrics.{name}.teacher: found {signal.teacher!r}, expected one of "
                    f"{sorted(local)}"
                )
            if name in self.benchmarks:
                yield f"heldout_metrics.{name}: a benchmark has the same name. Rename one of them."
