"""The last steps of `migration`, which only evaluations and refinements have.

They are apart because they import the inference code, which runs and campaigns do not need.
"""

from pathlib import Path

from megadistill.migrations.directories.format_1_shards import keep_measured_rows
from megadistill.migrations.files.migration import migrate
from megadistill.migrations.settings.formats import read_format


def migrate_staged(root: Path) -> None:
    """Migrate the directory of an evaluation or a refinement. The caller must hold its lock."""
    migrate(root, (reopen_answers, keep_diagnosis))


def reopen_answers(root: Path) -> None:
    """Step 6: mark the answers of an evaluation that were misread, so that they are retried."""
    if (root / "stages" / "generate").is_dir():
        from megadistill.migrations.files.format_7_answers import reopen_misread_answers  # noqa: PLC0415 - it imports the evaluation

        reopen_misread_answers(root)


def keep_diagnosis(root: Path) -> None:
    """Step 7: keep the rows by which the statistics of a refinement of format 1 are recognized."""
    if read_format(root) is None:
        keep_measured_rows(root)
