"""The steps that give an earlier `recover` or `specialize` the decisions that today's expects.

They follow the steps of `migration`, under the same lock. Each can be repeated.
"""

import json
from dataclasses import replace

from megadistill.common.utils.atomic import write_atomic
from megadistill.common.utils.hashing import content_hash, fingerprint
from megadistill.common.utils.json_files import read_json
from megadistill.config.pipelines import RecoverConfig, SpecializeConfig
from megadistill.migrations.directories.format_5_pipelines import SEARCH_PLANS, survey
from megadistill.models.convert.model_card import CARD_FILE
from megadistill.models.weights.adjusted import SOURCE_FILE
from megadistill.recipes.pipeline.hardware.machine import DetectedHardware, gpu_of
from megadistill.recipes.pipeline.hardware.sites import PLAN, SITES, Sites, site_of
from megadistill.recipes.pipeline.inputs.domain import Domain
from megadistill.recipes.pipeline.inputs.model_pair import UNRESIZED
from megadistill.recipes.pipeline.inputs.prompting import PROMPTING, Prompting
from megadistill.recipes.pipeline.inputs.record import HEAD_START, PLAN_FILE
from megadistill.recipes.pipeline.phases import abilities
from megadistill.recipes.pipeline.report.model_directory import MANIFEST
from megadistill.recipes.pipeline.report.outcome import MODEL_DIR
from megadistill.recipes.pipeline.stages.general_kl import ESTIMATORS, ONLY_SAMPLED, KlEstimators
from megadistill.recipes.pipeline.stages.lengths import LENGTHS, SampledLengths
from megadistill.recipes.pipeline.workspace.directory import Workspace
from megadistill.trainer.planning.host_limit import requested_memory

UNKNOWN_SITE = "other hardware"
VALIDATION_SEEN = (
    "The validation rows come from the domain file. If the specialist was trained on them, its "
    "validation score is too high, which favors models that barely differ from it."
)


def record_first_site(workspace: Workspace) -> None:
    """Step 1: record the hardware, which version 0.3 left to be inferred from its plan."""
    stored = workspace.decision("machine", DetectedHardware)
    if stored is not None and not workspace.has_decided(SITES):
        is_same = _is_same_hardware(workspace, stored)
        workspace.store(SITES, Sites((site_of(workspace.config) if is_same else UNKNOWN_SITE,)))


def add_memory_to_sites(workspace: Workspace) -> None:
    """Step 2: add the requested memory to the name of the hardware, as since version 0.5."""
    config = workspace.config
    sites = workspace.decision(SITES, Sites)
    limit = requested_memory(config.cluster) if config.slurm else None
    if sites is None or not limit or workspace.has_decided("rules"):  # Version 0.5 added `rules`.
        return
    site = site_of(config)
    without_memory = site.replace(f" and {limit.gib:.0f} GiB", "")
    names = tuple(site if name == without_memory else name for name in sites.names)
    workspace.store(SITES, replace(sites, names=names))


def record_skipped_phases(workspace: Workspace) -> None:
    """Step 3: record that version 0.3 planned without lengths, probes and the full KL."""
    if not any(map(workspace.has_decided, (PLAN, *SEARCH_PLANS))):
        return
    workspace.decided(LENGTHS, SampledLengths, SampledLengths)
    if isinstance(workspace.config, RecoverConfig):
        workspace.decided(abilities.DECISION, abilities.AbilityPlan, abilities.AbilityPlan)
    if workspace.has_output("measure"):
        workspace.decided(ESTIMATORS, KlEstimators, lambda: ONLY_SAMPLED)


def record_prompting(workspace: Workspace) -> None:
    """Step 4: keep the plain prompts with which version 0.4 and earlier measured the models."""
    if isinstance(workspace.config, RecoverConfig) and workspace.has_decided("domain"):
        workspace.decided(PROMPTING, Prompting, Prompting)


def note_seen_validation_rows(workspace: Workspace) -> None:
    """Step 5: add a caveat if version 0.3 validated on the domain file in spite of a test file."""
    config = workspace.config
    if not (isinstance(config, RecoverConfig) and config.domain and config.domain.test):
        return
    domain = workspace.decision("domain", Domain)
    if domain is None or not domain.has_answers or domain.is_validated_on_test:
        return
    if VALIDATION_SEEN not in domain.caveats:
        workspace.store("domain", replace(domain, caveats=(VALIDATION_SEEN, *domain.caveats)))


def forget_unrequested_rewriter(workspace: Workspace) -> None:
    """Step 6: forget the rewriter that the method `auto` chose by itself up to version 0.5."""
    config = workspace.config
    if isinstance(config, SpecializeConfig) and not config.asks_for_raft:
        workspace.forget("rewriter")


def list_earlier_models(workspace: Workspace) -> None:
    """Step 7: list the models of versions 0.3 to 0.5, before today's phases replace theirs."""
    if any(map(workspace.has_decided, SEARCH_PLANS)) and not workspace.has_decided(HEAD_START):
        workspace.store(HEAD_START, survey(workspace))


def record_mixture_key(workspace: Workspace) -> None:
    """Step 8: store the hash in the names of the mixture's files, which 0.6 and 0.7 computed."""
    file = workspace.root / PLAN_FILE
    plan = read_json(file) or {}
    sizes = plan.get("mixture")
    if sizes is None or "key" in sizes:
        return
    stored = workspace.decision(abilities.DECISION, abilities.AbilityPlan)
    names = [one.name for one in stored.rows.files] if stored else []
    # If version 0.7 has planned again, `released` holds the sizes as 0.6 stored them.
    sizes["key"] = content_hash([sizes.get("released") or sizes, names])[:8]
    sizes.pop("released", None)
    write_atomic(file, json.dumps(plan, indent=1))


def add_card_to_manifest(workspace: Workspace) -> None:
    """Step 9: list the card among the returned model's own files, which version 0.3 did not."""
    model = workspace.root / MODEL_DIR
    card = model / CARD_FILE
    manifest = read_json(model / MANIFEST) if card.is_file() and not model.is_symlink() else None
    if manifest and CARD_FILE not in manifest:
        manifest[CARD_FILE] = fingerprint(card)
        write_atomic(model / MANIFEST, json.dumps(manifest, indent=1))


def record_unresized_models(workspace: Workspace) -> None:
    """Step 10: keep the models as they are, since version 0.3 planned without resizing them."""
    if workspace.has_decided("plan") and not any(workspace.models.glob(f"*/{SOURCE_FILE}")):
        workspace.store(UNRESIZED, True)


STEPS = (
    record_first_site,
    add_memory_to_sites,
    record_skipped_phases,
    record_prompting,
    note_seen_validation_rows,
    forget_unrequested_rewriter,
    list_earlier_models,
    record_mixture_key,
    add_card_to_manifest,
    record_unresized_models,
)


def _is_same_hardware(workspace: Workspace, stored: DetectedHardware) -> bool:
    """Return whether the hardware that version 0.3 detected and planned for is the present one."""
    config = workspace.config
    if bool(stored.hardware.cores) == config.on_gpu:
        return False
    if config.on_gpu and gpu_of(config).hardware.memory < stored.hardware.memory:
        return False
    plan = read_json(workspace.root / "decisions" / "plan.json") or {}
    layouts = [plan["fit"]] if "fit" in plan else plan.get("fits", {}).values()
    size = {"nodes": config.cluster.nodes, "gpus_per_node": config.cluster.gpus_per_node}
    return all(one["overrides"][f"cluster.{key}"] == size[key] for one in layouts for key in size)
