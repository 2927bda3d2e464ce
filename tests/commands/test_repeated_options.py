"""A repeated option keeps all of its values, or is refused."""

import pytest
import typer

from megadistill.commands.cli import app
from megadistill.commands.cli.application import check_words
from tests.commands.test_cli import run_cli


def leaf_commands(command, words=()):
    if not (children := getattr(command, "commands", None)):
        yield words, command
    for name, child in (children or {}).items():
        yield from leaf_commands(child, (*words, name))


def test_no_command_accepts_an_option_of_one_value_twice():
    lines = [
        ([*words, f"{option.opts[0]}=1", f"{option.opts[-1]}=2"], option.opts[0])
        for words, command in leaf_commands(typer.main.get_command(app))
        for option in command.params
        if option.param_type_name == "option" and not (option.is_flag or option.multiple)
    ]
    assert len(lines) > 100
    root = typer.main.get_command(app)
    for words, name in lines:
        with pytest.raises(typer.TyperException, match=f"{name} was given 2 times"):
            root.main(words, standalone_mode=False, obj="parse only")


def test_a_second_file_stops_the_command_before_it_starts(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    assert run_cli("recover", "tuned", "--domain", "a.jsonl", "--domain", "b.jsonl") == 2
    assert "--domain" in capsys.readouterr().err.splitlines()[-1]
    assert not list(tmp_path.iterdir())


def test_a_flag_and_its_negation_are_refused():
    with pytest.raises(ValueError, match="--mixed-use"):
        check_words("stage", ["recover", "tuned", "--mixed-use", "--no-mixed-use"])


@pytest.mark.parametrize(
    "line",
    [
        "specialize base --judge a --judge b",
        "eval run a.yaml --wait --wait",
        "train a.yaml steps=1 steps=2",
    ],
)
def test_lists_switches_and_overrides_may_be_repeated(line):
    check_words("stage", line.split())
