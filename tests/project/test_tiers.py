"""Each tier runs its own tests, and unit tests start no processes."""

import re
import subprocess
import sys

import pytest

from tests.tiers import TESTS, is_in_part

SUITE = """
import pytest
from tests.helpers.shared_jobs import needed_jobs
from tests.tiers import in_tiers

@pytest.fixture(scope="module")
def computed(request):
    for parameters in needed_jobs(request)["job"]:
        print(f"<{parameters['case']}>")

def test_unit():
    print("<unit>")

@pytest.mark.integration
@pytest.mark.needs("job")
@pytest.mark.parametrize(
    "case", [pytest.param("one", marks=pytest.mark.core), *in_tiers(["two", "six"], extended=["six"])]
)
def test_case(case, computed):
    pass
"""


@pytest.mark.integration
@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("", "unit one"),
        ("--rest", "two"),
        ("--fast", "unit"),
        ("--all", "unit one two six"),
        ("test_suite.py", "unit one two"),
        ("-k two", "two"),
    ],
)
def test_a_shared_fixture_computes_only_the_selected_cases(tmp_path, arguments, expected):
    (tmp_path / "test_suite.py").write_text(SUITE)
    printed = subprocess.check_output(
        [sys.executable, "-m", "pytest", "-sq", "-p", "tests.tiers", *arguments.split()],
        cwd=tmp_path,
        env={"PYTHONPATH": str(TESTS.parent), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        text=True,
    )
    assert re.findall(r"<(\w+)>", printed) == expected.split()


def test_every_file_is_in_exactly_one_part():
    files = sorted(str(file.relative_to(TESTS)) for file in TESTS.rglob("test_*.py"))
    parts = [[file for file in files if is_in_part(file, f"{n}/3")] for n in (1, 2, 3)]
    assert all(parts)
    assert sorted(file for part in parts for file in part) == files
    for wrong in ("0/3", "4/3", "3"):
        with pytest.raises(pytest.UsageError, match=wrong):
            is_in_part(files[0], wrong)


def test_a_unit_test_cannot_start_a_process(tmp_path):
    with pytest.raises(pytest.fail.Exception, match="integration"):
        subprocess.run(["touch", tmp_path / "started"], check=True)
    assert not (tmp_path / "started").exists()


@pytest.mark.integration
def test_an_integration_test_can_start_a_process(tmp_path):
    subprocess.run(["touch", tmp_path / "started"], check=True)
    assert (tmp_path / "started").exists()
