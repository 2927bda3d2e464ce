"""The memory of served teachers, and their descriptions for `plan`."""

from collections.abc import Iterator

from megadistill.config.teachers import TeacherServerConfig
from megadistill.inference.backend.gpu_cache import ENGINE_BYTES
from megadistill.trainer.planning.estimate import (
    GIB,
    PlannedJob,
    cpu_engine_values,
    served_s,
)


def weight_bytes(job: PlannedJob, name: str) -> float:
    """Return the size of a served teacher's weights, or 0 if its architecture is unknown."""
    if (spec := job.served.get(name)) is None:
        return 0
    precision = job.config.teachers[name].precision or job.config.precision
    values = cpu_engine_values(spec) if job.hardware.cores else spec.num_parameters
    return values * job.hardware.engine_value_bytes(spec, precision)


def cpu_server_memory(job: PlannedJob, name: str, server: TeacherServerConfig) -> float:
    """Estimate the bytes of one server in a CPU run."""
    return weight_bytes(job, name) + server.kv_cache_gib * GIB + job.hardware.process_bytes


def served_problems(job: PlannedJob) -> Iterator[str]:
    """Describe the served teachers whose weights do not fit on their GPUs."""
    for name, server in dict(job.config.teacher_servers).items():
        available = server.tp * (server.memory_fraction * job.hardware.memory - ENGINE_BYTES)
        needed = weight_bytes(job, name)
        is_quantized = "quantization" in server.vllm_options
        if not job.hardware.cores and not is_quantized and needed > available:
            yield (
                f"The weights of teacher {name} take {needed / GIB:.1f} GiB, but a server has "
                f"{available / GIB:.1f} GiB for them. Raise teachers.{name}.serve.tp."
            )


def describe_scorers(job: PlannedJob) -> Iterator[str]:
    """Describe the served teachers, other tokenizers, rewards and environments."""
    for name, teacher in job.config.teachers.items():
        if teacher.endpoint is not None:
            yield f"Teacher {name} is an endpoint outside the job. Its time is not modeled."
        elif (server := teacher.serve) is not None:
            size = f"{server.threads} thread(s)" if job.hardware.cores else f"{server.tp} GPU(s)"
            cost = ". Its size and time are not modeled, because the trainer cannot read it."
            if name in job.served:
                cost = (
                    f", with {weight_bytes(job, name) / GIB:.1f} GiB of weights each. Scoring a "
                    f"whole batch takes {served_s(job, name):.1f} s."
                )
            yield f"Teacher {name} is served by {server.replicas} server(s) of {size}{cost}"
        if teacher.tokenizer == "own":
            yield f"Teacher {name} has its own tokenizer, and is assumed to need as many tokens."
    for name, branch in job.config.algorithm.all_branches().items():
        if workers := sum(reward.workers for reward in branch.reward_functions.values()):
            yield (
                f"Branch {name} runs {workers} reward process(es) for each of the {job.replicas} "
                "replica(s). Their time is not modeled."
            )
    for name, environment in job.config.algorithm.environments.items():
        yield (
            f"Branch {name} plays episodes of up to {environment.max_turns} turns, each modeled as "
            "one response. The time and memory of its tools are not modeled."
        )
