"""The decisions of `specialize`, as pure functions."""

from types import SimpleNamespace

import pytest

from megadistill.config import ConfigError, SpecializeConfig, parse
from megadistill.config.matching import MatchConfig
from megadistill.recipes.pipeline.campaign import method as methods
from megadistill.recipes.pipeline.campaign.method import Method, choose_method
from megadistill.recipes.pipeline.campaign.plan import MIN_STEPS, Plan
from megadistill.recipes.pipeline.campaign.training import plain_size
from megadistill.recipes.pipeline.inputs.domain_items import TokenCounts
from megadistill.recipes.pipeline.workspace.directory import Workspace

F1 = MatchConfig(kind="token_f1")


def settings(**changes):
    domain = {"source": {"kind": "file", "path": "rows.jsonl"}}
    tree = {"base": "org/base", "output": "o", "domain": domain, "method": "raft"}
    return parse(SpecializeConfig, tree | changes)


@pytest.fixture
def choose(large_inputs, monkeypatch):
    """Choose the method for rows with this metric, by default for an 8B model."""
    base = str(large_inputs / "base")
    monkeypatch.setattr(methods, "DEFAULT_ENCODER", base)
    monkeypatch.setattr(methods, "fetch_checker", lambda _: None)

    def method(metric=F1, **changes):
        split = metric and SimpleNamespace(metric=metric)
        return choose_method(settings(**{"base": base} | changes), split)

    return method


@pytest.mark.parametrize(
    ("rows", "are_facts", "gpus", "expected"),
    [
        (2000, False, 8, (16, 375)),  # the RAFT paper's three epochs
        (16_000, False, 8, (16, 1000)),
        (16_000, False, 32, (32, 500)),  # a row for every GPU
        (6001, False, 8, (16, 376)),  # the last row too
        (400, True, 8, (16, 250)),
        (5, False, 0, (5, MIN_STEPS)),
    ],
)
def test_the_batch_and_the_steps_follow_from_the_rows(rows, are_facts, gpus, expected):
    lengths = TokenCounts(mean=10, p95=10, longest=10)
    split = SimpleNamespace(
        train=SimpleNamespace(count=rows),
        prompt_tokens=lengths,
        answer_tokens=lengths,
        prefix_tokens=0,
        has_answers=True,
        knowledge=are_facts or None,
    )
    workspace = Workspace(settings(cluster={"gpus_per_node": gpus}))
    plan = Plan(workspace=workspace, given_base="", split=split, method=Method())
    assert plain_size(plan) == expected


@pytest.mark.parametrize("mixed_use", [None, {}])
@pytest.mark.parametrize(
    ("changes", "plain", "merge"),
    [
        ({"method": "auto"}, None, None),
        ({"method": "auto", "rewriter": "org/large"}, "raft", None),
        ({"method": "raft", "refine": False}, "raft", None),
        ({"method": "sft"}, "sft", None),
        ({"method": "fit"}, "sft", "fit"),
    ],
)
def test_only_auto_and_mixed_use_train_on_the_mixture(choose, changes, plain, merge, mixed_use):
    method = choose(**changes, mixed_use=mixed_use)
    assert (method.plain, method.merge, method.rewriter) == (plain, merge, changes.get("rewriter"))
    assert len(method.runs) == (not plain or mixed_use is not None)


def test_only_a_large_base_model_rewrites_its_own_answers(choose, inputs, large_inputs):
    small = str(inputs / "base")
    assert choose().rewriter == str(large_inputs / "base")
    assert choose(base=small, rewriter="org/large").rewriter == "org/large"
    assert choose(base=small).rewriter is None
    assert "--rewriter" in choose(base=small).caveats[0]
    with pytest.raises(ValueError, match=r"--fuser: .*--rewriter"):
        choose(base=small, fuser="org/large")


@pytest.mark.parametrize("kind", ["exact_match", "numeric", "json_fields", "regex"])
def test_answers_that_are_compared_exactly_are_never_rewritten(choose, kind):
    metric = MatchConfig(kind=kind, pattern="a" if kind == "regex" else None)
    method = choose(metric, rewriter="org/large")
    assert method.rewriter is None
    assert "not scored as free text" in method.caveats[0]


def test_a_mixed_file_is_rewritten_only_on_request(choose):
    metric = MatchConfig(kind="per_row", rules=["code", "token_f1"])
    assert choose(metric).rewriter is None
    assert choose(metric, rewriter="org/large").rewriter == "org/large"


def test_answers_about_documents_are_not_rewritten(choose):
    assert choose(None, rewriter="org/large").rewriter is None


def test_a_missing_encoder_skips_the_default_refinement_with_a_reason(
    choose, monkeypatch, tmp_path
):
    monkeypatch.setattr(methods, "DEFAULT_ENCODER", str(tmp_path / "encoder"))
    method = choose()
    assert method.rewriter is None
    assert str(tmp_path / "encoder") in method.caveats[0]


def test_a_rewriter_contradicts_turning_refinement_off():
    with pytest.raises(ConfigError, match=r"rewriter.*org/large.*refine"):
        settings(rewriter="org/large", refine=False)


@pytest.mark.parametrize("method", ["fit", "sft"])
@pytest.mark.parametrize(("key", "value"), [("rewriter", "org/large"), ("max_tokens", 9)])
def test_the_settings_of_raft_contradict_a_method_without_it(method, key, value):
    with pytest.raises(ConfigError, match=rf"{key}.*{value}.*{method}"):
        settings(method=method, **{key: value})
