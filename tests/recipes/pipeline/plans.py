"""Plans a recovery as its dry run does, which is much quicker than simulating it."""

from unittest import mock

from megadistill.config import parse
from megadistill.config.pipelines import RecoverConfig
from megadistill.recipes.pipeline.hardware.machine import DetectedHardware, detect_hardware
from megadistill.recipes.pipeline.presets import recovery_preset
from megadistill.recipes.pipeline.sizing.planner import make_plan
from megadistill.recipes.recover import preview
from tests.recipes.pipeline.simulation import TWO_CORES


def planned(settings, output, cpu=TWO_CORES):
    """Return the context and the plan."""
    config = parse(RecoverConfig, {"output": str(output), "date": "2026-01-01"} | settings)
    detected = DetectedHardware(hardware=cpu, bf16=False)
    detect = detect_hardware if config.on_gpu else lambda *_: detected
    with mock.patch.object(preview, "detect_hardware", detect):
        context = preview._context(config)
    return context, make_plan(context, recovery_preset(config, None))
