"""`megadistill doctor`'s checks of a site's policy: preemption, memory, and jobs without GPUs."""

import os
import re
from collections.abc import Mapping

from megadistill.config.cluster import ClusterConfig
from megadistill.launch.findings import Finding, judge
from megadistill.launch.site_policy import Policy

MIN_GRACE_S = 120
"""Less time than this rarely covers the rest of a step and a checkpoint."""
MIN_DEFAULT_MIB = 2048
"""A job that loads torch and a tokenizer needs about this much per process."""


def check_controller(settings: Mapping[str, str]) -> Finding:
    """Report which cluster the Slurm client talks to, and how it finds it."""
    names = ("SLURM_CONF", "SLURM_CONF_SERVER", "SLURM_CLUSTERS", "SBATCH_CLUSTERS")
    variables = [f"{name}={os.environ[name]}" for name in names if os.environ.get(name)]
    parts = [settings.get("ClusterName"), settings.get("SelectType"), *variables]
    return Finding(check="cluster", verdict="pass", found=", ".join(filter(None, parts)))


def check_preemption(settings: Mapping[str, str], policy: Policy) -> Finding:
    """Report whether a preempted run has time to checkpoint, and whether it is requeued.

    Slurm signals the job, waits for GraceTime, sends SIGTERM, and kills the job KillWait later. A
    run saves on both SIGUSR1 and SIGTERM, so `send_user_signal` only decides which one it sees
    first.
    """
    kind = settings.get("PreemptType", "")
    mode = settings.get("PreemptMode", "OFF")
    if kind == "preempt/partition_prio":
        mode = policy.partition.get("PreemptMode", mode)
        grace_s = int(policy.partition.get("GraceTime", "0"))
    elif kind == "preempt/qos":
        grace_s = policy.job_qos.grace_s if policy.job_qos else 0
        if policy.job_qos and policy.job_qos.preempt_mode not in ("", "cluster"):
            mode = policy.job_qos.preempt_mode.upper()
    else:
        return Finding(check="preemption", verdict="pass", found="off")
    if "REQUEUE" not in mode and "CANCEL" not in mode:  # A suspended job loses nothing.
        return Finding(check="preemption", verdict="pass", found=f"PreemptMode={mode}")
    parameters = settings.get("PreemptParameters", "") + settings.get("SlurmctldParameters", "")
    signal = "SIGUSR1" if "send_user_signal" in parameters else "SIGTERM"
    seconds = grace_s + _number(settings.get("KillWait", "30"))
    found = f"PreemptMode={mode}, GraceTime={grace_s} s: {signal}, then {seconds} s until SIGKILL"
    advice = (
        "a preempted run that cannot finish its step and save in this time resumes from its last "
        "checkpoint; lower checkpoint.every, or ask for a longer GraceTime"
    )
    if "CANCEL" in mode:
        advice += "; Slurm cancels it, so submit it again"
    good = seconds >= MIN_GRACE_S and "CANCEL" not in mode
    return judge("preemption", good, found, advice, otherwise="warn")


def check_memory(cluster: ClusterConfig, settings: Mapping[str, str], policy: Policy) -> Finding:
    """Report a job's default memory, and warn if jobs on shared nodes would get too little."""
    if "MEMORY" not in settings.get("SelectTypeParameters", "MEMORY").upper():
        return Finding(check="memory", verdict="pass", found="not scheduled by Slurm")
    defaults = [
        (key, _number(source.get(key, "")))
        for source in (policy.partition, settings)
        for key in ("DefMemPerCPU", "DefMemPerNode")
    ]
    key, mib = next(((key, mib) for key, mib in defaults if mib), ("", 0))
    found = f"{key}={mib} MiB" if key else "the whole node by default"
    if not cluster.request_memory or cluster.memory_gib or cluster.memory_per_cpu_gib:
        return Finding(check="memory", verdict="pass", found=found)
    advice = "set cluster.memory_per_gpu_gib and memory_per_cpu_gib for jobs on shared nodes"
    return judge("memory", mib >= MIN_DEFAULT_MIB, found, advice, otherwise="warn")


def check_cpu_jobs(policy: Policy, refusal: str | None) -> Finding:
    """Report whether a job without GPUs would run. `refusal` is `sbatch --test-only`'s error."""
    advice = (
        "scoring and result jobs need no GPU: set cluster.cpu_jobs (partition, account, qos), or "
        "MEGADISTILL_CPU_PARTITION"
    )
    # Without the flag DenyOnLimit, Slurm accepts such a job and leaves it pending forever.
    for qos in (policy.partition_qos, policy.job_qos):
        if refusal is None and qos is not None and qos.requires_gpus:
            refusal = f"QOS {qos.name} requires GPUs (MinTRES)"
    found = refusal or f"accepted in partition {policy.partition.get('PartitionName', '(default)')}"
    return judge("jobs without GPUs", refusal is None, found, advice, otherwise="warn")


def _number(text: str) -> int:
    """Read the number at the start of a setting; 0 for UNLIMITED and the like."""
    return int((re.match(r"\d+", text) or ["0"])[0])
