"""The floor of the GPU benchmark's passes: the bf16 matmuls of the linear layers and the LM heads.

Attention, the adapters and the optimizer are left out. One micro-batch is timed, and scaled to the
step. Shape suffixes: T tokens, I input features, O output features.
"""

from collections.abc import Callable

import torch

from megadistill.commands.verify.timing import clocks
from tools.bench.random_run import SHAPES
from tools.bench.step.task import Result, Task, serve

LAYER_TOKENS = 16384
HEAD_TOKENS = 4096
HEAD_REPEATS = 4


def linear_s(size: tuple[int, int], tokens: int, chunk: int, repeats: int) -> list[float]:
    """Time the output, the input gradient and the weight gradient of a layer on `tokens` rows."""
    inputs, outputs = size
    chunk = min(chunk, tokens)
    x_TI, weight_OI, y_TO = (
        torch.randn(shape, dtype=torch.bfloat16)
        for shape in ((chunk, inputs), (outputs, inputs), (chunk, outputs))
    )
    seconds = []
    for left, right in ((x_TI, weight_OI.t()), (y_TO, weight_OI), (y_TO.t(), x_TI)):
        out = torch.mm(left, right)
        _, wall_s = clocks(lambda: [torch.mm(left, right, out=out) for _ in range(repeats)])  # noqa: B023 - it is called at once
        seconds.append(wall_s / repeats * tokens / chunk)
    return seconds


def prepare(task: Task) -> Callable[[], Result]:
    """Return a function that times the teacher's forward pass and the student's training pass."""
    case = task.case
    shape = SHAPES[case.shape]
    rows = sum(case.lengths)
    tokens = rows + case.responses * (case.prompt_tokens - 1)
    queries = shape.heads * shape.head_dim
    sizes = (
        (shape.width, queries + 2 * shape.kv_heads * shape.head_dim),
        (queries, shape.width),
        (shape.width, 2 * shape.mlp_width),
        (shape.mlp_width, shape.width),
    )

    def measure() -> Result:
        torch.set_default_device("cuda")
        times = [
            linear_s(size, tokens, LAYER_TOKENS, shape.layers) for size in sizes
        ] * shape.layers
        times.append(linear_s((shape.width, shape.vocab_size), rows, HEAD_TOKENS, HEAD_REPEATS))
        forward_s, inputs_s, weights_s = map(sum, zip(*times, strict=True))
        training_s = forward_s + inputs_s + (0 if task.config.student.lora else weights_s)
        return {"phases_s": {"scoring": forward_s, "training": training_s}}

    return measure


if __name__ == "__main__":
    serve(prepare)
