"""Maps each `--method` of `recover` and `specialize` to the models that it makes."""

from dataclasses import dataclass, field
from typing import Literal

from megadistill.config.documents import DEFAULT_CHECKER
from megadistill.config.matching import MatchConfig
from megadistill.config.mixed_use import MixedUseConfig, Way
from megadistill.config.pipelines import PipelineConfig, RecoverConfig, SpecializeConfig
from megadistill.config.refine import DEFAULT_ENCODER
from megadistill.evaluate.matching import metric_title, rules_of
from megadistill.models.architectures.model_spec import ModelSpec
from megadistill.models.computation import computation_problem
from megadistill.models.resolve import resolve_model
from megadistill.prepare.documents.entailment import fetch_checker
from megadistill.recipes.fit.supported import architecture_problem
from megadistill.recipes.pipeline.inputs.domain import Domain
from megadistill.recipes.pipeline.inputs.model_pair import merge_problem, spec_of

METHOD = "method"
"""The name under which a recipe stores its `Method`."""
RUN = "conversations"
START_SHARE = 0.75
"""The specialist's share of the weight average from which the method `average` starts."""
MIN_REWRITER_PARAMETERS = 1.5e9
"""The size from which a model rewrites its own answers. SmolLM2 can at 1.7B, but not at 135M."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Method:
    """The steps that make models, in order. Each starts from the result of the one before."""

    first: str | None = None
    """An existing model to start from, in place of the specialist or the base model."""
    plain: Literal["raft", "sft"] | None = None
    """A run on the domain rows alone."""
    rewriter: str | None = None
    """The model that refines RAFT's answers."""
    merge: Literal["fit", "average"] | None = None
    runs: dict[str, Way] = field(default_factory=dict)
    """The runs on the mixture, which all start from one model. The first one's is returned."""
    has_rows: bool = False
    """Whether these runs have begun on rows of their own, so that no mixture is sampled."""
    caveats: tuple[str, ...] = ()


def choose_method(config: PipelineConfig, split: Domain | None) -> Method:
    """Look up the method. Raises `ValueError` if the models or the rows do not allow it."""
    assert isinstance(config, RecoverConfig | SpecializeConfig)
    first, *others = (config.mixed_use or MixedUseConfig()).ways
    runs = {RUN: first} | {f"{RUN}-{way.replace('_', '-')}": way for way in others}
    base = spec_of(config.base)
    if config.method == "fit" and (problem := architecture_problem(base)):
        raise ValueError(f"method: {problem} Use another method.")
    if isinstance(config, RecoverConfig):
        return _recovery(config, base, runs)
    if config.method == "auto" and not config.asks_for_raft:
        return Method(runs=runs)
    runs = runs if config.asks_for_mixed_use else {}
    if not config.asks_for_raft:
        return Method(plain="sft", merge="fit" if config.method == "fit" else None, runs=runs)
    metric = split.metric if split else None
    if (reason := _reason_not_to_refine(config, metric, base.num_parameters)) is None:
        return Method(plain="raft", rewriter=config.rewriter or config.base, runs=runs)
    if config.fuser is not None:
        raise ValueError(f"--fuser: fusion needs rewritten answers. {reason}")
    return Method(plain="raft", runs=runs, caveats=(f"The answers are not refined. {reason}",))


def _recovery(config: RecoverConfig, base: ModelSpec, runs: dict[str, Way]) -> Method:
    if not config.merges:
        return Method(runs=runs)
    problem = merge_problem(spec_of(config.specialist), base)
    if problem := problem or computation_problem(config.specialist, config.base):
        raise ValueError(
            f"method: the two models cannot be merged. {problem} Check --base, or leave out "
            "--method and `start`."
        )
    return Method(merge="fit") if config.method == "fit" else Method(merge="average", runs=runs)


def _reason_not_to_refine(
    config: SpecializeConfig, metric: MatchConfig | None, parameters: int
) -> str | None:
    if not config.refine:
        return "It was turned off with `refine`."
    if metric is None:
        return "A model has already written the answers, from the documents."
    rules = rules_of(metric)
    # A mixed file is rewritten only on request, since some of its answers are not free text.
    is_requested = config.asks_for_refinement and "token_f1" in rules and "tool_calls" not in rules
    if metric.kind != "token_f1" and not is_requested:
        return (
            f"They are not scored as free text ({metric_title(metric)}), so rewriting them would "
            "change the target."
        )
    if config.rewriter is not None:
        return None
    if parameters < MIN_REWRITER_PARAMETERS:
        return (
            f"With {parameters / 1e6:,.0f}M parameters, the base model is too small to rewrite "
            f"answers, which takes about {MIN_REWRITER_PARAMETERS / 1e9:g}B. Name a larger model "
            "with --rewriter."
        )
    name = DEFAULT_ENCODER
    try:
        resolve_model(name)
        if config.fuser is None:
            name = DEFAULT_CHECKER
            fetch_checker(name)
    except ValueError:
        return (
            f"Rewrites are checked with {name}, which is not on this machine and could "
            "not be downloaded. To refine, download it and start again with another --output."
        )
    return None
