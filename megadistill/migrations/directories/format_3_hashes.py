"""Recognizes the stages of formats 2 and 3, whose hashes only sampled large data files."""

from contextlib import suppress

from megadistill.common.utils.hashing import sampled_fingerprints
from megadistill.common.utils.json_files import read_json
from megadistill.launch.workflow.campaign import Campaign, StagePlan
from megadistill.launch.workflow.stages import BEGUN
from megadistill.migrations.settings.formats import is_before


def with_sampled_hashes(campaign: Campaign) -> Campaign:
    """Add such a stage's hash to the `aliases` of a campaign that has not been hashed yet.

    Nothing is written. The campaign stores its aliases when it begins.
    """
    if not campaign.root.is_dir() or not is_before(campaign.root, 8):
        return campaign
    with suppress(ValueError):  # The campaign reports an invalid stage itself.
        for plan in campaign.plans.values():
            if plan.config.inputs:
                needs = [need.digest for need in plan.needs]
                with sampled_fingerprints():
                    sampled = plan.digest_after(needs)
                if _was_begun_as(plan, sampled) and (whole := plan.digest_after(needs)) != sampled:
                    campaign.aliases[whole] = sampled
    return campaign


def _was_begun_as(plan: StagePlan, digest: str) -> bool:
    folder = plan.root / "stages" / plan.name
    if plan.is_gang:
        return read_json(folder / BEGUN) == {"digest": digest}
    return any((folder / "shards" / shard.key).exists() for shard in plan.shards(digest))
