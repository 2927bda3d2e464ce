"""Chooses the probes and their sizes, and makes the shard that runs them on a model."""

from dataclasses import dataclass, replace
from typing import Any, Self

from megadistill.config.diagnose import CustomProbe, ProbesConfig
from megadistill.config.evaluate import CustomBenchmark
from megadistill.config.inference import ServedConfig
from megadistill.config.loading import closest_hint
from megadistill.evaluate.abilities import (
    ABILITIES,
    CONTEXT_TOKENS,
    GENEROUS_MAX_TOKENS,
    MAX_ITEMS,
    Ability,
)
from megadistill.evaluate.benchmarks import custom, get_benchmark
from megadistill.evaluate.protocol import PACKAGED, ItemOptions
from megadistill.inference.requests import SamplingParams
from megadistill.inference.staging import ShardMaker
from megadistill.inference.transcript import transcript
from megadistill.launch.workflow.shards import Shard
from megadistill.recipes.diagnose.comparison import PREREQUISITES
from megadistill.recipes.diagnose.models import max_positions, weights_hash
from megadistill.recipes.diagnose.probing import Probe, ProbeArguments, items_hash, probe_model

# The defaults, by whether the models run on GPUs.
ITEMS = {False: 24, True: MAX_ITEMS}
THOUGHT_TOKENS = {False: 1024, True: 8192}
DOCUMENT_TOKENS = {False: CONTEXT_TOKENS, True: 16384}
CUSTOM_MAX_TOKENS = {False: 256, True: GENEROUS_MAX_TOKENS}

MIN_DOCUMENT_TOKENS = 1024
"""A model without room for such a document has no long context to lose."""
DOCUMENT_SHARE = 0.7
"""The largest fraction of the context that a document fills by default."""
TEMPLATE_TOKENS = 768
"""Room for what a chat template adds to a prompt."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ProbeSuite:
    """The probes that every compared model answers."""

    config: ProbesConfig
    gpu: bool
    probes: tuple[Probe, ...]
    items: int
    """Maximum number of items per probe."""
    context_tokens: int
    """Approximate length of the long documents."""
    thought_tokens: int
    context: int
    """An upper bound on the context. An engine takes only what its tokenized prompts need."""

    @classmethod
    def of(cls, config: ProbesConfig, *, gpu: bool, positions: int) -> Self:
        """Size the probes for a base model with a context of `positions`. Raises `ValueError`."""
        limit = config.items or ITEMS[gpu]
        fitting = max(int(DOCUMENT_SHARE * positions), MIN_DOCUMENT_TOKENS)
        context_tokens = config.context_tokens or min(DOCUMENT_TOKENS[gpu], fitting)
        thought_tokens = config.thought_tokens or THOUGHT_TOKENS[gpu]
        options = ItemOptions(seed=config.seed, context_tokens=context_tokens)
        chosen = [_built_in(one, options, limit, gpu=gpu) for one in _abilities(config)]
        chosen += [_custom(n, one, options, limit, gpu=gpu) for n, one in config.probes.items()]
        probes = []
        context = 0
        for probe in chosen:
            items = probe.read()
            max_tokens = config.max_tokens or probe.sampling.max_tokens
            sampling = replace(probe.sampling, samples=1, max_tokens=max_tokens)
            changes = {"content": items_hash(items), "sampling": sampling}
            probes.append(probe.model_copy(update=changes))
            # A token has at least one byte, and typically four.
            sizes = [len(transcript(item.messages, item.tools).encode()) for item in items]
            longest = max(sizes) + TEMPLATE_TOKENS + max(max_tokens, thought_tokens)
            context = max(context, longest)
        return cls(
            config=config,
            gpu=gpu,
            probes=tuple(probes),
            items=limit,
            context_tokens=context_tokens,
            thought_tokens=thought_tokens,
            context=context,
        )

    def shard(self, name: str, model: ServedConfig) -> Shard[Any]:
        """Return the shard that probes a model, whose output `results.read_scores` reads.

        Its key depends neither on `name`, nor on the engine's resources, nor on other models.
        """
        arguments = ProbeArguments(
            model=model,
            weights=weights_hash(model.path),
            precision=model.precision,
            context=min(model.max_model_len, max_positions(model.path)),
            probes=self.probes,
            thought_tokens=self.thought_tokens,
            enable_thinking=self.config.enable_thinking,
            date=self.config.date,
            gpu=self.gpu,
        )
        make = ShardMaker(gpu=self.gpu, threads=model.engine.threads)
        return make(f"probe {name}", probe_model, arguments, model.engine.tp)


def _abilities(config: ProbesConfig) -> list[Ability]:
    """Return the chosen abilities and those that they depend on."""
    names = list(ABILITIES) if config.abilities is None else config.abilities
    for name in names:
        if name not in ABILITIES and name not in config.probes:
            hint = closest_hint(name, ABILITIES)
            known = ", ".join(ABILITIES)
            raise ValueError(f"abilities: found {name!r}, expected one of {known}{hint}")
    needed = {*names, *map(PREREQUISITES.get, names)}
    return [ability for name, ability in ABILITIES.items() if name in needed]


def _built_in(ability: Ability, options: ItemOptions, limit: int, *, gpu: bool) -> Probe:
    benchmark = get_benchmark(ability.benchmark)
    sampling = benchmark.sampling
    if gpu and not ability.needs_thinking:  # A few tokens show whether a thought begins.
        sampling = replace(sampling, max_tokens=GENEROUS_MAX_TOKENS)
    return Probe(
        name=ability.name,
        title=ability.title,
        description=ability.description,
        floor=ability.floor,
        kind=ability.benchmark,
        options=options,
        limit=limit,
        sampling=sampling,
        rules=str(benchmark.run_version),
    )


def _custom(
    name: str, settings: CustomProbe, options: ItemOptions, limit: int, *, gpu: bool
) -> Probe:
    """Load a user's probe, and try it on its first item."""
    key = f"probes.{name}"
    if name in ABILITIES:
        raise ValueError(f"{key}: a built-in ability has this name. Choose another one.")
    kind = CustomBenchmark(import_path=settings.import_path, kwargs=settings.kwargs)
    benchmark = get_benchmark(kind)
    is_simple = benchmark.scores_by_rules and not (benchmark.multi_turn or benchmark.needs)
    if not (is_simple and benchmark.higher_is_better):
        raise ValueError(
            f"{key}: a probe scores one answer per item, without a judge or a checkout, and a "
            f"higher score is better. Run {settings.import_path} with `megadistill eval` instead."
        )
    if benchmark.generate and settings.path:
        raise ValueError(f"{key}.path: {benchmark.title} generates its items; remove this key")
    if not (benchmark.generate or settings.path or benchmark.packaged):
        raise ValueError(f"{key}.path: missing, expected the data file of {benchmark.title}")
    sampling = benchmark.sampling
    if sampling.max_tokens == SamplingParams().max_tokens:  # The benchmark sets no limit.
        sampling = replace(sampling, max_tokens=CUSTOM_MAX_TOKENS[gpu])
    probe = Probe(
        name=name,
        title=benchmark.title,
        floor=settings.floor,
        kind=kind,
        path=settings.path or PACKAGED,
        options=options,
        limit=limit,
        sampling=sampling,
        rules=custom.code_hash(kind),
    )
    try:
        custom.try_scoring(benchmark, probe.read()[0])
    except ValueError as error:
        raise ValueError(f"{key}: {error}") from None
    return probe
