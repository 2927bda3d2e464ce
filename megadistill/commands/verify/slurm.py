"""The slurm stage: a two-minute job that requeues itself, as runs do before their time limit."""

import os
import time
from collections.abc import Iterator
from pathlib import Path

from megadistill.commands.verify.doctor import submission_error
from megadistill.commands.verify.findings import StageContext, figure
from megadistill.config.cluster import ClusterConfig
from megadistill.launch.findings import Finding, judge
from megadistill.launch.placement import placement_of
from megadistill.launch.runtime.node_context import complaint_of, requeue, slurm_context
from megadistill.launch.site_checks import check_cpu_jobs
from megadistill.launch.site_policy import read_policy, slurm_settings
from megadistill.launch.slurm import batch_executor, live_jobs, submit_task, wait_for

JOB = ClusterConfig(time_minutes=2, signal_seconds=60, exclusive=False, cpus_per_node=1)
"""The test job. MEGADISTILL_CPU_PARTITION, SBATCH_PARTITION etc. set its partition and account."""
QUEUE_S = 120.0
"""Maximum time that the job may wait in the queue, in seconds."""
ADVICE = "runs will not resume after their time limit; see JobRequeue and `megadistill doctor`"


def findings(context: StageContext) -> Iterator[Finding]:
    """Submit the job and check that it is requeued. Skip the check if Slurm is unavailable."""
    if not slurm_settings():
        yield Finding(check="requeue", verdict="skip", found="Slurm is not available")
        return
    start = time.monotonic()
    executor = batch_executor("verify", requeue_job(context), context.folder)
    job = submit_task(executor, start_twice, str(context.folder))
    while live_jobs().get(job.job_id) == "PENDING" and not (context.folder / "refusal").exists():
        if time.monotonic() - start > QUEUE_S:
            complaint_of("scancel", job.job_id)
            found = f"the job was still queued after {QUEUE_S:.0f} s; retry when a node is free"
            yield Finding(check="requeue", verdict="skip", found=found)
            return
        time.sleep(1)
    wait_for(job)
    yield figure("total time, including the queue", time.monotonic() - start, " s")
    yield requeued(context.folder)


def requeue_job(context: StageContext) -> ClusterConfig:
    """Reuse the enclosing job's settings, and request a GPU only if the site requires one."""
    enclosing = {
        key: os.environ.get(f"SLURM_JOB_{key.upper()}") for key in ("partition", "account", "qos")
    }
    job = JOB.model_copy(update=enclosing)
    policy = read_policy(placement_of(job), slurm_settings())
    if context.gpu and check_cpu_jobs(policy, submission_error(job)).verdict != "pass":
        return job.model_copy(update={"gpus_per_node": 1})
    return job


def requeued(folder: Path) -> Finding:
    """Check from the job's files whether it was requeued."""
    if (folder / "again").exists():
        return Finding(check="requeue", verdict="pass", found="the job was started again")
    refusal = (folder / "refusal").read_text(encoding="utf-8")
    return judge("requeue", False, refusal or "Slurm did not start the job again", ADVICE)


def start_twice(folder: str | Path) -> int:
    """Request a requeue on the job's first start, and record the second start."""
    folder = Path(folder)
    context = slurm_context()
    if context.restarts:
        (folder / "again").touch()
        return 0
    assert context.job_id is not None
    problem = requeue(context.job_id)
    (folder / "refusal").write_text(problem or "")
    if problem is None:
        os._exit(0)  # Otherwise submitit would wait until Slurm kills the job.
    return 0
