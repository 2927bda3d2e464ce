"""The benchmark of commands covers the whole public interface."""

import inspect
from collections.abc import Iterator
from typing import Any

import pytest
import typer

import megadistill
from megadistill.commands.cli.application import app, check_words
from tools.bench.commands import baselines
from tools.bench.commands.cases import CASES, LONG_RUN, NOT_TIMED
from tools.bench.commands.runner import Workspace


def commands(group: Any) -> Iterator[str]:
    for name, command in group.commands.items():
        if command.hidden:
            continue
        if hasattr(command, "commands"):
            yield from (f"{name} {inner}" for inner in commands(command))
        else:
            yield name


def functions() -> Iterator[str]:
    for name in megadistill.__all__:
        if inspect.isfunction(getattr(megadistill, name)):
            yield f"{name}()"
    for name, value in vars(megadistill.Run).items():
        if inspect.isfunction(value) and not name.startswith("_"):
            yield f"Run.{name}()"


def test_every_command_and_public_function_has_a_case_or_a_reason():
    timed = {case.name.partition(",")[0] for case in CASES}
    public = {"--help", *commands(typer.main.get_command(app)), *functions()}
    assert timed | NOT_TIMED.keys() == public
    assert not timed & NOT_TIMED.keys()


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.name)
def test_a_case_names_only_options_baselines_and_cases_that_exist(case, tmp_path):
    assert case.needs in {"", LONG_RUN.name, *(other.name for other in CASES)}
    assert not case.baseline or callable(getattr(baselines, case.baseline.split()[0]))
    words = [Workspace(tmp_path, 1, "URL").fill(word) for word in case.words]
    if words[0] == "-c":
        compile(words[1], case.name, "exec")
    elif case.name != "--help":
        check_words(case.name, words[2:])
