"""The node process: it starts the node's trainers and engines (its roles) and supervises them.

Node 0 starts the attempt, collects the other nodes' heartbeats, and decides the outcome: done,
stopped (after a request to checkpoint and exit; under Slurm it requeues the job), or failed. The
other nodes follow that decision. Every wait has a timeout, so an unresponsive node cannot hang the
job.
"""

import errno
import json
import os
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path

from megadistill.common.utils.atomic import write_atomic
from megadistill.common.utils.escaping import shell_word
from megadistill.common.utils.listening import TOKEN_DIRECTORY
from megadistill.config import RunConfig, load
from megadistill.launch.allowed_paths import check_run_roots
from megadistill.launch.foreign_jobs import prepare_task
from megadistill.launch.job_shape import load_stored
from megadistill.launch.layout import Layout, NodePlan, describe, layout
from megadistill.launch.rundir import RunDir
from megadistill.launch.runtime.attempt_log import close_attempts, note_failure
from megadistill.launch.runtime.crowding import note_crowding, note_residency
from megadistill.launch.runtime.final_errors import is_final
from megadistill.launch.runtime.heartbeats import (
    AttemptFailure,
    AttemptOutcome,
    Heartbeats,
    attempt_directory,
    join_launch,
    launch_file,
    own_launch,
    sole_owner,
)
from megadistill.launch.runtime.network import (
    ADVICE,
    NodeAddress,
    configured_address,
    connection_problem,
    node_address,
)
from megadistill.launch.runtime.node_context import (
    NodeContext,
    rendezvous_port,
    requeue,
    slurm_context,
)
from megadistill.launch.runtime.processes import Exit, LogFollower, Processes, show
from megadistill.launch.runtime.roles import Launch, RoleCommand, role_command, role_environment
from megadistill.launch.runtime.stopping import DONE, FAILED, STOPPED, StopRequest, stop_requests
from megadistill.launch.runtime.supervisor import Follower, Leader, Supervisor, Timeouts
from megadistill.launch.runtime.takeover import take_over
from megadistill.launch.sbatch_options import clear_scratch
from megadistill.launch.workflow.on_export import ExportWatch, export_watch

EXPORTS_WAIT_S = 60.0
"""Time to wait for the evaluation of the last exports to be submitted (not to finish)."""


def run_node(
    source: RunConfig | str | Path,
    overrides: Sequence[str] = (),
    *,
    context: NodeContext,
    command: RoleCommand = role_command,
    timeouts: Timeouts | None = None,
    stop: StopRequest | None = None,
) -> int:
    """Run this node's part of a training run until it ends.

    `source` is a config, a YAML file or a run directory, and `command` builds each role's command
    line. Call this from the main thread only, because it installs signal handlers, unless the
    caller has installed them and passes their `stop`.

    Returns 0 if the run is done, 75 if it was stopped and can be resumed (under Slurm it has then
    been requeued), or 1 if a role failed. Raises `ValueError` if the config cannot run here.
    """
    timeouts = timeouts or Timeouts()
    config, run = open_run(source, overrides)
    # A node may start so late that this launch has already finished the run. It must still join,
    # because node 0 is waiting for its heartbeat.
    if is_done(run, config) and (context.node == 0 or own_launch(run, context) is None):
        return report_already_done(run, context)
    if context.may_requeue:  # Slurm does not requeue a job that it kills at the time limit.
        warning_s = context.warning_s or config.cluster.signal_seconds
        saving_s = config.cluster.model_copy(update={"signal_seconds": warning_s}).saving_s
        timeouts = replace(timeouts, stop_s=min(timeouts.stop_s, saving_s))
    plan = layout(
        config,
        context.num_nodes,
        gpus_per_node(config),
        second_component=context.second_component,
        cores=sorted(os.sched_getaffinity(0)),
    )
    with ExitStack() as stack:
        stop = stop or stack.enter_context(stop_requests())
        if context.node == 0:
            run.make_directories()
        if context.job_id is not None:
            control = run.path / "control"
            leads = context.node == 0
            takeover = take_over(control, context.job_id, context.restarts, stop, leads=leads)
            if not stack.enter_context(takeover):
                show(f"[node 0] stopped ({stop.reason}); {resume(run, config, context)}\n")
                return STOPPED
        if context.node == 0:
            check_restarts(config, context)
            stack.enter_context(sole_owner(run, timeouts.lock_s))
            if run.has_done(config):  # The previous owner finished while we waited for the lock.
                return report_already_done(run, context)
        while launch := open_launch(run, config, context, plan, timeouts):
            node = Node(
                run=run,
                config=config,
                plan=plan,
                context=context,
                launch=launch,
                timeouts=timeouts,
                stop=stop,
            )
            if (code := node.work(command)) is not None:
                return code
            context = replace(context, launch_id=f"{context.launch_id}+")
        return DONE


def open_launch(
    run: RunDir, config: RunConfig, context: NodeContext, plan: Layout, timeouts: Timeouts
) -> Launch | None:
    """Begin an attempt on node 0, or join it on another. Returns None if the run is done."""
    if context.node == 0:
        address = node_address(context)
        run.create(config)
        return begin_launch(run, context, plan, address.ip)
    configured_address()  # If this fails on node 0 too, fail now instead of waiting for it.
    return join_launch(run, context, timeouts.start_s, lambda: is_done(run, config))


def is_done(run: RunDir, config: RunConfig) -> bool:
    """Check whether the run is done, while node 0 may be extending it to more steps.

    Node 0 resets the progress and then writes the config. Reading the progress again rules out
    having seen the old progress with the new config.
    """
    return run.has_done(config) and run.read_progress().done


def begin_launch(
    run: RunDir, context: NodeContext, plan: Layout, master_address: str = ""
) -> Launch:
    """Start an attempt on node 0 and write the launch file for the other nodes."""
    attempt = run.begin_attempt()
    close_attempts(run, attempt)
    note_residency(run, keeps_more=False)  # Until the trainer has chosen.
    attempt_directory(run, attempt).mkdir()
    launch = Launch(
        launch_id=context.launch_id,
        attempt=attempt,
        master_port=rendezvous_port(context, attempt),
        hosts=context.hosts,
        roles=tuple(node.describe() for node in plan.nodes),
        master_address=master_address,
    )
    write_atomic(launch_file(run), json.dumps(asdict(launch)))
    return launch


def report_already_done(run: RunDir, context: NodeContext) -> int:
    """Report that the run is already done, and submit any pending evaluation of its exports."""
    if context.node == 0:
        export_watch(run).finish(EXPORTS_WAIT_S)
        progress = run.read_progress()
        show(f"[node 0] {run.path}: done, step {progress.step} of {progress.steps}\n")
    return DONE


def run_under_slurm(source: str | Path, overrides: Sequence[str] = ()) -> int:
    """Run this node's part of a job started by `srun`, like `megadistill node` without checks."""
    context = slurm_context()
    prepare_task(open_run(source, overrides)[0].cluster, context.num_nodes)
    return run_node(source, overrides, context=context)


def open_run(source: RunConfig | str | Path, overrides: Sequence[str]) -> tuple[RunConfig, RunDir]:
    """Return the config and the run directory for a config, a YAML file or a run directory."""
    if isinstance(source, RunConfig):
        assert not overrides, "the caller applies overrides to a config object"
        config = source
        run = RunDir.of(config)
    elif Path(source).is_dir():
        run = RunDir(Path(source).absolute())
        config = load_stored(run, overrides)
    else:
        config = load(RunConfig, Path(source), overrides)
        run = RunDir.of(config)
    check_run_roots(config, run.path)
    return config, run


def gpus_per_node(config: RunConfig) -> int:
    """Return the number of GPUs per node that the layout may use, which is 0 in a CPU run."""
    return 0 if config.device == "cpu" else config.cluster.gpus_per_node


def check_restarts(config: RunConfig, context: NodeContext) -> None:
    """Enforce `cluster.max_attempts` on the requeues that Slurm makes itself when a node fails."""
    if context.restarts > config.cluster.max_attempts:
        raise ValueError(
            f"cluster.max_attempts: job {context.job_id} is on restart {context.restarts}, but the "
            f"limit is {config.cluster.max_attempts}. Submit the run again to resume it."
        )


def resume(run: RunDir, config: RunConfig, context: NodeContext) -> str:
    """Requeue the job and return a message, which says how to resume if that was impossible."""
    problem = ask_for_requeue(config, context)
    if problem is None:
        return f"job {context.job_id} is requeued"
    hint = f"to resume, submit it again or run `megadistill train {shell_word(run.path)}`"
    return f"{problem}; {hint}" if problem else hint


def ask_for_requeue(config: RunConfig, context: NodeContext) -> str | None:
    """Requeue the job; return None on success, or the reason (empty without its own job)."""
    if not context.may_requeue:
        return ""
    assert context.job_id is not None
    limit = config.cluster.max_attempts
    if context.restarts >= limit:
        return f"not requeued because cluster.max_attempts ({limit}) was reached"
    if problem := requeue(context.job_id):
        return f"Slurm did not requeue job {context.job_id} ({problem})"
    return None


@dataclass(slots=True, kw_only=True)
class Node:
    """One node during one attempt."""

    run: RunDir
    config: RunConfig
    plan: Layout
    context: NodeContext
    launch: Launch
    timeouts: Timeouts
    stop: StopRequest
    heartbeats: Heartbeats = field(init=False)
    processes: Processes = field(default_factory=Processes)
    follower: LogFollower | None = None
    """Copies rank 0's log to the job's output."""
    exports: ExportWatch | None = None
    """Starts the evaluation of the run's exports. Only node 0 has one."""

    def __post_init__(self) -> None:
        directory = attempt_directory(self.run, self.launch.attempt)
        self.heartbeats = Heartbeats(directory=directory, node=self.context.node)

    @property
    def own(self) -> NodePlan:
        return self.plan.nodes[self.context.node]

    def work(self, command: RoleCommand) -> int | None:
        """Start the roles, supervise them until the attempt ends, and return the exit code.

        None asks for another attempt in this job. No child process is left running, even after an
        exception.
        """
        is_retried = False
        try:
            self.heartbeats.post(self.heartbeats.heartbeat, every_s=0)
            self.start_roles(command)
            end = self.watch(self.supervisor())
            is_retried = end.failure is not None and end.failure.is_crowding
        except BaseException as error:
            if isinstance(error, OSError) and not self.run.config_file.exists():
                raise ValueError(
                    f"{self.run.path}: the run directory was deleted during the run"
                ) from error
            self.give_up(error)
            raise
        finally:
            self.processes.end(self.timeouts.grace_s)
            self.processes.close()
            self.follow()
            if not is_retried:
                clear_scratch()
        if not is_retried:
            return self.conclude(end)
        if self.context.node == 0:
            self.say("a GPU ran out of memory, so the run resumes with its models taking turns")
            self.heartbeats.declare_outcome(end)
        return None

    def start_roles(self, command: RoleCommand) -> None:
        if self.context.node == 0:
            self.say(f"{self.run.path}, attempt {self.launch.attempt}\n{describe(self.plan)}")
            self.exports = export_watch(self.run)
        address = self.find_address()
        for role in self.own.roles:
            log = self.run.log_file(role.name, self.launch.attempt)
            environment = role_environment(
                role, self.config, self.plan, node=self.own, launch=self.launch, address=address
            )
            environment[TOKEN_DIRECTORY] = str(self.run.path / "control")
            self.processes.start(role.name, command(self.run, role), environment, log, role.cores)
            if role.name == "trainer-0":
                self.follower = LogFollower(log)

    def find_address(self) -> NodeAddress:
        """Choose this node's address. Raises `ValueError` if its roles cannot reach node 0."""
        if self.context.node == 0:
            return node_address(self.context)
        address = node_address(self.context, self.launch.master_address)
        broadcasts = self.config.rollout is not None and self.config.rollout.weight_sync != "files"
        if self.own.trainers or (self.own.engines and broadcasts):
            master = self.launch.master_address or self.launch.hosts[0]
            if problem := connection_problem(master, self.launch.master_port):
                raise ValueError(f"{self.context.host} {problem}; {ADVICE}")
        return address

    def supervisor(self) -> Supervisor:
        if self.context.node:
            return Follower(
                context=self.context,
                heartbeats=self.heartbeats,
                timeouts=self.timeouts,
                may_retry=self.config.on_gpu,
            )
        return Leader(
            run=self.run,
            plan=self.plan,
            context=self.context,
            heartbeats=self.heartbeats,
            timeouts=self.timeouts,
        )

    def watch(self, supervisor: Supervisor) -> AttemptOutcome:
        """Monitor the local roles and send heartbeats until the supervisor has an outcome."""
        active_trainers = {role.name for role in self.own.trainers}
        while True:
            exited = self.processes.next_exit(self.timeouts.poll_s)
            self.follow()
            if self.exports is not None:
                self.exports.look()
            heartbeat = replace(self.heartbeats.heartbeat, stop=self.stop.reason)
            if exited and exited.code == 0 and exited.name in active_trainers:
                active_trainers.remove(exited.name)
            elif exited:
                heartbeat = replace(heartbeat, state="failed", failure=self.failure(exited))
            if not active_trainers and self.own.trainers and heartbeat.state == "running":
                heartbeat = replace(heartbeat, state="done")
            self.heartbeats.post(heartbeat, self.timeouts.heartbeat_s)
            if exited and heartbeat.state == "failed":
                self.processes.end(self.timeouts.grace_s, ask_stacks=not exited.mistake())
            if end := supervisor.outcome(self.heartbeats.heartbeat):
                self.processes.end(self.timeouts.grace_s, ask_stacks=end.status == "failed")
                return end

    def failure(self, exited: Exit) -> AttemptFailure:
        summary = f"{exited.describe()} on node {self.context.node} ({self.context.host})"
        if user_error := exited.mistake():
            summary = f"{summary}: {user_error}"
            return AttemptFailure(
                node=self.context.node, what=summary, is_final=is_final(exited.log)
            )
        if not os.statvfs(self.run.path).f_bavail:  # The role could not even log a full disk.
            summary += f"; {self.run.path}: {os.strerror(errno.ENOSPC)}"
        failure = AttemptFailure(
            node=self.context.node,
            what=summary,
            detail=exited.tail(),
            is_crowding=note_crowding(self.run, self.logs_beside_trainers()),
        )
        self.say(f"{summary}; the last lines of {exited.log}:\n{failure.detail}")
        return failure

    def logs_beside_trainers(self) -> list[Path]:
        """Return the logs of this node's trainers and of the engines on their GPUs."""
        rollout = self.config.rollout
        engines = self.own.engines if rollout and rollout.placement == "colocated" else ()
        roles = (*self.own.trainers, *engines)
        return [self.run.log_file(role.name, self.launch.attempt) for role in roles]

    def give_up(self, error: BaseException) -> None:
        """Tell the other nodes that the node process itself has failed."""
        summary = f"node {self.context.node} ({self.context.host}): {type(error).__name__}: {error}"
        failure = AttemptFailure(node=self.context.node, what=summary)
        if self.context.node == 0:
            self.heartbeats.declare_outcome(failure.outcome())
        else:
            self.heartbeats.post(
                replace(self.heartbeats.heartbeat, state="failed", failure=failure), every_s=0
            )

    def conclude(self, end: AttemptOutcome) -> int:
        """Log the outcome and return the exit code.

        Node 0 requests any requeue before it declares the outcome, because all nodes then exit.
        """
        if self.exports is not None and end.status == "done":
            self.exports.finish(EXPORTS_WAIT_S)
        if self.context.node == 0:
            if end.status == "stopped":
                self.say(f"{end.message}; {resume(self.run, self.config, self.context)}")
            elif end.failure is not None:
                end = self.conclude_failure(end, end.failure)
            else:
                self.say(f"attempt {self.launch.attempt}: {end.message}")
            self.heartbeats.declare_outcome(end)
        elif end.status == "failed":
            self.say(f"exiting: {end.message}")
            if self.context.node == 1 and self.heartbeats.read_outcome() is None:
                # Node 0 normally does this, but it is gone.
                self.say(resume(self.run, self.config, self.context))
        return {"done": DONE, "stopped": STOPPED, "failed": FAILED}[end.status]

    def conclude_failure(self, end: AttemptOutcome, failure: AttemptFailure) -> AttemptOutcome:
        """Log the failure and requeue the job, unless the failure has repeated or would repeat."""
        self.say(f"attempt {self.launch.attempt}: {end.message}")
        if failure.node and failure.detail:
            self.say(f"last lines of its log:\n{failure.detail}")
        previous = note_failure(self.run, self.launch.attempt, failure)
        if previous is not None:
            reason = f"the same error at step {previous.step} as in attempt {previous.attempt}"
            self.say(f"{reason}; not retrying: {previous.error}")
            return replace(end, message=f"{end.message} ({reason})")
        if not self.context.may_requeue:
            return end
        if failure.is_final:
            self.say(
                "not requeued because this error would repeat; fix it and submit the run again"
            )
            return end
        problem = ask_for_requeue(self.config, self.context)
        self.say(problem or f"job {self.context.job_id} is requeued")
        return end if problem else replace(end, status="stopped")

    def follow(self) -> None:
        if self.follower is not None:
            self.follower.copy()

    def say(self, text: str) -> None:
        show(f"[node {self.context.node}] {text}\n")
