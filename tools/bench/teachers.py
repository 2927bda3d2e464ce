"""Measure the cost of serving a teacher, of aligning tokens, and of the built-in rewards.

    python -m tools.bench teachers serve RUN [--top-k 16] [--copies 1]
    python -m tools.bench teachers align RUN
    python -m tools.bench teachers reward RUN

RUN is a finished run of configs/embedded/served_teacher.yaml, cross_tokenizer.yaml or reward.yaml,
whose stored rollouts are the workload. The first two report the median of `--repeats` times.
"""

import argparse
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import closing
from pathlib import Path

import numpy as np
from pydantic import TypeAdapter

from megadistill.common.metrics import read_metrics
from megadistill.config.rewards import RewardConfig
from megadistill.data.tokens.alignment import Aligner
from megadistill.data.tokens.token_bytes import TokenBytes
from megadistill.inference.backend.vllm_arguments import vllm_environment
from megadistill.inference.rollout.store import read_rollouts
from megadistill.inference.rollout.teachers.client import ServedTeacher, TeacherServers
from megadistill.launch.rundir import RunDir
from megadistill.models.embedding_rows import num_shared_ids, vocabulary_size
from megadistill.models.tokenizers import load_teacher_views, load_tokenizer
from megadistill.trainer.rewards.rewarder import Rewarder
from megadistill.types import Rollout, TokenScores

KINDS = ("numeric", "exact_match", "token_f1", "math", "reasoning_gym")
REWARD: TypeAdapter[RewardConfig] = TypeAdapter(RewardConfig)


def seconds(work: Callable[[], object]) -> float:
    """Time one call."""
    start = time.perf_counter()
    work()
    return time.perf_counter() - start


def serve(run: RunDir, options: argparse.Namespace) -> None:
    """Score the first batch through the job's server and with `vllm.LLM`, in turns."""
    config = run.load_config()
    (name, settings), *_ = config.teacher_servers
    spans = [rollout.span for rollout in read_rollouts(run.rollout_file(1))] * options.copies
    run.teacher_file(0).unlink(missing_ok=True)
    command = [sys.executable, "-m", "megadistill.inference.rollout.teacher_server", str(run.path)]
    server = subprocess.Popen(command)
    try:
        os.environ.update(vllm_environment(settings.threads, gpu=config.on_gpu))
        # vLLM reads the environment on import.
        from vllm import LLM, SamplingParams  # noqa: PLC0415

        from megadistill.inference.rollout.teachers.engine import teacher_arguments  # noqa: PLC0415

        engine = LLM(**teacher_arguments(config, name))
        prompts = [{"prompt_token_ids": span.token_ids_N.tolist()} for span in spans]
        params = SamplingParams(
            max_tokens=1,
            temperature=0,
            prompt_logprobs=options.top_k,
            flat_logprobs=True,
            detokenize=False,
        )
        client = ServedTeacher(TeacherServers.connect(run, config, name))
        ways = {
            "direct": lambda: engine.generate(prompts, params, use_tqdm=False),
            "served": lambda: client.submit(spans, options.top_k)(),
        }
        rounds = [[seconds(way) for way in ways.values()] for _ in range(options.repeats + 1)]
    finally:
        server.terminate()
        server.wait()
    tokens = sum(len(span.token_ids_N) for span in spans)
    direct, served = tokens / np.median(rounds[1:], axis=0)
    print("seconds of each round, direct and served:", np.round(rounds, 2).tolist())
    print(f"{tokens} tokens: {direct:.0f}/s direct, {served:.0f}/s served ({served / direct:.1%})")


def align(run: RunDir, options: argparse.Namespace) -> None:
    """Render the teacher's prompts, translate the responses, and translate scores back."""
    config = run.load_config()
    (name,) = config.teachers
    views = load_teacher_views(config)
    aligner = Aligner(
        TokenBytes(load_tokenizer(config.student.path), num_shared_ids(config)),
        TokenBytes(views.tokenizers[name], vocabulary_size(config.teachers[name])),
    )
    rollouts = _all_rollouts(run)

    def work() -> None:
        for rollout in views.rollouts(name, rollouts):
            alignment = aligner.align(rollout)
            span = alignment.span(rollout.span)
            ids_RK = np.tile(rollout.response_ids_R[:, None], options.top_k)
            at_ids_TK = np.zeros(aligner.teacher_ids(alignment, ids_RK).shape, np.float32)
            scores = TokenScores(
                logprobs_R=np.zeros(span.num_scored, np.float32), at_ids_RK=at_ids_TK
            )
            aligner.student_scores(alignment, scores, rollout, ids_RK)

    _report("alignment", run, rollouts, [seconds(work) for _ in range(options.repeats)])


def reward(run: RunDir, options: argparse.Namespace) -> None:
    """Decode and score the rewarded responses with one worker, for each kind of reward."""
    config = run.load_config()
    name, branch = next(item for item in config.algorithm.all_branches().items() if item[1].rewards)
    rollouts = [rollout for rollout in _all_rollouts(run) if rollout.prompt.pool == branch.pool]
    numbered = dict(enumerate(rollouts))
    for kind in KINDS:
        rewarded = branch.model_copy(
            update={"rewards": {kind: REWARD.validate_python({"kind": kind})}}
        )
        algorithm = config.algorithm.model_copy(update={"branches": {name: rewarded}})
        changed = config.model_copy(update={"algorithm": algorithm})
        with closing(Rewarder(changed, load_tokenizer(config.student.path))) as rewarder:
            rewarder.wait_until_ready()
            # Only the first pass counts, because math-verify caches what it has parsed.
            start = time.perf_counter()
            rewarder.submit(numbered, dict.fromkeys(numbered, name), 0)()
            _report(kind, run, rollouts, [time.perf_counter() - start])


def _all_rollouts(run: RunDir) -> list[Rollout]:
    return [rollout for file in run.rollout_files() for rollout in read_rollouts(file)]


def _report(what: str, run: RunDir, rollouts: Sequence[Rollout], times: Sequence[float]) -> None:
    spent = statistics.median(times)
    steps_s = sum(row.get("time/step", 0.0) for row in read_metrics(run.metrics_file))
    tokens = sum(len(rollout.response_ids_R) for rollout in rollouts)
    print(
        f"{what}: {1000 * spent / len(rollouts):.2f} ms per response, {tokens / spent:.0f} "
        f"tokens/s, {spent / steps_s:.3%} of the steps' time"
    )


def main() -> None:
    """Run one benchmark."""
    benchmarks = {"serve": serve, "align": align, "reward": reward}
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("benchmark", choices=benchmarks)
    parser.add_argument("run", type=Path)
    parser.add_argument("--top-k", type=int, default=16)
    parser.add_argument("--copies", type=int, default=1, help="copies of the batch to score")
    parser.add_argument("--repeats", type=int, default=3)
    options = parser.parse_args()
    benchmarks[options.benchmark](RunDir(options.run.absolute()), options)


if __name__ == "__main__":
    main()
