"""What a shard's log says of its rows."""

import logging
from pathlib import Path
from types import SimpleNamespace

import pytest

from megadistill.inference import blocks
from megadistill.inference.blocks import KEY, Blocks


def test_resumed_rows_count_toward_progress_but_not_the_eta_rate(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    clock = SimpleNamespace(now=0.0)
    monkeypatch.setattr(blocks, "time", SimpleNamespace(monotonic=lambda: clock.now))
    caplog.set_level(logging.INFO, blocks.__name__)
    directory = tmp_path / "stage/shards/one/output"
    directory.mkdir(parents=True)
    labels = [{KEY: str(number)} for number in range(30)]
    with Blocks(directory, {}, labels, size=4) as first:
        for position in range(10):
            first.add(position, {})
    second = Blocks(directory, {}, labels, size=4)
    for position, clock.now in zip(second.missing(), (30, 31, 60), strict=False):
        second.add(position, {})
    assert caplog.messages == ["11 of 30 rows", "13 of 30 rows, ETA 0:05:40"]
