"""Table columns for held-out KL and NLL, which `heldout_metrics` computes."""

from functools import partial

from megadistill.evaluate.protocol import Benchmark

_metric = partial(Benchmark, block="heldout", higher_is_better=False)
FORWARD_KL = _metric(title="KL(teacher ‖ system)")
REVERSE_KL = _metric(title="KL(system ‖ teacher)")
NLL = _metric(title="NLL")
