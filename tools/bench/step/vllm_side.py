"""The sides of the GPU benchmark that only sample: bare vLLM, and the engine of `eval run`."""

import sys
import time
from collections.abc import Callable
from statistics import fmean

import vllm
from vllm.sampling_params import RequestOutputKind

from megadistill.common.utils.stopwatch import seconds_of
from megadistill.config.inference import ServedConfig
from megadistill.inference.backend.vllm_arguments import IN_PROCESS, EngineSettings, vllm_arguments
from megadistill.inference.backend.vllm_start import start_vllm
from megadistill.inference.offline_model import OfflineModel
from megadistill.inference.requests import BatchRequest, SamplingParams
from tools.bench.random_run import with_template
from tools.bench.step.task import Result, Task, serve


def prepare_bare(task: Task) -> Callable[[], Result]:
    """Start vLLM like our engines, to sample without log-probs, seeds or a server."""
    rollout = task.config.rollout
    assert rollout is not None
    settings = EngineSettings(
        model=task.student,
        precision="bf16",
        max_model_len=task.config.context,
        gpu=True,
        limits=rollout,
    )
    arguments = vllm_arguments(settings) | IN_PROCESS | task.cache_arguments()
    engine = start_vllm(arguments | {"model": str(task.student), "enable_prefix_caching": False})
    params = vllm.SamplingParams(detokenize=False, output_kind=RequestOutputKind.FINAL_ONLY)
    counts = []

    def sample(step: int) -> None:
        for index, ids in enumerate(task.case.prompts(step)):
            engine.add_request(f"{step} {index}", {"prompt_token_ids": with_template(ids)}, params)
        counts.append(0)
        while engine.has_unfinished_requests():
            counts[-1] += sum(len(output.outputs[0].token_ids) for output in engine.step())

    def measure() -> Result:
        short_s, *steps_s = (_seconds(sample, step) for step in (-1, *range(1, task.steps + 1)))
        task.check_tokens(counts[2:])
        return {"steps_s": steps_s, "phases_s": {"sampling": fmean(steps_s)}, "short_s": short_s}

    sample(0)
    return measure


def prepare_eval(task: Task) -> Callable[[], Result]:
    """Start an engine as `eval run` does, to sample the batch of short responses."""
    model = ServedConfig(path=str(task.student), max_model_len=task.config.context)
    offline = OfflineModel(EngineSettings.of(model, gpu=True))

    def sample(step: int) -> None:
        prompts = enumerate(task.case.prompts(step))
        requests = [BatchRequest(key=i, token_ids=with_template(ids), seed=i) for i, ids in prompts]
        offline.sample(requests, SamplingParams(temperature=1.0, max_tokens=task.case.max_tokens))

    sample(0)
    return lambda: {"short_s": _seconds(sample, -1)}


def _seconds(sample: Callable[[int], None], step: int) -> float:
    return seconds_of(lambda: sample(step), time.perf_counter)


if __name__ == "__main__":
    serve(prepare_eval if sys.argv[2] == "eval" else prepare_bare)
