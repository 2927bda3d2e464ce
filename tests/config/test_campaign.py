import re
from pathlib import Path
from typing import Any

import pytest
import yaml

from megadistill.config import CampaignConfig, ConfigError, dump, kind_of, load, parse
from megadistill.config.campaign import in_order, load_cluster


def tree(**stages: dict[str, Any]) -> dict[str, Any]:
    return {"name": "c", "stages": stages}


def problems(given: dict[str, Any]) -> list[str]:
    with pytest.raises(ConfigError) as raised:
        parse(CampaignConfig, given, source="x.yaml")
    first, *rest = str(raised.value).splitlines()
    assert first == f"x.yaml: {len(rest)} problem(s)"
    return [line.strip() for line in rest]


def test_stages_are_sorted_in_dependency_order() -> None:
    campaign = parse(
        CampaignConfig,
        tree(
            report={"command": "report", "needs": ["train", "evaluate"]},
            evaluate={"command": "eval", "needs": ["train"], "array": 4},
            train={"command": "train", "config": "run.yaml"},
        ),
    )
    assert in_order(campaign.stages) == ["train", "evaluate", "report"]
    assert parse(CampaignConfig, yaml.safe_load(dump(campaign))) == campaign


def test_all_errors_are_reported_at_once_with_their_keys() -> None:
    found = problems(
        {
            **tree(
                one={"command": "Train me", "extra": 1},
                two={"command": "eval", "array": -1, "resources": {"nodes": 0}},
            ),
            "cluster": {"gpus": 8},
        }
    )
    keys = ["stages.one.command", "stages.one.extra", "stages.two.array"]
    assert [line.split(":")[0] for line in found] == [
        *keys,
        "stages.two.resources.nodes",
        "cluster.gpus",
    ]


def test_unknown_and_cyclic_dependencies_are_rejected() -> None:
    found = problems(
        tree(
            a={"command": "eval", "needs": ["b"]},
            b={"command": "eval", "needs": ["a"]},
            c={"command": "eval", "needs": ["nobody"]},
        )
    )
    assert found[0] == "stages.c.needs: found 'nobody', expected one of ['a', 'b', 'c']"
    assert found[1].startswith("stages: found ")
    assert "a -> b -> a" in found[1]


@pytest.mark.parametrize(
    ("stage", "message"),
    [
        ({"command": "train"}, "command: train .*`config`"),
        ({"command": "train", "config": "x", "array": 2}, "args: .*name=.*{shard}"),
        ({"command": "submit"}, "command: found 'submit'"),
        ({"command": "eval", "args": ["{shard}"]}, "args: found {shard}.*`array`"),
    ],
)
def test_invalid_stage_settings_are_rejected(stage: dict[str, Any], message: str) -> None:
    (found,) = problems(tree(only=stage))
    assert re.match(f"stages.only.{message}", found)


def test_names_must_be_valid_directory_names() -> None:
    assert problems(tree(**{"../up": {"command": "eval"}}))
    assert problems({**tree(), "name": "a/b"})


def test_a_campaign_config_is_detected_and_loaded(tmp_path: Path) -> None:
    file = tmp_path / "c.yaml"
    file.write_text(yaml.safe_dump(tree(only={"command": "eval"})))
    assert kind_of(file) == "campaign"
    assert load(CampaignConfig, file, ["stages.only.array=3"]).stages["only"].array == 3


def test_a_site_profile_is_merged_and_validated(tmp_path: Path) -> None:
    run, site = tmp_path / "run.yaml", tmp_path / "site.yaml"
    run.write_text("steps: 3\ncluster: {nodes: 2, environment: {A: a}}")
    site.write_text("cluster: {partition: gpu, environment: {B: b}}")
    found = load_cluster(str(run), str(site))
    assert (found.nodes, found.partition, found.environment) == (2, "gpu", {"A": "a", "B": "b"})
    site.write_text("cluster:  # nodes: 2")
    with pytest.raises(ConfigError, match=r"cluster: .*null.*mapping"):
        load_cluster(None, str(site))
