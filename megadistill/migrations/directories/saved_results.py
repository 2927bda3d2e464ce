"""Plans a study so that it recognizes the results that an earlier release saved.

The hash of a saved result covers the commands of the shared stages. Some of these had two names,
and a `results_dir` does not say which was used, so each combination is tried.
"""

import itertools
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path

from megadistill.common.utils.json_files import read_json
from megadistill.config import StudyConfig
from megadistill.config.stored_split import Split
from megadistill.evaluate.study.evaluations import scores_digest
from megadistill.evaluate.study.scores import read_scores, scores_file
from megadistill.evaluate.study.work import Study, campaign_of
from megadistill.launch.workflow.campaign import Campaign
from megadistill.launch.workflow.stages import BEGUN
from megadistill.migrations.directories.format_3_hashes import with_sampled_hashes
from megadistill.migrations.files.stored_commands import StoredCommands
from megadistill.migrations.settings.renamed_commands import earlier_name
from megadistill.migrations.settings.stored_yaml import read_as_stored

MAX_SPELLINGS = 64
"""The number of combinations that are tried. The first gives every stage its earlier name."""


def open_study(source: str | Path, overrides: Sequence[str] = ()) -> Study:
    """Load a study from its config file or its directory, without changing anything."""
    study = Study.load(source, overrides)
    if study.config.kept is None:
        return replace(study, campaign=with_sampled_hashes(study.campaign))
    return replace(study, campaign=_plan(study.config, study.config.kept))


def _plan(study: StudyConfig, results_dir: Path) -> Campaign:
    """Plan the campaign of a study, with the split and the hashes of its saved results."""
    config = campaign_of(study)
    split: Split | None = "id" if _is_split_by_id(results_dir) else None
    campaign = with_sampled_hashes(Campaign.of(config, split, results_dir))
    spellings = list(itertools.islice(_earlier_spellings(study), MAX_SPELLINGS))
    if not spellings or not _refuses_results(study, campaign, results_dir):
        return campaign
    for lines in spellings:
        commands = StoredCommands(campaign.root, lines)
        earlier = with_sampled_hashes(Campaign.of(config, split, results_dir, commands))
        if not _refuses_results(study, earlier, results_dir):
            return earlier
    return campaign


def _is_split_by_id(results_dir: Path) -> bool:
    """Return whether 0.2, which did not store the split, saved any of a study's results."""
    saved = map(read_as_stored, results_dir.glob("*/config.yaml"))
    return any("split" not in tree.get("data", {}) for tree in saved)


def _earlier_spellings(study: StudyConfig) -> Iterator[dict[str, list[str]]]:
    """Yield each set of shared stages that may have had another command, with those lines."""
    lines = [
        (name, [command, *stage.args])
        for name, stage in study.before.items()
        if (command := earlier_name(stage.command))
    ]
    for size in range(len(lines), 0, -1):
        yield from map(dict, itertools.combinations(lines, size))


def _refuses_results(study: StudyConfig, campaign: Campaign, results_dir: Path) -> bool:
    """Return whether the first saved run, or else the first saved scores, have another hash."""
    for name in study.runs():
        if record := read_json(results_dir / name / BEGUN):
            return bool(record != {"digest": campaign.plans[name].digest})
    for subject in study.subjects():
        if scores := read_scores(scores_file(results_dir, subject)):
            return scores.digest != scores_digest(study, campaign, subject)
    return False
