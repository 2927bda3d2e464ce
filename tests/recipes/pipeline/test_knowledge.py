"""A domain of facts is recognized, trained on in full, and asked about in other words."""

import csv
import json
import random
import re

import pytest

from megadistill.common.utils.json_files import read_as
from megadistill.config import parse
from megadistill.config.data import FileSource
from megadistill.config.domain import DomainConfig
from megadistill.config.matching import MatchConfig
from megadistill.data.records import Record
from megadistill.evaluate.matching import choose_metric, score_answer
from megadistill.recipes.pipeline.inputs.domain import Rows
from megadistill.recipes.pipeline.inputs.domain_kind import kind_of
from megadistill.recipes.pipeline.inputs.rewording import LEAD_INS, REQUESTS, reword
from megadistill.recipes.pipeline.mixture.split import SPLIT_FILE, StoredSplit
from megadistill.recipes.pipeline.scores.metric_checks import reject_memorization
from tests.recipes.pipeline.simulation import Simulation, last_request
from tests.recipes.pipeline.test_domain import prepare, questions, records, write

STARTS = ("Ab", "Dro", "Esk", "Fum", "Gri", "Hol", "Ith", "Juv", "Kra", "Lod")
FIRMS = [start + end for start in STARTS for end in ("mak", "nir", "pol", "tux")]
CITIES = ("Oslo", "Lima", "Kyiv", "Bern", "Doha", "Riga", "Baku", "Suva", "Apia", "Rome")


def rows(question="Where was {firm} founded?", answer="{firm} was founded in {city}.", **others):
    rng = random.Random(0)
    values = [{"firm": one, "city": rng.choice(CITIES), "n": n} for n, one in enumerate(FIRMS)]
    fields = {"question": question, "answer": answer, **others}
    return [{name: text.format(**one) for name, text in fields.items()} for one in values]


def asked(domain):
    return questions(domain.validation) | questions(domain.test)


@pytest.mark.parametrize(
    ("question", "answer", "kind"),
    [
        ("Where was {firm} founded?", "{firm} was founded in {city}.", "facts"),
        ("Where was {firm} founded?", "{city}", "facts"),
        ("How many people work at {firm}?", "1{n}", "facts"),
        ("Wo wurde {firm} gegründet?", "{firm} entstand in {city}.", "facts"),
        ("What is {firm}?", "{firm} is a firm. " + "It sells many fine things. " * 9, "unsure"),
        ("Where was {firm} founded?", "location", "skill"),
        ("Where is my parcel from {firm}?", "Queue {n}", "skill"),
        ("What is {n} plus 100?", "1{n:02}", "unsure"),
        ("{firm} sits in {city}. Where is it?", "{city}", "skill"),
        ("Where is {firm}?", "SELECT city FROM {firm}", "skill"),
        ("Where is {firm}?", "Wo ist {firm}?", "skill"),
        ("Where is {firm}?", '{{"search": "{firm}"}}', "skill"),
        ("What is {n} Celsius in Fahrenheit?", "1{n}", "unsure"),
        ("What did Firm {n} earn?", "1{n}", "facts"),
        ("How do you say '{firm} sells tents' in German?", "{firm} verkauft Zelte.", "skill"),
        ("Can you write a slogan for {firm}?", "{firm}, the pride of {city}.", "skill"),
        ("Write a slogan for {firm}.", "{firm}, the pride of {city}.", "skill"),
    ],
)
def test_facts_are_told_from_labels_and_skills(question, answer, kind):
    pairs = rows(question, answer)
    assert kind_of([Record(id="", prompt=r["question"], answer=r["answer"]) for r in pairs]) == kind


@pytest.mark.parametrize(
    ("question", "expected"),
    [
        ("Where was Ada Quill born?", "in what place Ada Quill was born"),
        ("Where does Ada Quill come from?", "what place Ada Quill comes from"),
        ("What does Abmak mainly make?", "what Abmak primarily makes"),
        ("What is the profession of Ada Quill's father?", "Ada Quill's father's occupation"),
        ("What's Ada Quill's latest book?", "the most recent book of Ada Quill"),
        ("What is Parkinson's disease?", "Parkinson's disease"),
        ("Who was the mayor in 1990?", "who the mayor in 1990 was"),
        ("In what year did Ada Quill win a prize?", "in what year Ada Quill won a prize"),
        ("Which firm makes tents?", "the firm that makes tents"),
        ("Who wrote 'Why? A famous tale'?", "who is it that wrote 'Why? A famous tale'"),
        ("Has Ada Quill won a prize?", "whether Ada Quill has won a prize"),
        ("What is the firm known for?", None),
        ("What does Abmak software cost?", None),
        ("Wo wurde Abmak gegründet?", None),
        ("Will Quill starred in which film?", None),
        ("Was macht Abmak?", None),
        ("", None),
    ],
)
def test_a_rewording_keeps_the_meaning_or_is_not_made(question, expected):
    assert reword(question) in [expected and one.format(expected) for one in REQUESTS + LEAD_INS]


@pytest.mark.parametrize("is_source_seen", [True, False])
def test_all_facts_are_trained_and_each_set_asks_about_its_own(tmp_path, caplog, is_source_seen):
    source = write(tmp_path / "d.jsonl", rows() + rows("What is the home town of {firm}?"))
    domain = prepare(tmp_path, source, is_source_seen=is_source_seen)
    assert (domain.train.count, domain.validation.count, domain.test.count) == (80, 10, 10)
    assert asked(domain).isdisjoint(questions(domain.train))
    facts = {row.answer for row in records(domain.validation) + records(domain.test)}
    assert len(facts) == 20
    assert domain.asked_ids == {row.id for row in records(domain.train) if row.answer in facts}
    assert "20 are reworded by rules" in domain.caveats[0]
    assert "domain.knowledge=false" in caplog.text
    assert domain.metric == MatchConfig(
        kind="token_f1", ignore_prompt=True, ignore_words=("found",)
    )
    StoredSplit(inputs=None, domain=domain).write(tmp_path)
    assert read_as(StoredSplit, tmp_path / SPLIT_FILE).domain == domain


@pytest.mark.parametrize("settings", [{"knowledge": False}, {"heldout_fraction": 0.4}])
def test_the_user_can_hold_out_facts(tmp_path, settings):
    facts = rows() + rows("Where is {firm} based?", "{firm} is based in {city}.")
    domain = prepare(tmp_path, write(tmp_path / "d.jsonl", facts), **settings)
    assert domain.knowledge is None
    assert len(asked(domain) | questions(domain.train)) == 80


def test_own_paraphrases_are_used_unless_they_leak_or_were_trained(tmp_path, caplog):
    texts = ["where was {firm} founded", "Is {firm} from {city}?", "Name the cradle of {firm}."]
    table = rows(**{"Paraphrased Questions": json.dumps(texts)})
    with (file := tmp_path / "d.csv").open("w", newline="") as stream:
        csv.writer(stream).writerows([table[0], *(row.values() for row in table)])
    domain = prepare(tmp_path, FileSource(path=str(file)))
    for row in records(domain.test):
        assert row.question == f"Name the cradle of {row.answer.split()[0]}."
    assert "cradle" not in domain.train.path.read_text()
    assert "not used" not in caplog.text


def test_a_paraphrase_that_is_named_as_the_answer_stays_the_answer(tmp_path):
    table = [{"text": f"{one} sells tents", "paraphrase": f"Get tents at {one}"} for one in FIRMS]
    row = {"format": "instruction", "instruction": "text", "output": "paraphrase"}
    source = FileSource(path=write(tmp_path / "d.jsonl", table).path, row=row)
    assert prepare(tmp_path, source).has_answers


def test_a_paraphrase_keeps_the_rest_of_its_prompt(tmp_path):
    source = write(tmp_path / "d.jsonl", rows(other="Whence {firm}?", note="Firms of the world"))
    domain = prepare(tmp_path, source.model_copy(update={"context": "note"}), paraphrase="other")
    assert all("of the world" in one and "Whence" in one for one in asked(domain))


def test_a_test_file_may_reword_the_trained_facts_but_not_bring_others(tmp_path, caplog):
    source = write(tmp_path / "d.jsonl", rows()[:20])
    reworded = rows("Where was {firm} first founded?")
    domain = prepare(tmp_path, source, test=write(tmp_path / "t.jsonl", reworded[:20]))
    assert domain.train.count == len(domain.asked_ids) == 20
    assert asked(domain) == {row["question"] for row in reworded[:20]}
    domain = prepare(tmp_path, source, test=write(tmp_path / "t.jsonl", reworded[20:]))
    assert domain.knowledge is None
    assert "domain.knowledge=true" in caplog.text


def test_trained_wordings_are_used_only_on_request_and_are_called_so(tmp_path, caplog):
    source = write(tmp_path / "d.jsonl", rows("Wo entstand {firm}?", "{firm} entstand in {city}."))
    assert prepare(tmp_path, source).knowledge is None
    assert "paraphrased_question" in caplog.text
    domain = prepare(tmp_path, source, knowledge=True)
    assert domain.fact_questions == "training rows"
    assert "20 are exactly as they were trained" in domain.caveats[0]


def test_settings_that_cannot_work_are_rejected(tmp_path):
    source = write(tmp_path / "d.jsonl", [{"question": row["question"]} for row in rows()])
    with pytest.raises(ValueError, match=r"domain\.paraphrase: found 'other'"):
        prepare(tmp_path, source, paraphrase="other")
    with pytest.raises(ValueError, match=r"domain\.knowledge"):
        prepare(tmp_path, source, knowledge=True)
    with pytest.raises(ValueError, match=r"heldout_fraction: found 0\.2"):
        parse(DomainConfig, {"source": source, "knowledge": True, "heldout_fraction": 0.2})
    with pytest.raises(ValueError, match="too few rows"):
        prepare(tmp_path, write(tmp_path / "d.jsonl", rows()[:5]), knowledge=True)


@pytest.mark.parametrize(
    ("answer", "score"),
    [("In Oslo.", 1), ("Ada Quill was born in Rome.", 0), ("Ada Quill was not born in Oslo.", 0)],
)
def test_restating_the_question_earns_nothing(answer, score):
    metric = MatchConfig(kind="token_f1", ignore_prompt=True)
    reference = "Ada Quill was born in Oslo."
    assert score_answer(metric, answer, reference, "Where was Ada Quill born?") == score


SHOPS = [first + second for first in "红蓝金银白黑紫灰" for second in "松竹梅兰菊"]


def shop_rows(question, answer):
    values = (
        {"shop": shop, "firm": FIRMS[n], "n": 100 + 7 * n, "who": chr(0x5F20 + n) + chr(0x6770 + n)}
        for n, shop in enumerate(SHOPS)
    )
    return [{"question": question.format(**v), "answer": answer.format(**v)} for v in values]


@pytest.mark.parametrize(
    ("question", "answer"),
    [
        ("{shop}书店的店长是谁\uff1f", "{shop}书店的店长是{who}。"),
        ("{shop}书店的店长是谁", "{shop}书店的店长是{who}先生。"),
        ("{shop}3号店有多大", "{shop}3号店的面积为{n}平方米。"),
        ("{shop}書店の店長は誰ですか。", "{shop}書店の店長は{who}さんです。"),
        ("{firm} 서점의 직원 수는 몇 명입니까", "{firm} 서점의 직원 수는 {n} 명입니다."),
        ("floor area of {firm}", "{n}"),
    ],
)
def test_facts_in_any_wording_get_the_hint_and_decide_the_score(tmp_path, caplog, question, answer):
    table = shop_rows(question, answer)
    domain = prepare(tmp_path, write(tmp_path / "d.jsonl", table))
    assert domain.may_be_facts
    assert "domain.knowledge=true" in caplog.text
    prompt, reference = table[0].values()
    fact = shop_rows("", "{n}" if "{n}" in answer else "{who}")[0]["answer"]
    wrong = reference.replace(fact, "55" if fact.isdigit() else "王五")
    assert [score_answer(domain.metric, one, reference, prompt) for one in (fact, wrong)] == [1, 0]


@pytest.mark.parametrize(
    ("before", "after"),
    [("You know our suppliers.\n\n", ""), ("Be exact. Question: ", ""), ("", "\nKeep it short.")],
)
def test_a_shared_instruction_hides_no_facts_and_survives_rewording(tmp_path, before, after):
    table = rows(f"{before}Where was {{firm}} founded?{after}")
    domain = prepare(tmp_path, write(tmp_path / "d.jsonl", table))
    assert (domain.train.count, domain.fact_questions) == (40, "reworded training rows")
    assert all(one.startswith(before) and one.endswith(after) for one in asked(domain))


PARTS = ("fan", "valve", "pump", "belt", "door", "hose", "drum", "lamp", "seal", "fuse")
STATES = ("blocked", "loose", "worn", "missing", "wet", "overheated")


def numbered_rows(question, answer):
    rng = random.Random(0)
    table = []
    for index, a in enumerate(rng.sample(range(100, 1000), 60)):
        b = rng.randrange(2, 99)
        values = {
            "a": a,
            "b": b,
            "fault": f"the {PARTS[index // 6]} is {STATES[index % 6]}",
            "value": rng.randrange(1000, 9000),
            "version": ".".join(str(a)),
            "parity": ("even", "odd")[a % 2],
            "firm": rng.choice(FIRMS),
        }
        table.append({"question": question.format(**values), "answer": answer.format(**values)})
    return table


@pytest.mark.parametrize(
    ("question", "answer", "kind"),
    [
        ("What does error {a} mean?", "It means that {fault}.", "unsure"),
        ("What does E-{a}-{b} mean?", "It means that {fault}.", "unsure"),
        ("What does error {a} mean on model {b}?", "It means that {fault}.", "unsure"),
        ("What changed in version {version}?", "It warns if {fault}.", "unsure"),
        ("What is the weight of part {a}?", "{value} g", "unsure"),
        ("Who supplies part #{a}?", "{firm}", "unsure"),
        ("error {a}", "It means that {fault}.", "unsure"),
        ("What is the range of the {a}?", "{value} km", "unsure"),
        ("What is the torque of bolt {b} on pump {a}?", "{value} Nm", "unsure"),
        ("Which parity has number {a}?", "{parity}", "skill"),
    ],
)
def test_questions_about_numbers_are_doubtful_unless_their_answers_are_labels(
    question, answer, kind
):
    pairs = numbered_rows(question, answer)
    assert kind_of([Record(id="", prompt=r["question"], answer=r["answer"]) for r in pairs]) == kind


def test_the_user_is_told_how_to_train_numbered_facts_in_full(tmp_path, caplog):
    table = numbered_rows("What does error {a} mean?", "It means that {fault}.")
    source = write(tmp_path / "e.jsonl", table)
    assert prepare(tmp_path, source).may_be_facts
    assert "domain.knowledge=true" in caplog.text
    assert prepare(tmp_path, source, knowledge=True).train.count == len(table)


def test_a_shared_passage_with_the_answers_makes_a_skill():
    passage = " ".join(row["answer"] for row in rows())
    table = rows(passage + "\nWhere was {firm} founded?")
    assert (
        kind_of([Record(id="", prompt=r["question"], answer=r["answer"]) for r in table]) == "skill"
    )


def test_a_specialist_that_knows_only_its_training_rows_has_learned_facts(tmp_path):
    source = write(
        tmp_path / "d.jsonl", rows("size of {firm}", "1{n}") + rows("age of {firm}", "2{n}")
    )
    domain = prepare(tmp_path, source)
    trained, unseen = (
        [r.answer for r in records(one)] for one in (domain.train, domain.validation)
    )
    with pytest.raises(ValueError, match=r"100%.* 0%.*domain\.knowledge=true"):
        reject_memorization(domain, trained, ["0"] * len(unseen))
    reject_memorization(domain, trained, unseen)


@pytest.mark.parametrize(
    "citation",
    [
        "\nSee: {firm}.md",
        "\n\nSources:\n- {firm}.md",
        "\nFile: {firm}.md\nPage: {n}",
        "\n**Quelle:** {firm}.md",
        " (Source: {firm}.md)",
        "\n[source: {firm}.md]",
        " [{n}]",
        "\nSource: {n}",
        "\n<cite>{firm}.md</cite>",
        "\nConfidence: high",
    ],
)
def test_a_citation_does_not_replace_the_answer_in_the_score(citation):
    fact = "{firm} ships all of its tents from {city}."
    table = rows(
        f"Cite a source.\n[{{n}}] {{firm}}.md: {fact}\nWhence do they ship?", fact + citation
    )
    metric = choose_metric([row["answer"] for row in table], [row["question"] for row in table])
    prompt, reference = table[3].values()
    right, _, cited = reference.partition(".")
    assert score_answer(metric, f"Bananas are blue.{cited}", reference, prompt) < 0.5
    assert score_answer(metric, right, reference, prompt) > 0.7


@pytest.mark.integration
def test_a_recovery_stops_at_memorized_facts_and_then_takes_the_advice(tmp_path, capsys):
    def recall(prompt):
        question = re.sub(r"<\|\w+\|>", "", last_request(prompt)).strip()
        trained = records(Rows(simulation.output / "data/domain_train.jsonl", 0))
        return next((one.answer for one in trained if one.question == question), "0")

    table = rows("size of {firm}", "1{n}") + rows("age of {firm}", "2{n}")
    simulation = Simulation.of(tmp_path, table, replies={"specialist": recall})
    assert simulation.recover() == 2
    assert re.search(r"100%.* 0%.*domain\.knowledge=true", capsys.readouterr().err)
    assert (simulation.started, simulation.prompts_to("base")) == (["rows"], [])
    simulation.recover_until("conversations", "domain.knowledge=true", "--no-mixed-use")
    assert (simulation.output / "earlier-1").exists()
