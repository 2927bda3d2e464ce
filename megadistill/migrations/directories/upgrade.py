"""The functions through which commands open campaigns, studies and shards of any format."""

import json
from collections.abc import Sequence
from pathlib import Path

from megadistill.common.utils.atomic import write_atomic
from megadistill.launch.allowed_paths import check_root
from megadistill.launch.workflow import records, shards
from megadistill.launch.workflow.campaign import Campaign
from megadistill.migrations.directories import format_1_campaign, format_1_shards
from megadistill.migrations.directories.format_3_hashes import with_sampled_hashes
from megadistill.migrations.settings.formats import CURRENT_FORMAT, FormatError


def read_plan(root: Path) -> records.StagesRecord:
    """Read the list of a directory's stages without changing anything, whatever its format."""
    if format_1_campaign.is_format_1(root):
        stages = format_1_campaign.stage_records(root)
        return records.StagesRecord(directory=Path.cwd(), stages=stages)
    return records.read_plan(root)


def open_campaign(source: str | Path, overrides: Sequence[str] = ()) -> Campaign:
    """Load a campaign from its config file or its directory, without changing anything."""
    return with_sampled_hashes(Campaign.load(source, overrides))


def upgrade_campaign(campaign: Campaign) -> None:
    """Make the stages that 0.1 began or finished count. Call it before the campaign begins."""
    check_root("runs_dir", campaign.root)
    if campaign.root.exists():
        with campaign.writing():
            format_1_campaign.upgrade(campaign)


def run_shard(path: Path) -> None:
    """Run one try of a shard, which 0.1 may have computed in part."""
    folder = shards.ShardFolder(path)
    if not folder.done_file.exists() and folder.read().get("format") != CURRENT_FORMAT:
        raise FormatError(
            f"{path}: another release of megadistill submitted this shard. Run the command that "
            "submitted it again, which keeps the finished work."
        )
    shards.run_shard(path, _reuse)
    folder.imported_rows_file.unlink(missing_ok=True)


def _reuse(output: Path, arguments: shards.ShardArguments) -> bool:
    if rows := format_1_shards.reusable_rows(output):
        write_atomic(shards.ShardFolder(output.parent).imported_rows_file, json.dumps(rows))
    return format_1_shards.reuse_output(output, arguments)
