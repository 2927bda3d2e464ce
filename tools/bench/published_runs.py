"""Compare the planner with other people's measured runs, and print the table that the docs show.

Each run is described as a megadistill config with the same models, GPUs, layout and lengths.
"""

import argparse
from dataclasses import dataclass

from megadistill.config import RunConfig, parse
from megadistill.inference.backend.gpu_cache import ENGINE_BYTES
from megadistill.launch.layout import layout
from megadistill.models.architectures.families import parse_spec
from megadistill.models.architectures.model_spec import ModelSpec
from megadistill.trainer.planning.estimate import (
    PlannedJob,
    step_seconds,
    training_passes,
    update_s,
)
from megadistill.trainer.planning.hardware import GPUS, H100, Hardware
from megadistill.trainer.planning.inputs import THINKING
from megadistill.trainer.planning.lengths import Lengths
from tools.bench.scale.idle_jobs import QWEN3_8B

SHAPES = {
    "1.7B": (28, 2048, 16, 6144, True),
    "4B": (36, 2560, 32, 9728, True),
    "8B": (36, 4096, 32, 12288, False),
    "32B": (64, 5120, 64, 25600, False),
}
"""Qwen3's layers, hidden size, attention heads, MLP size, and whether its embeddings are tied."""
SIMOPD = [
    ("1.7B", "4B", 2879, 15171, 98.7, 15.6, 123.6),
    ("1.7B", "8B", 2659, 14462, 90.4, 14.3, 113.7),
    ("1.7B", "32B", 2090, 11579, 69.8, 11.4, 89.3),
    ("4B", "4B", 2560, 13054, 130.0, 25.0, 167.0),
    ("4B", "8B", 2479, 13732, 134.0, 24.3, 170.2),
    ("4B", "32B", 2087, 9868, 94.8, 20.2, 125.8),
    ("8B", "4B", 2448, 12359, 169.4, 34.8, 219.0),
    ("8B", "8B", 2260, 11678, 155.9, 31.7, 201.8),
    ("8B", "32B", 2021, 9335, 125.0, 28.7, 167.1),
]
"""Student, teacher, mean and longest response, and seconds of sampling, training and a step.

These are all `vanilla` runs in results/20260921/train/metrics of github.com/YouAreSpecialToMe/SimOPD
at 9a531739. We averaged verl's `response_length/{mean,max}` and `timing_s/{gen,update_actor,step}`
over each run's 244 steps that are not the first and save no checkpoint.
"""
LIGHTNING = [("4B", "8B", 2, 4, 72), ("8B", "32B", 4, 2, 120)]
"""Student, teacher, trainer GPUs, engines and GPU-hours of the online baselines of arXiv:2604.13010.

They are from the README and configs/opd of its repository, Lightning-OPD.
"""


@dataclass(frozen=True, kw_only=True)
class PublishedRun:
    """Someone's run as the planner's input, with its measured seconds per step."""

    name: str
    job: PlannedJob
    step_s: float
    extra_passes: int
    """The student's forward passes per step that the other framework runs and megadistill does not."""
    hides_teacher: bool = False
    """Whether its teacher scores while colocated engines sample, for which megadistill waits."""
    longest: float | None = None
    sampling_s: float | None = None
    training_s: float | None = None

    def same_work_s(self) -> float:
        """Estimate a step that has the other framework's passes and overlap."""
        seconds = step_seconds(self.job)
        forward_s = (seconds["train"] - update_s(self.job)) / training_passes(self.job)
        hidden_s = self.hides_teacher * seconds["score"]
        return sum(seconds.values()) + self.extra_passes * forward_s - hidden_s


def qwen3(size: str) -> ModelSpec:
    """Return the spec of a Qwen3 model."""
    keys = ("num_hidden_layers", "hidden_size", "num_attention_heads", "intermediate_size")
    shape = dict(zip((*keys, "tie_word_embeddings"), SHAPES[size], strict=True))
    return parse_spec(QWEN3_8B | shape | {"head_dim": 128})


def _job(
    student: str,
    teacher: str,
    serve: dict[str, int],
    lengths: Lengths,
    hardware: Hardware,
    **sections: object,
) -> PlannedJob:
    """Describe on-policy distillation from one served teacher, on one node of eight GPUs."""
    tree = {
        "name": "published",
        "steps": 150,
        "student": {"path": "student"},
        "teachers": {"teacher": {"path": "teacher", "serve": serve}},
        "algorithm": {"kind": "mopd", "branches": {"math": {"pool": "math", "teacher": "teacher"}}},
        "data": {"pools": {"math": {"sources": [{"kind": "packaged", "name": "general"}]}}},
        "cluster": {"nodes": 1, "gpus_per_node": 8},
    }
    config = parse(RunConfig, tree | sections)
    return PlannedJob(
        config=config,
        student=qwen3(student),
        teachers={},
        served={"teacher": qwen3(teacher)},
        lengths=lengths,
        hardware=hardware,
        layout=layout(config, 1, 8),
    )


def simopd_runs() -> list[PublishedRun]:
    """Describe SimOPD's runs. Their logged MFU implies a peak of 312 TFLOP/s, which is an A100's."""
    rollout = {"placement": "colocated", "weight_sync": "broadcast", "memory_fraction": 0.45}
    runs = []
    for student, teacher, response, longest, sampling_s, training_s, step_s in SIMOPD:
        job = _job(
            student,
            teacher,
            {"tp": 4} if teacher == "32B" else {"replicas": 4},
            Lengths(prompt=131, response=response, longest=16384),
            GPUS["a100"],
            batch={"size": 128, "micro_batch_tokens": 17408},
            parallel={"recompute": "full"},
            rollout=rollout | {"engines": 4, "max_tokens": 16384, "dispatch": "queue"},
        )
        runs.append(
            PublishedRun(
                name=f"SimOPD, {student} from {teacher}",
                job=job,
                step_s=step_s,
                extra_passes=1,  # verl's `old_log_prob`
                hides_teacher=True,
                longest=longest,
                sampling_s=sampling_s,
                training_s=training_s,
            )
        )
    return runs


def lightning_runs() -> list[PublishedRun]:
    """Describe Lightning OPD's baselines, whose lengths are not published."""
    responses = THINKING.with_limit(4096)
    # SGLang's fraction of 0.4 covers only the weights and the KV cache.
    rollout = {"placement": "split", "memory_fraction": 0.4 + ENGINE_BYTES / H100.memory}
    runs = []
    for student, teacher, trainers, engines, gpu_hours in LIGHTNING:
        job = _job(
            student,
            teacher,
            {"tp": 2},
            Lengths(prompt=131, response=responses.response, longest=4096),
            H100,
            batch={"size": 256, "micro_batch_tokens": 32768 // trainers},
            parallel={"tp": trainers, "sequence_parallel": True, "recompute": "full"},
            rollout=rollout | {"engines": engines, "max_tokens": 4096, "dispatch": "queue"},
        )
        name = f"Lightning OPD, {student} from {teacher}"
        step_s = 3600 * gpu_hours / 8 / 150
        # slime scores with the old policy and, for `--use-kl-loss`, with a reference model.
        runs.append(PublishedRun(name=name, job=job, step_s=step_s, extra_passes=2))
    return runs


def _error(planned: float, measured: float | None) -> str:
    return "" if measured is None else f"{planned / measured - 1:+.0%}"


def main() -> None:
    """Print one row per run, with the planner's errors."""
    argparse.ArgumentParser(description=__doc__).parse_args()
    titles = "Run | Measured step, s | Longest response | Sampling | Training | Step | Same work"
    print(f"| {titles} |", "| --- " * 7 + "|", sep="\n")
    for run in (*simopd_runs(), *lightning_runs()):
        seconds = step_seconds(run.job)
        errors = [
            _error(run.job.lengths.longest_of(run.job.sequences), run.longest),
            _error(seconds["rollout"], run.sampling_s),
            _error(seconds["train"], run.training_s),
            _error(sum(seconds.values()), run.step_s),
            _error(run.same_work_s(), run.step_s),
        ]
        print(f"| {run.name} | {run.step_s:.0f} | {' | '.join(errors)} |")


if __name__ == "__main__":
    main()
