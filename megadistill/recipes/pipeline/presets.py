"""Maps each `--method` of `recover` and `specialize` to the steps that it runs."""

from dataclasses import dataclass
from typing import Literal

from megadistill.config.mixed_use import MixedUseConfig, Way
from megadistill.config.pipelines import PipelineConfig, RecoverConfig, SpecializeConfig

Start = Literal["given", "fit", "average", "earlier"]
"""The model that training on the mixture starts from.

`given` is the specialist, the base model or the result of the first plain run. `earlier` is the
last model of a `HeadStart`.
"""
PlainMethod = Literal["raft", "sft"]
RUN = "conversations"
START_SHARE = 0.75
"""The specialist's share of the weight average from which the method `average` starts."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Preset:
    """The steps that a method runs. The planner may still skip an optional fit."""

    plain: tuple[PlainMethod, ...] = ()
    """The plain runs, which train on the domain rows alone, before any fit or other run."""
    rewriter: str | None = None
    """The model that refines RAFT's answers."""
    start: Start = "given"
    start_share: float | None = None
    """The specialist's share, if the start is a weight average."""
    needs_fit: bool = False
    """Whether the user asked for the fit, so that the planner may not skip it."""
    run: str | None = RUN
    """The name of the run on the mixture, or None if there is none."""
    is_camopd: bool = False
    has_earlier_models: bool = False
    """Whether a `HeadStart` supplies models to choose from."""

    def runs(self, config: PipelineConfig) -> dict[str, Way]:
        """Name the runs on the mixture. There is one for each entry of `mixed_use.ways`."""
        if self.run is None:
            return {}
        first, *others = (config.mixed_use or MixedUseConfig()).ways
        return {self.run: first} | {f"{self.run}-{way.replace('_', '-')}": way for way in others}


def recovery_preset(config: RecoverConfig, fit_problem: str | None) -> Preset:
    """Look up a method. If the models cannot be merged, it starts from the specialist."""
    if config.method == "fit":
        if fit_problem is not None:
            raise cannot_fit(fit_problem)
        return Preset(start="fit", needs_fit=True, run=None)
    if config.method == "camopd" or config.start == 1 or fit_problem is not None:
        return Preset(is_camopd=config.method == "camopd")
    if config.fits_first:
        return Preset(start="fit")
    return Preset(start="average", start_share=config.start or START_SHARE)


def specialization_preset(config: SpecializeConfig, rewriter: str | None) -> Preset:
    """Look up a method. Only RAFT trains on refined answers, so a `rewriter` selects it."""
    run = RUN if config.asks_for_mixed_use else None
    if config.method == "all":
        return Preset(
            plain=("sft", "raft"), rewriter=rewriter, start="fit", needs_fit=True, run=run
        )
    if config.method == "raft" or rewriter is not None:
        return Preset(plain=("raft",), rewriter=rewriter, run=run)
    if config.method == "fit":
        return Preset(plain=("sft",), start="fit", needs_fit=True, run=run)
    return Preset(plain=("sft",), run=run) if config.method == "sft" else Preset()


def cannot_fit(problem: str) -> ValueError:
    """Return the error of the method `fit` for models that cannot be merged."""
    return ValueError(
        f"method: found 'fit', but the two models cannot be fitted. {problem} Check --base, or "
        "use --method auto with another --output, which then distills instead."
    )
