"""What the distribution says of itself: one version everywhere, a licence, types."""

import re
import tomllib
from pathlib import Path

import pytest
import yaml

import megadistill
from megadistill.commands.cli import main

ROOT = Path(__file__).parents[2]


def test_the_version_matches_the_citation_and_changelog() -> None:
    citation = yaml.safe_load((ROOT / "CITATION.cff").read_text(encoding="utf-8"))
    assert str(citation["version"]) == megadistill.__version__
    changes = (ROOT / "CHANGELOG.md").read_text(encoding="utf-8")
    assert re.search(r"^## (\d\S+)", changes, re.MULTILINE)[1] == megadistill.__version__


def test_the_license_matches_the_metadata() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    citation = yaml.safe_load((ROOT / "CITATION.cff").read_text(encoding="utf-8"))
    assert project["license"] == citation["license"] == "Apache-2.0"
    assert (
        "Apache License\n                           Version 2.0" in (ROOT / "LICENSE").read_text()
    )


def test_the_help_the_package_and_its_metadata_have_one_description(capsys) -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    citation = yaml.safe_load((ROOT / "CITATION.cff").read_text(encoding="utf-8"))
    assert project["description"] == citation["abstract"] == megadistill.__doc__.splitlines()[0]
    with pytest.raises(SystemExit):
        main(["--help"])
    assert project["description"] in " ".join(capsys.readouterr().out.split())


NEVER = re.compile(
    r"\b(pickle\.loads?|torch\.load|yaml\.(unsafe_|full_)?load\(text\)|os\.system|eval|exec)\(|"
    r"trust_remote_code(?!=False)|shell=True|verify=False"
)
INSIDE_THE_SANDBOX = {"evaluate/benchmarks/livecodebench_driver.py"}
BETWEEN_TRAINER_RANKS = {
    "models/megatron/transport.py",
    "algorithms/peers.py",
    "common/utils/signing.py",
}
WEIGHTS_ONLY = {
    "models/convert/chunks.py",
    "models/megatron/checkpoint/reading.py",
}
FROM_THE_PARENT_PROCESS = {"recipes/fit/ranks.py"}


def test_pickle_and_exec_are_used_only_where_the_security_page_says() -> None:
    package = ROOT / "megadistill"
    found = {
        str(file.relative_to(package))
        for file in package.rglob("*.py")
        for line in file.read_text(encoding="utf-8").splitlines()
        if NEVER.search(line.replace("model.eval()", ""))
    }
    trusted = INSIDE_THE_SANDBOX | BETWEEN_TRAINER_RANKS | FROM_THE_PARENT_PROCESS
    assert found == trusted | WEIGHTS_ONLY
    for name in WEIGHTS_ONLY:
        lines = (package / name).read_text(encoding="utf-8").splitlines()
        assert all("weights_only=True" in line for line in lines if NEVER.search(line))
