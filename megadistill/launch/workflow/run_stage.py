"""A training run as one stage of a campaign or a study."""

import json
import signal
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from pydantic_core import to_jsonable_python

from megadistill.common.utils.atomic import write_atomic
from megadistill.common.utils.json_files import read_json
from megadistill.config import RunConfig
from megadistill.config.fields import Config
from megadistill.launch.gang import submit_gang
from megadistill.launch.rundir import MAY_CHANGE, RunDir
from megadistill.launch.runtime.heartbeats import create_run
from megadistill.launch.runtime.processes import start_guard
from megadistill.launch.runtime.stopping import StopRequest
from megadistill.launch.slurm import (
    PERSON_PATIENCE_S,
    SlurmSilentError,
    live_jobs,
)
from megadistill.launch.workflow.stages import BEGUN, StageRecord, add_job, read_jobs
from megadistill.migrations.settings.kept_defaults import hashed_as_begun

POLL_S = 0.2


PLACES = ("runs_dir.", "evaluate.texts.")
"""Prefixes of the settings that only say where a run's files are stored."""


def computed(value: Any, key: str = "") -> Any:
    """Return the settings that affect a run's results, as JSON values.

    Settings in `MAY_CHANGE` or `PLACES` are left out. So are those at their defaults, which keeps
    the result stable when a setting is added. A `kind` is always included, because it
    distinguishes sections that are otherwise equal.

    `value` is the config or a part of it, and `key` is that part's dotted path.
    """
    if isinstance(value, Config):
        settings = {}
        for name, field in type(value).model_fields.items():
            path = f"{key}{name}."
            actual = computed(getattr(value, name), path)
            default = computed(field.get_default(call_default_factory=True), path)
            is_relevant = not path.startswith(MAY_CHANGE + PLACES)
            if is_relevant and (name == "kind" or actual != default):
                settings[name] = actual
        return settings
    if isinstance(value, Mapping):
        return {name: computed(item, f"{key}{name}.") for name, item in value.items()}
    if isinstance(value, list | tuple):
        return [computed(item, key) for item in value]
    return to_jsonable_python(value, fallback=str)


def hashed_settings(config: RunConfig, run: RunDir) -> dict[str, Any]:
    """Return the `computed` settings of a run, relative to the defaults that it began with."""
    return hashed_as_begun(computed(config), run.path, lambda: run.as_begun(config).algorithm)


@dataclass(frozen=True, kw_only=True)
class Gang:
    """A stage that is a single training run, which has its own directory."""

    name: str
    root: Path
    """The stage's directory, which records what was submitted."""
    needs: Sequence[str]
    lanes: Sequence[str] = ()
    config: RunConfig
    run: RunDir
    digest: str
    """The hash of the run and of everything that it depends on."""
    job_name: str

    @property
    def is_done(self) -> bool:
        return self.record.state({}).status == "done"

    @property
    def is_stale(self) -> bool:
        """Whether the run was started or queued with different settings or inputs."""
        begun = read_json(self.root / BEGUN)
        if not self.run.config_file.exists() or begun in (None, {"digest": self.digest}):
            return False
        return self.run.num_attempts > 0 or self.may_be_queued()

    def may_be_queued(self) -> bool:
        """Return whether the run has a job in the queue, or Slurm cannot tell."""
        jobs = read_jobs(self.root)
        try:
            return bool(jobs and jobs.keys() & live_jobs(PERSON_PATIENCE_S).keys())
        except SlurmSilentError:
            return True

    def check_inputs(self) -> None:
        """Raise `ValueError` if the run directory holds a stale run, which may still be running."""
        if self.is_stale:
            raise ValueError(
                f"stages.{self.name}: {self.run.path} holds a run that was made from other inputs. "
                "Change its `name`, or delete that directory."
            )

    def begin(self) -> None:
        """Create the run directory. Raises `ValueError` if it holds another run."""
        self.check_inputs()
        create_run(self.run, self.config)
        self.root.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_atomic(self.root / BEGUN, json.dumps({"digest": self.digest}))

    def submit(
        self,
        live: Mapping[str, str],
        after: Sequence[str] = (),
        *,
        behind: Sequence[str] = (),
        afresh: bool = True,
    ) -> list[str]:
        """Submit the run unless it is already queued, and return its jobs."""
        # The run's own directory also lists jobs that were submitted by hand or never recorded.
        known = {**read_jobs(self.root), **read_jobs(self.run.path)}
        if alive := [job for job in known if job in live]:
            return alive
        self.begin()
        job = submit_gang(self.config, self.run, name=self.job_name, after=after, behind=behind)
        add_job(self.root, job.job_id)
        return [job.job_id]

    def train(self, stop: StopRequest) -> None:
        """Train on this machine until the run ends, or until it has been saved after `stop`."""
        self.begin()
        command = [sys.executable, "-m", "megadistill", "train", str(self.run.path)]
        with start_guard() as guard:
            # A new session shields it from Ctrl-C, since a second one would interrupt the save.
            process = subprocess.Popen(command, stdin=subprocess.DEVNULL, start_new_session=True)
            assert guard.stdin is not None
            guard.stdin.write(f"add {process.pid}\n")  # Ends the run if this process is killed.
            guard.stdin.flush()
            try:
                while process.poll() is None and stop.reason is None:
                    time.sleep(POLL_S)
                process.send_signal(signal.SIGINT)
                process.wait()
            except KeyboardInterrupt:  # a second Ctrl-C
                process.send_signal(signal.SIGINT)
                process.wait()

    @property
    def record(self) -> StageRecord:
        return StageRecord(
            name=self.name,
            root=self.root,
            verb="train",
            run=self.run.path,
            digest=self.digest,
            steps=self.config.steps,
            needs=tuple(self.needs),
        )

    def describe(self) -> str:
        """Return the run's progress as text."""
        return self.record.state({}).progress
