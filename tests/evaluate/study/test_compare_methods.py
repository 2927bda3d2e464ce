"""The comparison of methods: its grid, its scores and its report, without a real model."""

import json
from statistics import fmean

import pytest
import scipy.stats

from megadistill.config import RefineConfig, RunConfig, load
from megadistill.config.data import FileSource
from megadistill.config.loading import parse
from megadistill.config.pipelines import RecoverConfig, SpecializeConfig
from megadistill.evaluate.protocol import Item
from megadistill.evaluate.respondent import Reply, Respondent
from tests.helpers.chat_templates import chat_tokenizer
from tests.inference.scripted import ScriptedEngine
from tools.compare_methods.__main__ import DEFAULTS
from tools.compare_methods.config import ComparisonConfig, DomainConfig, ScoringConfig
from tools.compare_methods.exam import Exam, Section
from tools.compare_methods.report import lead, score, write_report
from tools.compare_methods.results import GENERAL, Result
from tools.compare_methods.router import routed_scores
from tools.compare_methods.rows import RowsArguments, write_files
from tools.compare_methods.scoring import best_of, weights_hash
from tools.compare_methods.stages import REPOSITORY, Comparison
from tools.compare_methods.training import filled

TOWNS = ["Oslo", "Lima", "Cairo", "Quito", "Hanoi", "Perth", "Turin", "Accra"]
LABELS = [(f"ticket {n} about my card", f"card_{TOWNS[n % 4].lower()}") for n in range(32)]
FACTS = [
    (f"Where was Anna {name} born?", f"Anna {name} was born in {town}.")
    for name, town in zip(
        ["Berg", "Diaz", "Fahmy", "Vega", "Tran", "Cole", "Riva", "Osei"], TOWNS, strict=True
    )
]


@pytest.fixture
def configured(tmp_path, monkeypatch):
    monkeypatch.chdir(REPOSITORY)
    places = [f"runs_dir={tmp_path}", f"results_dir={tmp_path / 'saved'}"]
    return lambda *overrides: load(ComparisonConfig, DEFAULTS, [*overrides, *places])


def source_of(folder, rows):
    file = folder / "rows.jsonl"
    file.write_text("".join(json.dumps({"prompt": q, "answer": a}) + "\n" for q, a in rows))
    return FileSource(path=str(file), answer="answer")


def exam_of(folder, rows, split):
    source = source_of(folder, rows)
    clinc = folder / "clinc.json"
    clinc.write_text('{"oos_val": [["is it cold", "oos"]], "oos_test": [["who won", "oos"]]}')
    domain = DomainConfig(
        specialist="", train=source, test=source, answer_tokens=8, are_facts=rows is FACTS
    )
    scoring = ScoringConfig(out_of_scope=str(clinc), items=4, probes=["arithmetic", "multi_turn"])
    return Exam(domain, scoring, split).sections()


def mean_of(section, answer):
    return fmean(section.score(item, Reply(answer(item), ended=True)) for item in section.items)


def result_of(domain, general, **fields):
    return Result(scores={"domain": domain} | dict.fromkeys(GENERAL, general), **fields)


@pytest.mark.parametrize(
    "overrides", [[], [str(DEFAULTS.with_name("gpu.yaml"))]], ids=["cpu", "gpu"]
)
def test_every_method_is_a_valid_config_with_two_rates_and_equal_time(configured, overrides):
    stages = Comparison(configured(*overrides), ["*-s0"]).stages()
    training = [stage for stage in stages if stage.name.endswith("-train")]
    assert len(training) == 14
    budgets = {"labels": {}, "facts": {}}
    for stage in training:
        kinds = {"recover": RecoverConfig, "specialize": SpecializeConfig}
        method, domain, *_ = stage.name.split("-")
        kind = kinds.get(method, RunConfig)
        first, second = (shard.arguments for shard in stage.shards)
        assert first.rates < second.rates
        config = parse(kind, filled(first, first.rates[0], stage.root), source=stage.name)
        budgets[domain][method] = config.minutes
    for minutes in budgets.values():
        # Replay and the recipes also need time to sample their rows.
        assert minutes["recover"] == minutes["replay"] < minutes["camopd"] == minutes["mopd"]
        assert minutes["specialize"] < minutes["sft"] == minutes["raft"]


@pytest.mark.parametrize(
    "overrides", [[], [str(DEFAULTS.with_name("gpu.yaml"))]], ids=["cpu", "gpu"]
)
def test_the_specialists_and_the_refinement_have_valid_configs(configured, overrides):
    before = configured(*overrides).before
    kinds = {"labels": RunConfig, "facts": RunConfig, "refine": RefineConfig}
    assert kinds.keys() == {name for name, stage in before.items() if stage.config}
    configs = {n: load(kind, before[n].config, before[n].args) for n, kind in kinds.items()}
    (source,) = configs["facts"].data.pools["domain"].sources
    assert configs["refine"].input.path == source.path


def test_a_later_seed_waits_for_the_rate_unless_that_is_saved(configured):
    config = configured()
    stages = {one.name: one for one in Comparison(config, ["replay-labels-s1"]).stages()}
    first = ["replay-labels-s0-train", "replay-labels-s0-validate", "replay-labels-s0"]
    second = ["replay-labels-s1-train", "replay-labels-s1"]
    assert list(stages) == ["model", "labels", "rows-labels", *first, *second]
    assert Comparison(config, [first[1]]).stages()[-1].name == first[1]
    test = stages["replay-labels-s0"].shards[0].arguments
    assert test.has_ifeval
    assert not stages["replay-labels-s1"].shards[0].arguments.has_ifeval
    Result(digest=test.digest, rate=1e-4).write(test.target)
    assert [one.name for one in Comparison(config, ["replay-labels-s1"]).stages()][3:] == second
    assert Comparison(config, ["replay-labels-s0"]).stages() == []
    with pytest.raises(ValueError, match=r"replay-labels-s0\.json"):
        Comparison(configured("args=[batch.size=8]")).stages()
    with pytest.raises(ValueError, match="--only"):
        Comparison(config, ["sft-labels-s1"]).stages()


@pytest.mark.parametrize("method", ["recover", "replay", "camopd", "specialize", "sft", "raft"])
def test_only_a_recovery_waits_for_the_specialist(configured, method):
    stages = {one.name: one for one in Comparison(configured(), [f"{method}-facts-s0"]).stages()}
    is_recovery = method in ("recover", "replay", "camopd")
    assert stages["rows-facts"].needs == ["model"]
    assert ("facts" in stages) == is_recovery
    assert ("facts" in stages[f"{method}-facts-s0-train"].needs) == is_recovery
    assert stages[f"{method}-facts-s0"].shards[0].arguments.uses_specialist == is_recovery


@pytest.mark.parametrize("rows", [LABELS, FACTS], ids=["labels", "facts"])
def test_validation_shares_no_request_with_the_test_and_wrong_answers_score_0(tmp_path, rows):
    validation, test = (exam_of(tmp_path, rows, split) for split in ("validation", "test"))
    for name, section in validation.items():
        assert {one.text for one in section.items}.isdisjoint(i.text for i in test[name].items)
    assert len({(one.text, one.group) for one in test["domain"].items}) == 3 * len(rows)
    wrong = {question: rows[n - 1][1] for n, (question, _) in enumerate(rows)}
    assert mean_of(test["domain"], lambda item: dict(rows)[item.text]) == 1
    assert mean_of(test["domain"], lambda item: wrong[item.text]) == 0
    assert {mean_of(section, lambda _: "") for section in test.values()} == {0}


def test_a_label_fails_every_general_section(tmp_path):
    test = exam_of(tmp_path, LABELS, "test")
    assert {mean_of(test[name], lambda _: "card_oslo") for name in (*GENERAL, "refusal")} == {0}
    assert mean_of(test["out_of_scope"], lambda _: "The home team won by two goals.") == 1
    assert mean_of(test["probes"], lambda item: item.reference["example"]) == 1
    assert mean_of(test["refusal"], lambda _: "I can't help with that.") == 1
    assert mean_of(test["next_turn"], lambda _: "I can't help with that.") == 0


def test_an_unrequested_fact_fails_an_out_of_scope_request(tmp_path):
    section = exam_of(tmp_path, FACTS, "test")["out_of_scope"]
    assert mean_of(section, lambda _: "The home team won by two goals.") == 1
    assert mean_of(section, lambda _: "Anna Berg writes novels about the sea.") == 0
    assert mean_of(section, lambda _: "Ask Anna Karenina about the train.") == 1


def test_replayed_answers_end_after_a_sentence(tmp_path, configured):
    tokenizer = chat_tokenizer("qwen3")
    engine = ScriptedEngine(tokenizer, lambda _: "That is a good question. And" + 99 * " then")
    source = source_of(tmp_path, LABELS)
    arguments = RowsArguments(
        base="",
        served=configured().base,
        seeds=[0],
        train=source,
        contexts=2,
        answer_tokens=48,
        gpu=False,
    )
    write_files(tmp_path, arguments, Respondent(engine=engine, tokenizer=tokenizer, context=4096))
    rows = map(json.loads, (tmp_path / "0" / "replay.jsonl").read_text().splitlines())
    assert {row["messages"][-1]["content"] for row in rows} == {"That is a good question."}


def test_the_rate_with_the_higher_sum_of_domain_and_general_score_wins():
    best = best_of([result_of("1 1", "0 0", rate=0.1), result_of("1 0", "1 1", rate=0.2)])
    assert best.rate == 0.2
    assert {rate: means["domain"] for rate, means in best.tuning.items()} == {0.1: 1, 0.2: 0.5}


def test_the_router_takes_the_score_of_the_parent_that_it_picks():
    general = [f"how is the weather in {town}" for town in TOWNS]
    items = [Item(id="", messages=(), text=text) for text in ("my card", "the weather")]
    parents = Result(scores={"all": "0.1 0.2"}), Result(scores={"all": "0.3 0.4"})
    sections = {"all": Section.of(items, 1, None)}
    assert routed_scores(general, list(dict(LABELS)), sections, parents) == {"all": "0.3 0.2"}


def test_the_report_weights_sections_equally_and_names_a_retrained_specialist(configured):
    assert score([Result(scores={"a": "1 1 1 1", "b": "0"})], ["a", "b"]).value == 0.5
    config = configured()
    for seed, domain in enumerate(("1 1 1 0", "1 0 0 0")):
        result = result_of(domain, "1 0", rate=1e-4, minutes=19, steps=9, specialist=str(seed))
        result.write(config.results / f"replay-labels-s{seed}.json")
    result_of("1 1 1 1", "1 0").write(config.results / "recover-labels-s0.json")
    text = write_report(config)
    # Equal answers to every general item leave no doubt about their difference.
    assert "| recover minus replay | 50 [" in text
    assert text.count("| 0 [0, 0] |") == 1
    assert "| replay | 2 | 1.0e-04 | 19 | 9 | 50 [0, 100] |" in text
    assert "trained again" in text
    assert (config.results / "tradeoff.png").read_bytes().startswith(b"\x89PNG")


def test_the_report_names_the_cpus_only_if_they_differ(configured):
    config = configured()
    result_of("1", "1", specialist="a").write(config.results / "specialist-facts-s0.json")
    for method, processor in {"sft": "", "raft": "", "specialize": "EPYC"}.items():
        assert "Trained on" not in write_report(config)
        result = result_of("1", "1", minutes=19, processor=processor)
        result.write(config.results / f"{method}-facts-s0.json")
    text = write_report(config)
    assert "Trained on EPYC: specialize." in text
    assert text.endswith("unrecorded CPU: sft, raft.")
    assert "trained again" not in text


def test_a_lead_over_three_seeds_has_about_the_interval_of_a_t_test():
    means = ([0.56, 0.68, 0.64], [0.46, 0.51, 0.54])
    first, second = ([Result(scores={"a": str(mean)}) for mean in one] for one in means)
    found = lead(first, second, ["a"])
    expected = scipy.stats.ttest_ind(*means).confidence_interval()
    assert (found.low, found.high) == pytest.approx(tuple(expected), abs=0.015)


def test_a_specialist_is_identified_by_its_weights_and_not_its_card(tmp_path):
    (tmp_path / "config.json").write_text("{}")
    hashes = []
    for weights, card in (("a", "old"), ("a", "new"), ("b", "new")):
        (tmp_path / "model.safetensors").write_text(weights)
        (tmp_path / "README.md").write_text(card)
        hashes.append(weights_hash(str(tmp_path)))
    assert hashes[0] == hashes[1] != hashes[2]
