"""Queries of a Slurm site's policy: its settings, partitions, QOS and submit limits."""

import getpass
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from megadistill.launch.placement import Placement
from megadistill.launch.runtime.node_context import command_output

USUAL_QOS = "normal"
"""The QOS of a job if neither the job nor its association names one."""
QOS_FIELDS = "Name,MaxSubmitPU,MaxSubmitPA,GrpSubmit,Flags,GraceTime,PreemptMode,MinTRES"

Record = Mapping[str, str]
"""The `Key=value` pairs of one line of `scontrol --oneliner show`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SubmitLimit:
    """A limit on the jobs that may be pending or running at once; each task of an array counts."""

    name: str
    """The limit and its owner, e.g. `MaxSubmitJobsPU of QOS gpu`."""
    maximum: int
    used: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Qos:
    """A quality of service; a limit that is not set is None."""

    name: str
    overrides_partition: bool
    grace_s: int
    preempt_mode: str
    """`cluster` stands for the cluster's PreemptMode."""
    requires_gpus: bool
    submit_per_user: int | None
    submit_per_account: int | None
    submit_total: int | None


@dataclass(frozen=True, slots=True, kw_only=True)
class Policy:
    """The rules for one job of this user. What the site does not reveal is left empty."""

    partition: Record
    job_qos: Qos | None = None
    partition_qos: Qos | None = None
    limits: tuple[SubmitLimit, ...] = ()


def slurm_settings() -> dict[str, str]:
    """Read Slurm's configuration; empty if the controller does not answer."""
    pairs = re.findall(
        r"^(\w+)\s*= (.*?)\s*$", command_output(["scontrol", "show", "config"]), re.MULTILINE
    )
    return dict(pairs)


def read_policy(placement: Placement, settings: Mapping[str, str]) -> Policy:
    """Ask Slurm for the rules that apply to a job; `settings` come from `slurm_settings`.

    If the placement lists several partitions, the first one is used.
    """
    partition = _read_partition(placement.partition)
    user = getpass.getuser()
    # `users=` filters only the users' associations: those of all accounts are always listed.
    lines = command_output(
        ["scontrol", "--oneliner", "show", "assoc_mgr", f"users={user}"]
    ).splitlines()
    associations = [_record(line) for line in lines if line.startswith("ClusterName=")]
    default_account = next(
        (_record(line).get("DefAccount") for line in lines if line.startswith("UserName=")), None
    )
    account = (placement.account or default_account or "").lower()
    chain = _association_chain(associations, user, account, partition.get("PartitionName", ""))
    qos_by_name = _read_qos()
    job_qos = None
    if qos_by_name:
        name = placement.qos or _default_qos(user, chain[0] if chain else {})
        job_qos = qos_by_name.get(name.lower())
    partition_qos = qos_by_name.get(partition.get("QoS", ""))
    ranked = [partition_qos, job_qos]
    if job_qos is not None and job_qos.overrides_partition:
        ranked.reverse()
    limits: tuple[SubmitLimit, ...] = ()
    if re.search("limits|safe|all", settings.get("AccountingStorageEnforce", "limits")):
        limits = tuple(_submit_limits([qos for qos in ranked if qos], chain, lines, account))
    return Policy(partition=partition, job_qos=job_qos, partition_qos=partition_qos, limits=limits)


def _record(line: str) -> dict[str, str]:
    return dict(re.findall(r"(?<!\S)(\w+)=(\S*)", line))


def _sacctmgr(*query: str, fields: str) -> list[list[str]]:
    """Return the rows of a query, without notices from site wrappers; empty without accounting."""
    command = ["sacctmgr", "--noheader", "--parsable2", "show", *query, f"format={fields}"]
    rows = [line.split("|") for line in command_output(command).splitlines()]
    return [row for row in rows if len(row) == len(fields.split(","))]


def _read_partition(names: str | None) -> Record:
    lines = command_output(["scontrol", "--all", "--oneliner", "show", "partition"]).splitlines()
    key, value = ("PartitionName", names.split(",")[0]) if names else ("Default", "YES")
    return next((record for record in map(_record, lines) if record.get(key) == value), {})


def _association_chain(
    associations: Sequence[Record], user: str, account: str, partition: str
) -> list[Record]:
    """Return the job's association, followed by its account and that account's parents."""
    by_owner = {
        (record["Account"], record["UserName"].partition("(")[0], record["Partition"]): record
        for record in associations
    }
    user_association = by_owner.get((account, user, partition)) or by_owner.get((account, user, ""))
    if user_association is None:
        return []
    chain = [user_association]
    while parent := by_owner.pop((account, "", ""), None):
        chain.append(parent)
        account = parent.get("ParentAccount", "").partition("(")[0]
    return chain


def _default_qos(user: str, association: Record) -> str:
    """Choose as Slurm does: the association's default QOS, else its only one, else `normal`."""
    wanted = [association.get(key) for key in ("ClusterName", "Account", "Partition")]
    fields = "Cluster,Account,Partition,DefaultQOS,QOS"
    for *owner, default, allowed in _sacctmgr("assoc", f"user={user}", fields=fields):
        if owner == wanted:
            return default or (allowed if allowed and "," not in allowed else USUAL_QOS)
    return USUAL_QOS


def _read_qos() -> dict[str, Qos]:
    qos_by_name = {}
    for name, *limits, flags, grace, mode, minimum in _sacctmgr("qos", fields=QOS_FIELDS):
        per_user, per_account, total = (int(limit) if limit else None for limit in limits)
        qos_by_name[name] = Qos(
            name=name,
            overrides_partition="OverPartQOS" in flags,
            grace_s=_seconds(grace),
            preempt_mode=mode,
            requires_gpus=re.search(r"gres/gpu[^=,]*=[1-9]", minimum) is not None,
            submit_per_user=per_user,
            submit_per_account=per_account,
            submit_total=total,
        )
    return qos_by_name


def _seconds(duration: str) -> int:
    """Convert `[days-]hours:minutes:seconds` to seconds."""
    parts = reversed(re.findall(r"\d+", duration))
    return sum(int(part) * unit for part, unit in zip(parts, (1, 60, 3600, 86400), strict=False))


def _submit_limits(
    ranked: Sequence[Qos], chain: Sequence[Record], lines: Sequence[str], account: str
) -> Iterator[SubmitLimit]:
    """Yield the limits that Slurm enforces (src/slurmctld/acct_policy.c).

    For each kind of limit, only the first QOS that sets it counts, and it replaces the
    associations' limit. `lines` is the output of `scontrol show assoc_mgr`, which includes the
    current usage.
    """

    def first(label: str, field: str, owner: str = "") -> SubmitLimit | None:
        qos = next((qos for qos in ranked if getattr(qos, field) is not None), None)
        if qos is None:
            return None
        line = next((line for line in lines if line.startswith(f"QOS={qos.name}(")), "")
        used = re.search(rf"{owner}\b{label}=\w+\((\d+)\)", line)
        return SubmitLimit(
            name=f"{label} of QOS {qos.name}",
            maximum=getattr(qos, field),
            used=int(used[1]) if used else 0,
        )

    # Older versions print a user as `1000={...}`, newer ones as `name(1000)={...}`.
    per_user = first("MaxSubmitJobsPU", "submit_per_user", rf"[ (]{os.getuid()}\)?=\{{.*?")
    per_account = first("MaxSubmitJobsPA", "submit_per_account", rf" {re.escape(account)}=\{{.*?")
    total = first("GrpSubmitJobs", "submit_total")
    yield from (limit for limit in (per_user, per_account, total) if limit)
    applicable = (
        []
        if per_user or per_account
        else [("MaxSubmitJobs", association) for association in chain[:1]]
    )
    applicable += [] if total else [("GrpSubmitJobs", association) for association in chain]
    for label, association in applicable:
        if match := re.fullmatch(r"(\d+)\((\d+)\)", association.get(label, "")):
            name = f"{label} of account {association['Account']}"
            yield SubmitLimit(name=name, maximum=int(match[1]), used=int(match[2]))
