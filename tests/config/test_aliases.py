"""Standard names for released config keys mean the same and are stored under the released name."""

import json
from pathlib import Path

import jsonschema
import pytest

from megadistill.config import KINDS, ConfigError, RunConfig, dump, json_schema, kind_of, load
from megadistill.config.aliases import ALIASES
from megadistill.config.core_yaml import write_yaml
from megadistill.config.loading import apply_overrides, parse, read_tree
from tests.tiny import camopd_tree

CONFIGS = Path(__file__).parents[2] / "configs"
RUN = "camopd/medical_lora.yaml"
CASES = [
    (RUN, "rollout.weight_sync=files", "rollout.publish=files"),
    (RUN, "student.lora.weight_sync=adapter", "student.lora.publish=adapter"),
    (RUN, "rollout.dispatch=round_robin", "rollout.dealing=turns"),
    (RUN, "rollout.carry={max_carries: 7}", "rollout.carry={most: 7}"),
    (RUN, "evaluate.gradients.every=3", "evaluate.probe.every=3"),
    (RUN, "checkpoint.on_export={command: eval}", "checkpoint.on_export={verb: eval}"),
    ("eval/embedded.yaml", "max_missing_fraction=0.5", "most_holes=0.5"),
    (
        "eval/embedded.yaml",
        "heldout_metrics.kl_general.max_tokens=3",
        "signals.kl_general.max_tokens=3",
    ),
    (
        "eval/medical.yaml",
        "models.verifier.max_repeated_errors=2",
        "models.verifier.give_up_alike=2",
    ),
    ("studies/miniature.yaml", "results_dir=elsewhere", "figures=elsewhere"),
    ("campaign/embedded_table.yaml", "stages.more.command=report", "stages.more.verb=report"),
]


def test_every_alias_has_a_case():
    assert all(any(alias.name in case[1] for case in CASES) for alias in ALIASES)


@pytest.mark.parametrize(("file", "new", "released"), CASES)
def test_an_alias_gives_the_same_stored_config(file, new, released, tmp_path):
    path = CONFIGS / file
    kind = KINDS[kind_of(path)]
    expected = dump(load(kind, path, [released]))
    assert dump(load(kind, path, [new])) == expected
    assert expected != dump(load(kind, path))

    key, _, value = new.partition("=")
    for name in reversed(key.split(".")):
        value = f"{{{name}: {value}}}"
    including = tmp_path / "including.yaml"
    including.write_text(f"{{include: {json.dumps(str(path))}, {value[1:]}")
    assert dump(load(kind, including)) == expected


def test_the_later_name_wins_whichever_it_is():
    overrides = ["rollout.weight_sync=ipc", "rollout.publish=files"]
    assert apply_overrides({}, overrides) == {"rollout": {"publish": "files"}}
    assert apply_overrides({}, overrides[::-1]) == {"rollout": {"publish": "ipc"}}


def test_both_names_in_one_section_are_an_error(tmp_path):
    file = tmp_path / "run.yaml"
    file.write_text("rollout: {publish: files, weight_sync: ipc}")
    with pytest.raises(ConfigError, match=r"run\.yaml: rollout\.weight_sync.*rollout\.publish"):
        read_tree(file)


def test_names_that_users_choose_are_left_alone(tmp_path):
    tree = {"stages": {"command": {"needs": ["verb"]}}, "cluster": {"environment": {"command": 1}}}
    file = tmp_path / "campaign.yaml"
    file.write_text(write_yaml(tree))
    assert read_tree(file) == tree


@pytest.mark.parametrize(
    ("rollout", "expected"),
    [
        ({"weight_sync": "mail"}, '"mail".*weight_sync'),
        ({"weight_synk": "files"}, "weight_synk.*did you mean weight_sync"),
    ],
)
def test_errors_name_the_alias(rollout, expected):
    with pytest.raises(ConfigError, match=expected):
        parse(RunConfig, camopd_tree() | {"rollout": rollout})


def test_editors_accept_aliases():
    validator = jsonschema.Draft202012Validator(json_schema(RunConfig))
    assert validator.is_valid({"rollout": {"dispatch": "round_robin", "weight_sync": "ipc"}})
    assert not validator.is_valid({"rollout": {"dispatch": "random"}})
