"""The peak learning rates of a pipeline's runs, unless the user has set one."""

from megadistill.recipes.pipeline.hardware.machine import Machine, TrainingLayout
from megadistill.trainer.planning.learning_rate import default_rate

REFERENCE_RATE = 6e-5
REFERENCE_PARAMETERS = 135e6
RATE_EXPONENT = -0.66
"""Distillation's rate is a power law through 6e-5 at 135M parameters and 4e-6 at 8B."""
CLOSE_FACTOR = 0.5
"""The factor on that rate after a fit, or for CaMOPD, whose gradient is noisier."""
TEACHING_FACTOR = 1.5
"""The factor on that rate in a run that teaches a new skill."""
MIXTURE_FACTOR = 2
"""The factor on that rate in a run on the mixture, whose rate decays to zero."""
ADAPTER_FACTOR = 10


def distillation_rate(
    machine: Machine, layout: TrainingLayout, *, teaches: bool, is_close: bool
) -> float:
    """Return the rate of a recovery. It `teaches` if it has mixed-use or thinking rows."""
    size = machine.student.num_parameters / REFERENCE_PARAMETERS
    rate = min(REFERENCE_RATE * size**RATE_EXPONENT, 10 * REFERENCE_RATE)
    factor = TEACHING_FACTOR if teaches else CLOSE_FACTOR if is_close else 1.0
    return _for_layout(machine, layout, factor * rate)


def learning_rate(machine: Machine, layout: TrainingLayout, *, on_mixture: bool) -> float:
    """Return the rate of a run that learns the domain's references."""
    rate = default_rate(machine.base.num_parameters)
    return _for_layout(machine, layout, MIXTURE_FACTOR * rate if on_mixture else rate)


def _for_layout(machine: Machine, layout: TrainingLayout, rate: float) -> float:
    rate *= ADAPTER_FACTOR if layout.has_adapters else 1
    return machine.config.learning_rate or float(f"{rate:.1e}")
