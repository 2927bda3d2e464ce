"""The manual is accurate: its commands, settings, files, messages and links exist."""

import ast
import itertools
import os
import re
import runpy
import shlex
import subprocess
import sys
import tomllib
from collections import Counter
from functools import cache
from pathlib import Path

import pytest

from megadistill.commands.cli.application import check_words
from megadistill.commands.cli.check import problem_of
from megadistill.config import KINDS, json_schema

ROOT = Path(__file__).parents[2]
DOCS = ROOT / "docs"
RESULTS = ROOT / "results"
MANUAL = sorted(DOCS.glob("*.md"))
PAGES = [
    *MANUAL,
    *sorted(RESULTS.rglob("*.md")),  # A source distribution has no results.
    ROOT / "README.md",
    ROOT / "configs/README.md",
    ROOT / "slurm/README.md",
    ROOT / "tools/README.md",
]
FOLDERS = ("configs", "containers", "docs", "megadistill", "results", "slurm", "tests", "tools")
for_each_page = pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))


def read(path):
    return path.read_text(encoding="utf-8")


def strings_in_the_source():
    """Return every string in the package, and the text of the shell scripts."""
    strings = [
        node.value
        for file in (ROOT / "megadistill").rglob("*.py")
        for node in ast.walk(ast.parse(read(file)))
        if isinstance(node, ast.Constant) and isinstance(node.value, str)
    ]
    scripts = [*ROOT.glob("slurm/*.sh"), *ROOT.glob("tools/*.sh")]
    return "\n".join([*strings, *map(read, scripts)])


def has_key(schema, definitions, path):
    """Return whether a JSON schema allows the nested keys in `path`."""
    if not path:
        return True
    if "$ref" in schema:
        return has_key(definitions[schema["$ref"].rpartition("/")[2]], definitions, path)
    if options := schema.get("anyOf") or schema.get("oneOf"):
        return any(has_key(option, definitions, path) for option in options)
    children = [
        schema.get("properties", {}).get(path[0], schema.get("additionalProperties")),
        *schema.get("patternProperties", {}).values(),
        schema.get("items") if path[0].isdigit() else None,
    ]
    if schema.get("additionalProperties") is True:  # A stage's own config, for example.
        return True
    return any(
        isinstance(child, dict) and has_key(child, definitions, path[1:]) for child in children
    )


def prose(page):
    """Return the text of a page without its code blocks."""
    return re.sub(r"^```.+?^```$", "", read(page), flags=re.MULTILINE | re.DOTALL)


@cache
def anchors(page):
    """Return the anchors that GitHub gives a page's headings. It numbers repeated ones."""
    counts = Counter()
    for heading in re.findall(r"^#+ (.+)", prose(page), re.MULTILINE):
        text = re.sub(r"\]\([^)]*\)", "", heading.lower())
        counts[re.sub(r"[^\w -]", "", text).replace(" ", "-")] += 1
    return {*counts, *(f"{name}-{i}" for name, count in counts.items() for i in range(1, count))}


def resolves(link, page):
    """Return whether a relative link on a page leads to a file, and to a heading if it names one."""
    path, _, anchor = link.partition("#")
    target = Path(os.path.normpath(page.parent / path)) if path else page
    if target.is_relative_to(RESULTS) and not RESULTS.exists():
        return True
    return target.exists() and (not anchor or anchor in anchors(target))


def repository_files(*patterns):
    """Return the matching files at the root and in `FOLDERS`."""
    return sorted(
        file
        for pattern in patterns
        for files in (ROOT.glob(pattern), *((ROOT / name).rglob(pattern) for name in FOLDERS))
        for file in files
    )


@pytest.fixture(scope="module")
def schemas():
    return [json_schema(model) for model in KINDS.values()]


@for_each_page
def test_the_settings_that_a_page_names_exist(page, schemas):
    sections = {key for schema in schemas for key in schema["properties"]}
    sections.remove("tokens")  # A fit's is a number. The pages mean the section of an algorithm.
    names = re.findall(r"`([a-z_]+(?:\.[a-z_0-9]+)+)[`:=]", read(page))
    keys = [
        name.split(".")
        for name in names
        if name.partition(".")[0] in sections
        and name != "tokenizer.model"
        and not re.search(r"\.(py|sh|yaml|jsonl?|md|txt|conf|safetensors)$", name)
    ]
    unknown = [
        ".".join(key)
        for key in keys
        if not any(has_key(schema, schema["$defs"], key) for schema in schemas)
    ]
    assert unknown == []


@for_each_page
def test_the_commands_that_a_page_shows_parse(page):
    blocks = re.findall(r"^```bash\n(.+?)^```$", read(page), re.MULTILINE | re.DOTALL)
    script = "".join(blocks).replace("\\\n", " ")
    for arguments in re.findall(r"(?:^|&& )megadistill ([^&>\n]+)", script, re.MULTILINE):
        check_words(arguments, shlex.split(arguments, comments=True))


@for_each_page
def test_the_repository_files_that_a_page_names_exist(page):
    pattern = r"(?<![\w/])(?:configs|slurm|tools|tests|megadistill)/[a-z0-9_/]+\.(?:yaml|sh|py)\b"
    created_by_the_reader = {"configs/clusters/_mysite.yaml", "slurm/site.sh"}
    names = set(re.findall(pattern, read(page))) - created_by_the_reader
    assert [name for name in names if not (ROOT / name).exists()] == []


def test_every_relative_link_resolves_in_a_checkout():
    broken = [
        f"{page.relative_to(ROOT)}: {link}"
        for page in repository_files("*.md")
        for link in re.findall(r"\]\((?!https?:)([^)\s]+)\)", re.sub(r"`[^`\n]+`", "", prose(page)))
        if not resolves(link, page)
    ]
    assert not broken, "\n".join(broken)


def test_the_pages_that_source_configs_and_scripts_name_exist():
    pattern = r"(?<![\w/.])(?:docs|results)/[\w/-]+\.md(?:#[\w-]+)?"
    broken = [
        f"{file.relative_to(ROOT)}: {link}"
        for file in repository_files("*.py", "*.yaml", "*.sh", "*.toml", "*.html")
        if not file.is_relative_to(ROOT / "tests")  # Tests make up documents with such names.
        for link in re.findall(pattern, read(file))
        if not resolves(link, ROOT / "README.md")
    ]
    assert not broken, "\n".join(broken)


def test_the_committed_reference_is_up_to_date():
    expected = runpy.run_path(str(ROOT / "tools/docs_reference.py"))["reference_pages"]()
    committed = {file.name: read(file) for file in (DOCS / "reference").iterdir()}
    stale = sorted({name for name, _ in expected.items() ^ committed.items()})
    assert stale == [], "Run `python tools/docs_reference.py`, and commit docs/reference."


def test_no_page_needs_a_site_generator_to_be_read():
    directive = re.compile(r"^ *(:::|--8<--|!!!) ", re.MULTILINE)
    assert [page.name for page in MANUAL if directive.search(read(page))] == []


def test_the_readme_lists_every_page():
    listed = re.findall(
        r"\]\(docs/(\S+?\.md)\)", read(ROOT / "README.md").split("## Documentation")[1]
    )
    assert sorted(listed) == [page.name for page in MANUAL]


def test_each_page_of_the_opening_path_leads_to_the_next():
    path = re.findall(r"^\| \d\. \[.+?\]\(docs/(\S+)\)", read(ROOT / "README.md"), re.MULTILINE)
    assert path
    for name, following in itertools.pairwise(path):
        assert f"]({following})" in read(DOCS / name).splitlines()[-1], name


@pytest.mark.parametrize("name", ["README.md", "mkdocs.yml"])
def test_a_front_page_opens_with_the_description_of_the_package(name):
    description = tomllib.loads(read(ROOT / "pyproject.toml"))["project"]["description"]
    assert description.rstrip(".") in "".join(read(ROOT / name).splitlines()[:3])


def test_the_configuration_page_lists_every_kind():
    text = read(DOCS / "configuration.md")
    assert [kind for kind in KINDS if f"| `{kind}` |" not in text] == []


def test_the_source_tree_names_existing_modules_and_every_package():
    text = read(DOCS / "extending.md")
    names = re.findall(r"`([a-z_0-9/]+(?:\.py|/))`", text)
    parent = ""
    for indent, name in re.findall(r"^( {2}| {4})(\w+(?:\.py|/)) ", text, re.MULTILINE):
        if len(indent) == 2:
            parent = name
        names.append(name if len(indent) == 2 else parent + name)
    package = ROOT / "megadistill"
    assert [name for name in names if not (package / name).exists()] == []
    assert {f"{file.parent.name}/" for file in package.glob("*/__init__.py")} <= set(names)


def test_the_messages_that_the_page_on_running_quotes_are_in_the_source():
    fragments = re.findall(r"“(.+?)”", " ".join(read(DOCS / "running.md").split()))
    source = strings_in_the_source()
    assert fragments
    assert [fragment for fragment in fragments if fragment not in source] == []


@pytest.mark.parametrize("pages", ["camopd.md slurm.md", "evaluation.md", "recipes.md"])
def test_the_example_configurations_are_valid(pages, tmp_path, monkeypatch):
    text = "".join(read(DOCS / page) for page in pages.split())
    pattern = r'^```yaml title="(.+?)"\n(.+?)^```$'
    files = dict(re.findall(pattern, text, re.MULTILINE | re.DOTALL))
    assert files
    for name, content in files.items():
        (tmp_path / name).write_text(content)
    (tmp_path / "configs").symlink_to(ROOT / "configs")
    monkeypatch.chdir(tmp_path)
    assert {name: problem_of(name, with_models=False) for name in files} == dict.fromkeys(files)


@pytest.mark.slow
@pytest.mark.integration
def test_the_site_builds_without_a_warning(tmp_path):
    command = [sys.executable, "-m", "mkdocs", "build", "--strict", "--site-dir", str(tmp_path)]
    built = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert built.returncode == 0, built.stderr
    assert "micro_batch_tokens" in read(tmp_path / "reference/run/index.html")
    assert "--dry-run" in read(tmp_path / "reference/cli/index.html")
    assert "tools/quickstart.sh" in read(tmp_path / "index.html")
