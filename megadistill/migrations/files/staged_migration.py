"""The last steps of `migration`, which only evaluations and refinements have.

They are apart because they import the code that reads replies, which launching a run must not load.
"""

from pathlib import Path

from megadistill.migrations.files.format_1_refinement import keep_measured_rows
from megadistill.migrations.files.format_7_answers import reopen_misread_answers
from megadistill.migrations.files.migration import migrate
from megadistill.migrations.settings.formats import is_before, read_format


def migrate_staged(root: Path) -> None:
    """Migrate the directory of an evaluation or a refinement. The caller must hold its lock."""
    migrate(root, (reopen_answers, keep_diagnosis))


def reopen_answers(root: Path) -> None:
    """Step 8: mark the answers of an evaluation that were misread, so that they are retried."""
    if is_before(root, 8) and (root / "stages" / "generate").is_dir():
        reopen_misread_answers(root)


def keep_diagnosis(root: Path) -> None:
    """Step 9: keep the rows by which the statistics of a refinement of format 1 are recognized."""
    if read_format(root) is None:
        keep_measured_rows(root)
