"""Checks a finished run against transformers in fp32 on the CPU.

Shape legend: R response tokens, T the response tokens of a whole batch, V vocabulary.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from megadistill.commands.verify.findings import at_most
from megadistill.commands.verify.hugging_face import read_model
from megadistill.common.metrics import read_metrics
from megadistill.inference.rollout.store import read_rows
from megadistill.launch.findings import Finding, judge
from megadistill.launch.rundir import RunDir, step_of
from megadistill.types import FloatArray

Row = Mapping[str, Any]
"""A row of the rollout log."""
Inputs = Callable[[Row], Mapping[str, Tensor]]
"""Builds transformers' inputs for a row's prompt."""
ADVICE = "see the job's log"


def token_inputs(row: Row) -> dict[str, Tensor]:
    """Return the inputs for a prompt without images."""
    return {"input_ids": torch.tensor(np.array([row["prompt_ids"]]))}


def reference_logprobs(model: Any, inputs: Mapping[str, Tensor], response: Any) -> Tensor:
    """Return the log-probs that a transformers model gives a response after these inputs."""
    response_1R = torch.tensor(np.array([response])).long()
    inputs = {name: value for name, value in inputs.items() if name != "attention_mask"}
    inputs["input_ids"] = torch.cat([inputs["input_ids"], response_1R], 1)
    for name in {"token_type_ids", "mm_token_type_ids"} & inputs.keys():
        inputs[name] = torch.cat([inputs[name], torch.zeros_like(response_1R)], 1)
    logits_RV: Tensor = model(**inputs).logits[0, -response_1R.size(1) - 1 : -1]
    return logits_RV.log_softmax(-1).gather(1, response_1R.T)[:, 0]


@torch.no_grad()
def batch_logprobs(model: Any, rows: Sequence[Row], inputs: Inputs = token_inputs) -> FloatArray:
    """Score the responses of a batch, and concatenate their log-probs."""
    scores = [reference_logprobs(model, inputs(row), row["response_ids"]) for row in rows]
    return torch.cat(scores).numpy()


def logged(rows: Sequence[Row], column: str) -> FloatArray:
    """Concatenate a per-token column of the rollout log."""
    return np.concatenate([row[column] for row in rows], dtype=np.float32)


def distance(first_T: FloatArray, second_T: FloatArray) -> float:
    """Return the mean absolute difference of two sets of log-probs, in nats."""
    return float(np.abs(first_T - second_T).mean())


def exported_step(run: RunDir) -> int:
    """Return the latest step, except for the run's last, of which there is an export."""
    steps = run.load_config().steps
    return max(step for step in map(step_of, run.step_exports()) if step < steps)


def compared_batch(run: RunDir) -> list[Row]:
    """Read the responses that the trainer scored with the weights of `exported_step`."""
    return list(read_rows(run.rollout_file(exported_step(run) + 1)))


def check_run(run: RunDir, limit: float, inputs: Inputs = token_inputs) -> Iterator[Finding]:
    """Check a run's losses, and that its engine, its trainer and its export agree within `limit`."""
    config = run.load_config()
    steps = [row for row in read_metrics(run.metrics_file) if row["step"]]
    is_finite = all(np.isfinite(row["loss"]) and 0 < row["grad_norm"] < np.inf for row in steps)
    found = f"{len(steps)} steps, the last with loss {steps[-1]['loss']:.3g}"
    yield judge("finite losses", is_finite and len(steps) == config.steps, found, ADVICE)
    errors = [value for row in steps for key, value in row.items() if "log_ratio_absolute" in key]
    yield at_most("engine against trainer, worst step", float(np.max(errors)), limit, ADVICE)
    rows = compared_batch(run)
    exported_T = batch_logprobs(read_model(run.step_export(exported_step(run))), rows, inputs)
    error = distance(exported_T, logged(rows, "student_logprobs"))
    yield at_most("export in transformers against trainer", error, limit, ADVICE)
    change = distance(batch_logprobs(read_model(run.export), rows, inputs), exported_T)
    yield judge("final export", 0 < change < np.inf, f"moved by {change:.3g} nats", ADVICE)


def check_teacher(
    run: RunDir, branch: str, teacher: Path | torch.nn.Module, limit: float, inputs: Inputs
) -> Finding:
    """Compare a teacher's scores of a branch's responses with those of transformers."""
    rows = [row for row in compared_batch(run) if row["branch"] == branch]
    model = read_model(teacher) if isinstance(teacher, Path) else teacher
    error = distance(batch_logprobs(model, rows, inputs), logged(rows, "teacher_logprobs"))
    return at_most(f"{branch} teacher against transformers", error, limit, ADVICE)
