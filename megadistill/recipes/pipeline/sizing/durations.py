"""Models the duration of each phase of a plan."""

from dataclasses import replace

from megadistill.config.pipelines import RecoverConfig
from megadistill.recipes.pipeline.choosing.comparison import Comparison
from megadistill.recipes.pipeline.hardware.machine import Machine
from megadistill.recipes.pipeline.mixture.stage import MixtureStage
from megadistill.recipes.pipeline.plain_runs.refining import refining_s
from megadistill.recipes.pipeline.presets import Preset
from megadistill.recipes.pipeline.setup.context import Context
from megadistill.recipes.pipeline.sizing.fit_sizes import fit_s
from megadistill.recipes.pipeline.sizing.plan import (
    ASK_SPECIALIST,
    FIT,
    REFINE,
    REWRITE,
    SAMPLE,
    TEST,
    VALIDATE,
    Plan,
    RunPlan,
    train_key,
)
from megadistill.recipes.pipeline.stages.prompt_parts import side_engines

VALIDATION_COST = 1.1
"""The factor by which validation inside the training loop lengthens a run."""
KEPT_PER_RUN = 2
"""The number of a run's checkpoints that become candidates."""


def with_durations(plan: Plan, context: Context, preset: Preset) -> Plan:
    """Return the plan with its `seconds`, in the order of its phases."""
    context = replace(context, sizes=plan.sizes)
    machine = context.machine
    config = context.workspace.config
    comparison = Comparison(context)
    mixture = MixtureStage(context, plan.mixture) if plan.mixture else None
    inputs = 1 + isinstance(config, RecoverConfig)
    has_fit = plan.start == "fit"
    has_average = plan.average_share is not None
    seconds = {
        ASK_SPECIALIST: mixture.specialist_s() if mixture else 0.0,
        REWRITE: mixture.rewriter_s() if mixture else 0.0,
        SAMPLE: _sampling_s(context, plan, mixture, inputs),
    }
    runs = {train_key(name): run_s(machine, run, run.steps) for name, run in plan.runs.items()}
    for method in preset.plain:
        if method == "raft" and preset.rewriter is not None:
            seconds[REFINE] = refining_s(
                machine, preset.rewriter, context.domain, plan.refined_rows
            )
        seconds[train_key(method)] = runs[train_key(method)]
    fitting_s = fit_s(machine, plan.fit_tokens, context.domain.prompt_tokens.mean)
    seconds |= {FIT: has_fit * fitting_s, **runs}
    made = has_average + has_fit + KEPT_PER_RUN * len(plan.runs) if plan.split != "test" else 1
    seconds[VALIDATE] = comparison.measure_s(max(1, made), plan.split, with_base=False)
    tested = 3 + has_average if inputs > 1 else 1 + has_fit + len(plan.runs)
    seconds[TEST] = _test_s(context, tested, is_measured=plan.split == "test")
    extra_s = 0.0 if config.ifeval is None else comparison.benchmarks_s(tested)
    return replace(plan, seconds=seconds, extra_s=extra_s)


def run_s(machine: Machine, run: RunPlan, steps: int) -> float:
    """Estimate the duration of a run with this many steps."""
    return machine.run_start_s + VALIDATION_COST * steps * run.layout.step_s


def input_comparison(context: Context, plan: Plan) -> Comparison:
    """Return the comparison of the input models.

    On CPUs, they share one engine if sampling the mixture keeps the other cores busy for that long.
    """
    comparison = Comparison(context)
    if context.machine.on_gpu or plan.mixture is None:
        return comparison
    in_turn_s = 2 * comparison.measure_s(1, plan.split, with_base=True)
    return replace(comparison, is_serial=in_turn_s <= MixtureStage(context, plan.mixture).base_s())


def final_comparison(context: Context) -> Comparison:
    """Return the test's comparison, which in one job shares the GPUs with benchmarks and probes."""
    comparison = Comparison(context)
    if not context.machine.has_gpu_allocation:
        return comparison
    others = (comparison.ifeval_prompts > 0) + (context.probes_s > 0)
    return replace(comparison, busy_engines=others * side_engines(context.machine))


def _sampling_s(context: Context, plan: Plan, mixture: MixtureStage | None, inputs: int) -> float:
    """Estimate the phase that samples the mixture and measures the inputs.

    Its stages run in parallel, except on local GPUs.
    """
    machine = context.machine
    comparison = Comparison(context)
    answers_s = comparison.answers_s()
    measure_s = comparison.measure_s(inputs, plan.split, with_base=True)
    merge_s = machine.merge_s if plan.average_share is not None else 0.0
    if mixture is None:
        return answers_s + measure_s + merge_s
    mixture_s = mixture.base_s()
    if machine.on_gpu and not machine.config.slurm:
        return mixture_s + answers_s + measure_s + merge_s
    shared_s = (mixture.sizes.base_engines * mixture_s + answers_s + merge_s) / machine.workers
    return max(mixture_s, max(shared_s, answers_s) + measure_s)


def _test_s(context: Context, num_models: int, *, is_measured: bool) -> float:
    comparison = final_comparison(context)
    measure_s = 0.0 if is_measured else comparison.measure_s(num_models, "test", with_base=True)
    benchmarks_s = comparison.benchmarks_s(num_models)
    if not context.machine.has_gpu_allocation or side_engines(context.machine) < num_models:
        return measure_s + benchmarks_s + context.probes_s
    if context.workspace.config.ifeval is not None:  # The plan adds its time to the budget.
        return max(measure_s, context.probes_s) + benchmarks_s
    return max(measure_s, benchmarks_s, context.probes_s)
