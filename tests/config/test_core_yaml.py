"""YAML's traps: what looks like a time or a truth value, keys that stand twice, aliases."""

import math
from pathlib import Path

import pytest
import yaml
from hypothesis import given
from hypothesis import strategies as st

from megadistill.config import ConfigError, RunConfig, dump, load, parse
from megadistill.config.core_yaml import YamlError, read_foreign_yaml, read_yaml, write_yaml
from tests.helpers.tiny import camopd_tree, make_config


@pytest.mark.parametrize(
    ("text", "value"),
    [
        *[("off", "off"), ("no", "no"), ("Yes", "Yes"), ("true", True), ("False", False)],
        *[("1:30:00", "1:30:00"), ("2026-11-28", "2026-11-28"), ("007", "007"), ("0o17", 15)],
        *[("1e-6", 1e-6), ("2.0e-6", 2e-6), (".5", 0.5), ("-3", -3), ("1_000", "1_000")],
        *[("~", None), ("", None), ("null", None), ("nil", "nil"), (".inf", math.inf)],
        *[("=", "="), ("[a, {b: off}]", ["a", {"b": "off"}]), ("'12'", "12")],
    ],
)
def test_scalars_follow_the_yaml_core_schema(text: str, value: object) -> None:
    found = read_yaml(text)
    assert found == value
    assert type(found) is type(value)
    assert read_yaml(write_yaml(found)) == value


@pytest.mark.parametrize("text", ["off", "1e-6", "1:30", "12", "true", "~", "0o17", "2026-11-28"])
def test_ambiguous_strings_are_quoted(text: str) -> None:
    assert yaml.safe_load(write_yaml(text)) == text == read_yaml(write_yaml(text))


@given(st.floats(allow_nan=False) | st.text() | st.text("0123456789+-._:eEoxbynNY<=~ ", max_size=6))
def test_a_reader_of_yaml_1_1_gets_back_what_is_written(value) -> None:
    tree = {"value": value, str(value): [1e-6, -2e20]}
    assert yaml.safe_load(write_yaml(tree)) == tree


def test_another_tools_file_may_have_python_objects_and_repeated_keys() -> None:
    text = "dtype: !!python/name:torch.bfloat16\nlr: 1\nlr: 2e-5\n---\n[a]"
    assert read_foreign_yaml(text) == [{"dtype": None, "lr": 2e-5}, ["a"]]


def test_a_duplicate_key_is_rejected_with_both_line_numbers(tmp_path: Path) -> None:
    file = tmp_path / "run.yaml"
    file.write_text("steps: 3\nbatch:\n  size: 4\n  size: 8\n")
    with pytest.raises(ConfigError) as caught:
        load(RunConfig, file)
    message = str(caught.value)
    assert message.startswith(f"{file}: not valid YAML: ")
    assert "'size'" in message
    assert "line 3" in message
    assert "line 4" in message
    with pytest.raises(YamlError, match="'a'"):
        read_yaml("{<<: {b: 1}, a: 1, a: 2}")


@given(
    st.recursive(
        st.text() | st.integers(), lambda inner: st.dictionaries(st.text(), inner), max_leaves=5
    )
)
def test_whatever_is_written_is_read_back(tree) -> None:
    assert read_yaml(write_yaml({"key": tree})) == {"key": tree}


@given(st.text("0123456789+-._:eEoxb", max_size=6))
def test_text_that_resembles_a_number_is_read_back(text) -> None:
    assert read_yaml(write_yaml({"key": text})) == {"key": text}


def test_changing_a_result_does_not_change_the_next() -> None:
    read_yaml("a: [1]")["a"].append(2)
    assert read_yaml("a: [1]") == {"a": [1]}


def test_merged_keys_can_be_overridden() -> None:
    text = "base: &base {a: 1, b: 2}\nmine: {<<: *base, b: 3}\nagain: {<<: *base}\n"
    expected = {"base": {"a": 1, "b": 2}, "mine": {"a": 1, "b": 3}, "again": {"a": 1, "b": 2}}
    assert read_yaml(text) == expected


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("a: &a [*a]", "alias"),
        ("a: &a {b: {c: *a}}", "alias"),
        (
            "a: &a [x,x,x,x,x,x,x,x,x,x]\n"
            + "".join(
                f"{b}: &{b} [{','.join([f'*{a}'] * 10)}]\n"
                for a, b in zip("abcdef", "bcdefg", strict=True)
            ),
            "more than 100000 values",
        ),
        ("- " * 5000, "nested too deeply"),
        ("- " * 100, "64 levels"),
        ("".join(f"k{n}: &k{n} [{f'*k{n - 1}' * bool(n)}]\n" for n in range(100)), "64 levels"),
        (f"[&s {'x' * 10_000}{', *s' * 500}]", "4000000 characters"),
        (f"[&s {'x' * 10_000}{', {*s : 1}' * 500}]", "4000000 characters"),
        ("- x\n" * 2_000_000, "4000000 characters"),
    ],
    ids=lambda text: text[:20],
)
def test_aliases_and_depth_are_bounded(text: str, problem: str) -> None:
    with pytest.raises(YamlError, match=problem):
        read_yaml(text)


def test_overrides_of_string_fields_are_not_parsed_as_booleans_or_numbers(tmp_path: Path) -> None:
    file = tmp_path / "run.yaml"
    file.write_text(write_yaml(camopd_tree()))
    config = load(
        RunConfig, file, ["log.wandb=off", "name=7", "student.path=1234", "log.project=true"]
    )
    assert (config.log.wandb, config.name, config.student.path) == ("off", "7", "1234")
    assert config.log.project == "true"
    assert parse(RunConfig, read_yaml(dump(config))) == config
    for wrong, said in (
        ("cluster.time_minutes=1:30:00", 'found "1:30:00"'),
        ("cluster.time_minutes=24:00:00", 'found "24:00:00"'),
        ("student.path=1.10", "found 1.1"),
        ("steps=true", 'steps: found "true"'),
        ("optimizer.lr=false", 'optimizer.lr: found "false"'),
    ):
        with pytest.raises(ConfigError, match=said):
            load(RunConfig, file, [wrong])


@pytest.mark.parametrize(
    ("change", "problem"),
    [
        (
            {"cluster": {"time_minutes": 5, "signal_seconds": 300}},
            "cluster.signal_seconds: found 300, expected less than",
        ),
        ({"optimizer": {"lr": math.inf}}, "optimizer.lr: found Infinity"),
        ({"optimizer": {"lr": 0}}, "optimizer.lr: found 0"),
        ({"checkpoint": {"every": 5, "export_every": 5}}, "checkpoint.export_every: found 5"),
        *[
            ({"name": name}, "name: found")
            for name in ("../x", "a/b", "%j", "a b", "a\nb", "", ".")
        ],
    ],
)
def test_conflicting_settings_and_unsafe_names_are_rejected(
    change: dict[str, object], problem: str
) -> None:
    with pytest.raises(ConfigError) as caught:
        make_config(camopd_tree(steps=4) | change)
    assert problem in str(caught.value)


@pytest.mark.parametrize(("steps", "expected"), [(1, 0), (2, 1), (5, 4), (6, 5)])
def test_a_warmup_is_shortened_to_fit_a_new_run(steps: int, expected: int) -> None:
    tree = camopd_tree(steps=steps, optimizer={"warmup_steps": 5})
    assert parse(RunConfig, tree).optimizer.warmup_steps == expected
    assert parse(RunConfig, tree, stored=True).optimizer.warmup_steps == 5
