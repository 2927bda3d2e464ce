"""A run's metrics: one JSON line per step, mirrored to Weights & Biases."""

import json
import logging
import os
import secrets
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Literal

from megadistill.common.utils.atomic import write_atomic
from megadistill.common.utils.background import BackgroundCalls
from megadistill.common.utils.escaping import terminal_text
from megadistill.common.utils.json_files import parse_json_lines, read_json_lines
from megadistill.config.credentials import shareable
from megadistill.config.schema import LogConfig, RunConfig

log = logging.getLogger(__name__)

Row = Mapping[str, Any]
"""One line of `metrics.jsonl`."""

ACTIVITIES = ("rollout", "score", "train", "publish", "evaluate")
"""The phases that are timed as `time/...`. Reports show the rest of a step as `other`."""
MAX_ALERT_TITLE = 63
"""The longest title that Weights & Biases accepts for an alert."""
START_WAIT_S = 20.0
"""How long training waits for Weights & Biases to start. After that, the metrics are queued."""
FINISH_WAIT_S = 20.0
"""How long wandb may upload at the end of an attempt, unless `WANDB_FINISH_TIMEOUT` is set."""
FINISH_MARGIN_S = 10.0


class MetricWriter:
    """The writer of `metrics.jsonl`, whose line n describes the run after n optimizer steps.

    A resumed run first drops the lines of the steps that it is about to repeat. All calls of wandb
    are made in a background thread, so that an outage cannot stall the job.
    """

    def __init__(
        self,
        file: Path,
        config: LogConfig,
        name: str,
        steps_taken: int,
        run_config: RunConfig | None = None,
    ) -> None:
        """Open the log. As usual with wandb, `WANDB_MODE` overrides the mode in `log.wandb`."""
        self._file = file
        rows = [row for row in read_metrics(file) if row["step"] <= steps_taken and steps_taken]
        if file.exists():  # A new run creates the file with its first line.
            write_atomic(file, "".join(json.dumps(row) + "\n" for row in rows))
        self._wandb: Any = None  # wandb is untyped.
        self._warnings: Mapping[str, str] | None = None
        self._calls: BackgroundCalls | None = None
        if config.wandb != "off":
            run_id = wandb_id(file.parent / "state" / "wandb-id", anew=steps_taken == 0)
            self._calls = BackgroundCalls("wandb", on_error=_report_wandb_failure)
            self._calls.submit(partial(self._start_wandb, config, name, run_id, run_config))
            if not self._calls.wait(START_WAIT_S):
                log.warning("Weights & Biases has not answered yet. Training starts without it.")

    def write(self, step: int, values: Mapping[str, float | str]) -> None:
        """Append the line for `step` and sync it to disk."""
        row = {"step": step, **values}
        with self._file.open("a", encoding="utf-8") as stream:
            stream.write(json.dumps(row) + "\n")
            stream.flush()
            os.fsync(stream.fileno())
        if self._calls is not None:
            # Use our own step metric: wandb's would drop the steps that a resumed run repeats.
            self._calls.submit(lambda: self._wandb.log(row))

    def write_table(self, step: int, name: str, records: Sequence[Row]) -> None:
        """Send a table to Weights & Biases. It is not written to `metrics.jsonl`."""
        if self._calls is not None:
            self._calls.submit(partial(self._send_table, step, name, records))

    def show_warnings(self, warnings: Mapping[str, str]) -> None:
        """Show the run's current warnings, by title, in Weights & Biases.

        They replace those in the run's summary, and each new title sends an alert.
        """
        if self._calls is not None and warnings != self._warnings:
            self._calls.submit(partial(self._send_warnings, warnings, self._warnings or {}))
            self._warnings = warnings

    def close(self) -> None:
        """Finish the Weights & Biases run, within a time limit. Calling this again does nothing."""
        calls, self._calls = self._calls, None
        if calls is None:
            return
        calls.submit(self._finish_wandb)
        timeout_s = self._wandb.settings.finish_timeout if self._wandb is not None else 0.0
        # wandb's own limit covers neither its start, nor an unsent alert, nor a frozen service.
        if not calls.wait(timeout_s + FINISH_MARGIN_S):
            self._report_missing_upload()
        calls.close()

    def _start_wandb(
        self, config: LogConfig, name: str, run_id: str, run_config: RunConfig | None
    ) -> None:
        import wandb  # noqa: PLC0415 - slow to import, and most runs do not need it

        os.environ.setdefault("WANDB_SILENT", "true")
        if config.samples:  # By default, wandb would keep copies of the tables in the user's home.
            for variable in ("WANDB_DATA_DIR", "WANDB_CACHE_DIR"):
                os.environ.setdefault(variable, str(self._file.parent / "wandb"))
        mode: Literal["online", "offline"] = "online" if config.wandb == "online" else "offline"
        start = partial(
            wandb.init,
            project=config.project,
            name=name,
            id=run_id,
            resume="allow",
            dir=str(self._file.parent),
            config=shareable(run_config.model_dump(mode="json")) if run_config else None,
            settings=wandb.Settings(
                console="off",
                x_disable_stats=True,
                finish_timeout=float(os.environ.get("WANDB_FINISH_TIMEOUT") or 0) or FINISH_WAIT_S,
                finish_timeout_raises=True,
            ),
        )
        try:
            self._wandb = start(mode=None if "WANDB_MODE" in os.environ else mode)
        except wandb.Error as error:  # There is no login, or the server is out of reach.
            self._wandb = start(mode="offline")
            log.warning(
                "Weights & Biases is logging offline. Upload the run with `wandb sync %s`. It "
                "could not start online: %s",
                self._wandb.settings.sync_dir,
                error,
            )
        self._wandb.define_metric("*", step_metric="step")

    def _send_table(self, step: int, name: str, records: Sequence[Row]) -> None:
        import wandb  # noqa: PLC0415 - slow to import

        data = [
            [terminal_text(cell) if isinstance(cell, str) else cell for cell in record.values()]
            for record in records
        ]
        self._wandb.log({"step": step, name: wandb.Table(columns=list(records[0]), data=data)})

    def _send_warnings(self, warnings: Mapping[str, str], earlier: Mapping[str, str]) -> None:
        self._wandb.summary["warnings"] = "\n".join(warnings.values()) or "none"
        for title, text in warnings.items():
            if title not in earlier:
                self._wandb.alert(title=title[:MAX_ALERT_TITLE], text=text, level="WARN")

    def _finish_wandb(self) -> None:
        try:
            self._wandb.finish()
        except TimeoutError:
            self._report_missing_upload()

    def _report_missing_upload(self) -> None:
        advice = f"They are all in {self._file}."
        if self._wandb is not None:
            advice = f"Upload them later with `wandb sync {self._wandb.settings.sync_dir}`."
        log.warning("Weights & Biases did not receive the metrics in time. %s", advice)


def _report_wandb_failure(error: Exception) -> None:
    log.warning("Weights & Biases failed, so training continues without it: %s", error)


def read_metrics(file: Path) -> list[dict[str, Any]]:
    """Return all complete rows in order, ignoring a last line that a kill left incomplete.

    Every value except the branch name must be a number; otherwise this raises `ValueError`.
    """
    return _checked(file, read_json_lines(file))


def recent_metrics(file: Path, count: int) -> list[dict[str, Any]]:
    """Return the last `count` rows of `read_metrics`, reading only the end of the file."""
    if not file.exists():
        return []
    with file.open("rb") as stream:
        size = stream.seek(0, os.SEEK_END)
        num_bytes = 4096 * count
        while True:
            stream.seek(max(size - num_bytes, 0))
            rows = _checked(file, parse_json_lines(stream.read()))
            if len(rows) >= count or num_bytes >= size:
                return rows[-count:]
            num_bytes *= 2


class MetricFollower:
    """A reader of a growing `metrics.jsonl` that parses each line only once."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self._offset = 0
        self._last_line = b""

    def read(self) -> tuple[list[dict[str, Any]], bool]:
        """Return the new rows, and whether they replace all earlier ones.

        They do in the first call, and after a resumed run has dropped rows that were returned.
        """
        if not self._file.exists():
            self._offset = 0
            self._last_line = b""
            return [], True
        with self._file.open("rb") as stream:
            # A repeated step has other timings, so an unchanged line means an unchanged past.
            stream.seek(self._offset - len(self._last_line))
            if stream.read(len(self._last_line)) != self._last_line:
                self._offset = stream.seek(0)
                self._last_line = b""
            lines = stream.readlines()
        if lines and not parse_json_lines(lines[-1]):
            lines.pop()  # It may still be being written.
        is_from_start = self._offset == 0
        self._offset += sum(map(len, lines))
        self._last_line = lines[-1] if lines else self._last_line
        return _checked(self._file, parse_json_lines(b"".join(lines))), is_from_start


def branches_of(row: Row) -> list[str]:
    """Return the branches that a step trained. Step 0 has none."""
    return str(row["branch"]).split("+") if row["step"] and "branch" in row else []


def _checked(file: Path, objects: list[dict[str, Any]]) -> list[dict[str, Any]]:
    rows = [row for row in objects if "step" in row]
    types = {"branch": str, "step": int}
    for row in rows:
        for key, value in row.items():
            if not isinstance(value, types.get(key, int | float)):
                raise ValueError(
                    f"{file}: the line of step {row['step']} is damaged ({key} is {value!r}). "
                    "Delete that line."
                )
    return rows


def wandb_id(file: Path, *, anew: bool) -> str:
    """Return the run's Weights & Biases ID, which is random so that equal names do not collide."""
    if anew or not file.exists():
        file.parent.mkdir(exist_ok=True)
        write_atomic(file, secrets.token_hex(8))
    return file.read_text(encoding="utf-8")
