"""Hooks with which `mkdocs serve` shows the manual, whose pages are written to be read in a checkout."""

import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

README = Path(__file__).resolve().parents[1] / "README.md"
RELATIVE_LINK = re.compile(r"\]\((?!https?:|#)")
LINK_OUT_OF_DOCS = re.compile(r"\[([^\]]+)\]\(\.\./([^)#]+)[^)]*\)")


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Make the README the home page."""
    text = RELATIVE_LINK.sub("](../", README.read_text(encoding="utf-8"))
    files.append(File.generated(config, "index.md", content=text.replace("](../docs/", "](")))
    return files


def on_page_markdown(markdown: str, page: Page, **_: object) -> str:
    """Replace each link that leaves `docs/` with its text and the file's path."""
    if page.file.src_uri.startswith("reference/"):
        return markdown
    return LINK_OUT_OF_DOCS.sub(r"\1 (`\2` in the repository)", markdown)
