"""The Python examples in the README and manual of 0.7 and 0.8, stored exactly as shown."""

import json
import re
import textwrap

from tests.migrations.support import FIXTURES, snapshot

KINDS = {
    "test of the repository": r"^from tests\.",
    "script": r"sys\.argv",
    "pipeline": r"megadistill\.recover\(",
    "outcome": r"Outcome\.read\(",
    "fit": r"megadistill\.fit\(",
    "submission": r"\b(submit|map_array)\(",
    "rollout log": r"read_parquet\(",
    "samples": r"run\.samples\(",
    "extension": r"^(def|class) ",
}
"""An example is of the first kind whose pattern it has."""
_BLOCK = re.compile(r"^ *```python[^\n]*\n(.*?)^ *```", re.MULTILINE | re.DOTALL)


def write_examples(version, source):
    """Store page -> its examples, from the release's files in `source`."""

    def code_of(block):
        included = re.match(r'--8<-- "(.+)"', block)
        return (source / included[1]).read_text() if included else textwrap.dedent(block)

    pages = {
        str(page.relative_to(source)): [code_of(block).splitlines() for block in blocks]
        for page in [source / "README.md", *sorted(source.glob("docs/**/*.md"))]
        if (blocks := _BLOCK.findall(page.read_text()))
    }
    (FIXTURES / f"{version}-examples.json").write_text(json.dumps(pages, indent=1) + "\n")


def kind_of(code):
    return next(kind for kind, pattern in KINDS.items() if re.search(pattern, code, re.MULTILINE))


def of_kind(kind, releases=("0.7", "0.8")):
    """List the distinct examples, in the order of their pages."""
    codes = (
        "\n".join(lines) + "\n"
        for release in releases
        for blocks in snapshot(release, "examples").values()
        for lines in blocks
    )
    return [code for code in dict.fromkeys(codes) if kind_of(code) == kind]


def run(code, variables=None):
    """Run an example, and return its variables."""
    variables = {} if variables is None else variables
    exec(compile(code, "<example>", "exec"), variables)
    return variables
