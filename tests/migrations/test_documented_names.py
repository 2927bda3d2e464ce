"""Every name that the last release's README and manual show still exists."""

import re
from importlib import import_module

import pytest

from tests.migrations.documented_names import ROOT, exists
from tests.migrations.support import snapshot

REMOVED = {
    "command campaign cancel": "campaign cancel",
    "command campaign cancel --local": "campaign cancel",
    "command campaign status": "campaign status",
    "command campaign status --local": "campaign status",
    "command convert hf --keep": "convert hf --keep",
    "command convert megatron --keep": "convert megatron --keep",
    "command convert megatron --model": "convert megatron --model",
    "command eval run --output": "eval run --output",
    "command probe": "probe",
    "python megadistill.Outcome.closest_dir": "Outcome.closest_dir",
    "python megadistill.Outcome.omitted": "Outcome.omitted",
    "setting run:algorithm.selection=kept_graph": "algorithm.selection: kept_graph",
    "setting specialize:method=all": "specialize --method all",
    "word config_schema": "config_schema",
    "word context_use": "context_use",
    "word domain_in_contexts": "domain_in_contexts",
    "word dump_config": "dump_config",
    "word forward_kl_loss": "forward_kl_loss",
    "word gkd_loss": "gkd_loss",
    "word ordinary_answers": "ordinary_answers",
    "word parse_config": "parse_config",
    "word reverse_kl_loss": "reverse_kl_loss",
    "word teacher_top_k": "teacher_top_k",
    "word topk_temperature_kl": "topk_temperature_kl",
}
"""A name that no longer exists -> its spelling in the changelog, which has the upgrade step."""
REMOVED |= {
    name: "cluster.separate_jobs"
    for name in snapshot("0.7", "names")
    if name.endswith(":cluster.separate_jobs")
}
RENAMED = re.compile(
    r"setting \w+:(?:[\w.*]+[.=])?(verb|signals|most_holes|give_up_alike|figures|mirror"
    r"|dealing|turns|publish|carry\.most|evaluate\.probe)\b.*|word (most_holes|give_up_alike)"
)
"""Matches the settings of which only another spelling is left, with those inside them."""
REMOVED |= {
    name: match[1] or match[2]
    for name in snapshot("0.7", "names")
    if (match := RENAMED.fullmatch(name)) and not exists(name)
}


def test_every_documented_name_exists_unless_the_changelog_explains_it():
    missing = {name for name in snapshot("0.7", "names") if not exists(name)}
    assert missing == REMOVED.keys()
    since = (ROOT / "CHANGELOG.md").read_text().partition("\n## 0.7")[0]
    assert [spelling for spelling in REMOVED.values() if f"`{spelling}`" not in since] == []


@pytest.mark.parametrize(
    "name",
    [
        "command eval run --wait",
        "setting run:data.pools.*.turns=all",
        "python megadistill.Run.wait",
        "python megadistill.Outcome.model_dir",
        "file slurm/camopd_medical.sh",
        "word MEGADISTILL_CACHE",
    ],
)
def test_each_kind_of_name_is_recorded_and_its_loss_would_be_noticed(name):
    assert name in snapshot("0.7", "names")
    assert not exists(f"{name}x")


EXPORTED = {
    "config": """KINDS CampaignConfig ConfigError DiagnosisConfig EvaluateConfig FitConfig KindName
        PrepareConfig PromptsConfig QuestionsConfig RecoverConfig RefineConfig RunConfig
        SpecializeConfig StudyConfig cache_dir dump first_day json_schema kind_of load parse
        read_tree resolve_path""",
    "launch": "Submitted run_here run_under_slurm submit",
    "algorithms": "Mopd OnPolicy Selection Sft Supervised make_algorithm",
    "losses": """Loss LossInputs answer_conditioned by_branch cross_entropy full_vocabulary
        masked_cross_entropy per_token policy_gradient policy_gradient_and top_k with_logprobs""",
    "head": "Divergence VocabularyHead divergences logprobs score weighted_divergence weighted_nll",
}
"""`__all__` of the packages that the last release's manual calls public."""


@pytest.mark.parametrize("package", EXPORTED)
def test_a_public_package_exports_the_names_of_the_last_release(package):
    module = import_module(f"megadistill.{package}")
    names = EXPORTED[package].split()
    assert set(names) <= set(module.__all__)
    assert all(hasattr(module, name) for name in names)
