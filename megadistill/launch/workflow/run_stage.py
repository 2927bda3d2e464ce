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

from megadistill.config import RunConfig
from megadistill.config.fields import Config
from megadistill.launch.gang import submit_gang
from megadistill.launch.runtime.heartbeats import create_run
from megadistill.launch.runtime.processes import start_guard
from megadistill.launch.runtime.stopping import stop_requests
from megadistill.launch.slurm import (
    PERSON_PATIENCE_S,
    SlurmSilentError,
    live_jobs,
)
from megadistill.launch.workflow.stages import BEGUN, StageRecord, add_job, read_jobs
from megadistill.rundir import MAY_CHANGE, RunDir
from megadistill.support.atomic import write_atomic
from megadistill.support.json_files import read_json

POLL_S = 0.2


PLACES = ("runs_dir.", "evaluate.texts.")
"""Settings that say where a run's files are, which changes nothing in them."""


def computed(value: Any, key: str = "") -> Any:
    """What a run computes, as plain values: no settings of `MAY_CHANGE` or `PLACES`, and none at its default.

    So it stays what it is when a new version has further settings. `value` is the configuration or a part
    of it, `key` leads there; a `kind` stays, for it tells parts that are else alike.
    """
    if isinstance(value, Config):
        found = {}
        for name, field in type(value).model_fields.items():
            own = f"{key}{name}."
            said = computed(getattr(value, name), own)
            default = computed(field.get_default(call_default_factory=True), own)
            if not own.startswith((*MAY_CHANGE, *PLACES)) and (name == "kind" or said != default):
                found[name] = said
        return found
    if isinstance(value, Mapping):
        return {name: computed(one, f"{key}{name}.") for name, one in value.items()}
    if isinstance(value, list | tuple):
        return [computed(one, key) for one in value]
    return to_jsonable_python(value, fallback=str)


@dataclass(frozen=True, kw_only=True)
class Gang:
    """A stage that is one run, whose directory is elsewhere."""

    name: str
    root: Path
    """Holds what was submitted."""
    needs: Sequence[str]
    lanes: Sequence[str] = ()
    config: RunConfig
    run: RunDir
    digest: str
    """Identifies the run and all that it depends on."""
    job_name: str

    @property
    def is_done(self) -> bool:
        return self.record.state({}).status == "done"

    @property
    def is_stale(self) -> bool:
        """Whether the run was begun, or a job waits for it, when what it depends on was something else."""
        begun = read_json(self.root / BEGUN)
        if not self.run.config_file.exists() or begun in (None, {"digest": self.digest}):
            return False
        return self.run.num_attempts > 0 or self._may_be_queued()

    def _may_be_queued(self) -> bool:
        jobs = read_jobs(self.root)
        try:
            return bool(jobs and jobs.keys() & live_jobs(PERSON_PATIENCE_S).keys())
        except SlurmSilentError:
            return True

    def check_inputs(self) -> None:
        """Raise `ValueError` when the run's directory holds one for something else, maybe at work."""
        if self.is_stale:
            raise ValueError(
                f"stages.{self.name}: {self.run.path} holds a run that was made from other inputs; "
                "change its `name`, or delete that directory"
            )

    def begin(self) -> None:
        """Write the run's directory; `ValueError` when it holds another run."""
        self.check_inputs()
        create_run(self.run, self.config)
        write_atomic(self.root / BEGUN, json.dumps({"digest": self.digest}))

    def submit(
        self,
        live: Mapping[str, str],
        after: Sequence[str] = (),
        *,
        behind: Sequence[str] = (),
        afresh: bool = True,
    ) -> list[str]:
        """The job after which it has ended."""
        known = {**read_jobs(self.root), **read_jobs(self.run.path)}  # noted or not, also by hand
        if alive := [job for job in known if job in live]:
            return alive
        self.begin()
        job = submit_gang(self.config, self.run, name=self.job_name, after=after, behind=behind)
        add_job(self.root, job.job_id)
        return [job.job_id]

    def run_here(self) -> None:
        """The run on this machine; asked to stop, it is saved first, and `KeyboardInterrupt` raised."""
        self.begin()
        command = [sys.executable, "-m", "megadistill", "train", str(self.run.path)]
        with stop_requests() as stop, start_guard() as guard:
            # In a session of its own a Ctrl-C does not reach it: a second one would cut the saving short.
            process = subprocess.Popen(command, stdin=subprocess.DEVNULL, start_new_session=True)
            assert guard.stdin is not None
            guard.stdin.write(f"add {process.pid}\n")  # ends it when this process is killed
            guard.stdin.flush()
            try:
                while process.poll() is None and stop.reason is None:
                    time.sleep(POLL_S)
                process.send_signal(signal.SIGINT)
                process.wait()
            except KeyboardInterrupt:  # a second Ctrl-C
                process.send_signal(signal.SIGINT)
                process.wait()
        if stop.reason is not None:
            raise KeyboardInterrupt

    @property
    def record(self) -> StageRecord:
        return StageRecord(
            name=self.name,
            root=self.root,
            verb="train",
            run=self.run.path,
            digest=self.digest,
            steps=self.config.steps,
        )

    def describe(self) -> str:
        """How far it is."""
        return self.record.state({}).progress
