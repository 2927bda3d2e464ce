"""Every name that the README and manual of 0.7 or 0.8 show still exists."""

import ast
import re
import textwrap
from importlib import import_module

import pytest

from tests.migrations.documented_names import ROOT, exists, keys_in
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
    "key PLAIN_TEXT": "PLAIN_TEXT",
    "key clear_losses": "scores",
    "key closest_dir": "Outcome.closest_dir",
    "key context_use": "context_use",
    "key domain_in_contexts": "domain_in_contexts",
    "key ordinary_answers": "ordinary_answers",
}
"""A name that no longer exists -> its spelling in the changelog, which has the upgrade step."""
REMOVED_FROM_MODULES = """algorithms.Algorithm algorithms.Camopd config.config_schema config.dump_config
    config.load_config config.parse_config head.Divergences head.HeadScores head.NllStatistics
    head.forward_kl head.jsd head.mass head.reverse_kl losses.TeacherTopK losses.TopKStatistics
    losses.forward_kl_loss losses.gkd_loss losses.reverse_kl_loss losses.teacher_top_k
    losses.topk_temperature_kl launch.submit.verb submit.verb run_here.source"""
REMOVED |= {
    f"python megadistill.{path}": path.rpartition(".")[2] for path in REMOVED_FROM_MODULES.split()
}
REMOVED |= {
    f"python megadistill.algorithms.Mopd.{name}": "Mopd(branches, importance, period)"
    for name in ("importance", "period", "top_k")
}
REMOVED |= {f"python megadistill.algorithms.Raft.{name}": "Raft" for name in ("data", "top_k")}
REMOVED |= {
    name: "cluster.separate_jobs"
    for name in snapshot("0.7", "names")
    if name.endswith(":cluster.separate_jobs")
}
RENAMED = re.compile(
    r"setting \w+:(?:[\w.*]+[.=])?(verb|signals|most_holes|give_up_alike|figures|mirror"
    r"|dealing|turns|publish|carry\.most|evaluate\.probe)\b.*"
)
"""Matches the settings of which only another spelling is left, with those inside them."""
REMOVED |= {
    name: match[1]
    for name in snapshot("0.7", "names")
    if (match := RENAMED.fullmatch(name)) and not exists(name)
}
REMOVED_SINCE = {"0.7": REMOVED, "0.8": {}}


@pytest.mark.parametrize("release", REMOVED_SINCE)
def test_every_documented_name_exists_unless_the_changelog_explains_it(release):
    removed = {k: v for since in REMOVED_SINCE.values() for k, v in since.items()}
    names = set(snapshot(release, "names"))
    missing = {name for name in names if not exists(name)}
    # The members of a Python name are removed with it.
    members = {name for name in missing if name.rpartition(".")[0] in missing}
    assert missing - members <= removed.keys()
    assert REMOVED_SINCE[release].keys() <= missing
    changes = (ROOT / "CHANGELOG.md").read_text().partition(f"\n## {release}")[0]
    spellings = {removed[name] for name in missing & removed.keys()}
    assert [one for one in spellings if not re.search(f"[`.]{re.escape(one)}`", changes)] == []


@pytest.mark.parametrize(
    "name",
    [
        "command eval run --wait",
        "setting run:data.pools.*.turns=all",
        "python megadistill.Run.wait",
        "python megadistill.Run.wait.timeout_s",
        "python megadistill.Outcome.model_dir",
        "python megadistill.algorithms.Mopd.select_shard",
        "file slurm/camopd_medical.sh",
        "key MEGADISTILL_CACHE",
        "key grad_norm",
    ],
)
def test_each_kind_of_name_is_recorded_and_its_loss_would_be_noticed(name):
    assert name in snapshot("0.8", "names")
    assert not exists(f"{name}x")


def test_a_name_is_not_found_in_another_owner_or_in_the_migrations():
    assert exists("python megadistill.launch.rundir.RunDir.load_config")
    assert not exists("python megadistill.config.load_config")
    assert not exists("key load_config")
    assert not exists("key give_up_alike")


def test_comments_docstrings_and_messages_hold_no_keys():
    code = """
        class Row:
            'The row of a_docstring.'
            a_field: int  # a_comment

            def a_method(self, a_parameter):
                log("found a_message", {"time/a_metric": 1})
    """
    assert set(keys_in(ast.parse(textwrap.dedent(code)))) == {"a_field", "a_metric"}


EXPORTED = {
    "config": """KINDS CampaignConfig ConfigError DiagnosisConfig EvaluateConfig FitConfig KindName
        MixtureConfig PrepareConfig PromptsConfig QuestionsConfig RecipeEvalConfig RecoverConfig
        RefineConfig RunConfig SpecializeConfig StudyConfig cache_dir dump first_day json_schema
        kind_of load parse read_tree resolve_path""",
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
