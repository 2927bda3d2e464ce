"""Documents from the command line to a recipe's rows, with scripted models."""

import json
import re
import shutil
from pathlib import Path

import pytest
from huggingface_hub import constants
from typer.testing import CliRunner

import megadistill
from megadistill.commands.cli import app
from megadistill.config import RecoverConfig, SpecializeConfig, kind_of, read_tree
from megadistill.config.core_yaml import read_yaml, write_yaml
from megadistill.config.documents import DEFAULT_CHECKER
from megadistill.inference.requests import BatchResponse
from megadistill.migrations.directories.pipelines import current_record
from megadistill.prepare.documents import checking, writing
from megadistill.recipes.pipeline.inputs import domain_documents
from megadistill.recipes.pipeline.inputs.record import InputsRecord, input_hashes
from megadistill.recipes.pipeline.inputs.request import (
    PipelineRequest,
    file_source,
    pipeline_config,
)
from megadistill.recipes.pipeline.report.figures import RECALL
from tests.commands.test_cli import run_cli
from tests.helpers.planted import plant
from tests.helpers.tiny import write_model
from tests.inference.scripted import Killed, use_engines
from tests.launch.in_process import shards_in_process
from tests.prepare.test_documents import PROSE, source_of
from tests.recipes.pipeline import simulation as simulations
from tests.recipes.pipeline.simulation import last_request
from tests.recipes.pipeline.written_runs import trainer_pools


class Engine:
    """Asks when a firm was founded, and answers with the sentence that it is shown."""

    def __init__(self, tokenizer):
        self.tokenizer = tokenizer
        self.answered = 0
        self.kill_at = None
        self.mistakes = {}

    def generate(self, requests, sampling):
        for request in reversed(list(requests)):
            turn = self.tokenizer.decode(request.token_ids).rpartition("<|user|>")[2]
            text, firm = re.findall(r"((Firm \d+) was founded in \d+\.)", turn)[-1]
            if "Question:" not in turn:
                text = f"<think>Which fact?</think>When was {firm} founded?"
            elif self.answered == self.kill_at:
                raise Killed
            else:
                self.answered += 1
                text = self.mistakes.get(text, text)
            ids = self.tokenizer.encode(text, add_special_tokens=False)
            yield BatchResponse(key=request.key, token_ids=ids, finish_reason="stop")

    def close(self):
        pass


class Checker:
    """Supports an answer that its premise contains."""

    def __init__(self):
        self.checked = 0

    def probabilities(self, claims):
        self.checked += len({(one.premise.split(":")[0], one.hypothesis) for one in claims})
        return [0.9 if one.hypothesis.split("? ")[1] in one.premise else 0.01 for one in claims]


def run(line):
    return CliRunner().invoke(app, f"data questions {line}", catch_exceptions=False).output


def fact(number):
    return f"Firm {number} was founded in {1000 + number}."


def facts(count):
    return " ".join(map(fact, range(count)))


def rows_of(file):
    return [json.loads(line) for line in Path(file).read_text().splitlines()]


@pytest.fixture
def checker(tmp_path, monkeypatch):
    """A scripted checker, with the default one's name in an offline Hugging Face cache."""
    repository = tmp_path / "hub" / f"models--{DEFAULT_CHECKER.replace('/', '--')}"
    snapshot = repository / "snapshots" / ("0" * 40)
    snapshot.mkdir(parents=True)
    (snapshot / "config.json").write_text('{"id2label": {"0": "entailment", "1": "neutral"}}')
    (snapshot / "model.safetensors").touch()
    (repository / "refs").mkdir()
    (repository / "refs/main").write_text(snapshot.name)
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(repository.parent))
    checker = Checker()
    monkeypatch.setattr(checking, "EntailmentModel", lambda *_, **__: checker)
    return checker


@pytest.fixture
def engine(tmp_path, monkeypatch, bpe_tokenizer, checker):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    write_model(tmp_path / "base", vocab_size=1000, max_position_embeddings=8192)
    bpe_tokenizer.save_pretrained("base")
    Path("docs").mkdir()
    Path("docs/a.md").write_text(f"# History\n{facts(20)}")
    engine = Engine(bpe_tokenizer)
    use_engines(monkeypatch, lambda _: engine)
    with shards_in_process([]):
        yield engine


@pytest.fixture
def recipe(simulated, tmp_path, monkeypatch, checker):
    """Run a simulated recipe on documents. Its models know each fact that they have trained on."""

    def base(prompt):
        turn = last_request(prompt)
        if not (found := re.findall(r"((Firm \d+) was founded in \d+\.)", turn)):
            return simulations.PROSE
        text, firm = found[-1]
        return text if "Question:" in turn else f"When was {firm} founded?"

    def trained(prompt):
        found = re.search(r"Firm (\d+)", last_request(prompt))
        return fact(int(found[1])) if found else simulations.PROSE

    def run(command, *words):
        option = "--domain" if command == "recover" else "--data"
        return getattr(simulated, command)(option, "docs", *words)

    monkeypatch.chdir(tmp_path)
    Path("docs").mkdir()
    Path("docs/a.md").write_text(f"# History\n{facts(20)}")
    simulated.replies = {"base": base, "specialist": trained, "trained": trained}
    return run


def test_the_command_resumes_and_writes_only_about_new_passages(engine, checker):
    line = "base --documents docs questions_per_sentence=1"
    assert "20 question" in run(f"{line} --dry-run")
    assert not Path("runs").exists()
    engine.kill_at = 7
    with pytest.raises(Killed):
        run(line)
    engine.kill_at = None
    Path("docs/b.txt").write_text("Firm 0 was founded in 1999. Firm 1 was founded in 1001.")
    assert "19 of 22" in run("runs/questions shards.count=2")
    assert engine.answered == 22
    assert kind_of("runs/questions/config.yaml") == "questions"
    assert list(rows_of("runs/questions/questions.jsonl")[0].values())[1:4] == [
        "When was Firm 1 founded?",
        "Firm 1 was founded in 1001.",
        f"History\n\n{facts(20)}",
    ]
    Path("runs/questions/questions.jsonl").write_text("reviewed")
    Path("docs/b.txt").unlink()
    assert "20 of 20" in run("runs/questions")
    assert Path("runs/questions/questions.jsonl.bak").read_text() == "reviewed"
    assert checker.checked == 22


def test_stored_answers_are_checked_once_and_a_wrong_one_does_not_oust_a_right_one(engine, checker):
    Path("docs/b.txt").write_text("Firm 0 was founded in 1999.")
    engine.mistakes = {"Firm 0 was founded in 1999.": "Firm 0 was not founded in 1999."}
    assert "19 of 21" in run("base --documents docs questions_per_sentence=1 checker=null")
    assert "20 of 21" in run(f"runs/questions checker={DEFAULT_CHECKER}")
    (row,) = rows_of("runs/questions/rejected.jsonl")
    assert (row["answer"], row["support"]) == ("Firm 0 was not founded in 1999.", 0.01)
    assert "19 of 21" in run("runs/questions min_support=0.01")
    assert (engine.answered, checker.checked) == (21, 21)


def test_an_invented_answer_is_dropped_without_asking_the_checker(engine, checker):
    engine.mistakes = {"Firm 3 was founded in 1003.": "I do not know."}
    assert "19 of 20" in run("base --documents docs questions_per_sentence=1 min_support=0")
    (row,) = rows_of("runs/questions/rejected.jsonl")
    assert (row["answer"], row["support"], checker.checked) == ("I do not know.", None, 19)
    assert "20 of 20" in run("runs/questions min_overlap=0")


def test_a_row_belongs_to_the_sentence_that_supports_it(engine, monkeypatch):
    Path("docs/a.md").write_text(f"{facts(1)} The staff is small.")
    monkeypatch.setattr(writing.grounding, "evidence_for", lambda *_: 0)
    run("base --documents docs --output runs/found max_questions=1")
    monkeypatch.setattr(writing.grounding, "evidence_for", lambda *_: 1)
    run("base --documents docs --output runs/missed max_questions=1")
    (row,) = rows_of("runs/missed/questions.jsonl")
    assert [row] == rows_of("runs/found/questions.jsonl")


def test_a_missing_checker_of_the_users_choice_is_reported_before_any_work(engine, capsys):
    assert run_cli("specialize", "base", "--data", "docs", "domain.documents.checker=no/nli") == 2
    assert re.search(r"domain\.documents\.checker.*no/nli", capsys.readouterr().err)
    assert engine.answered == 0


def test_without_the_default_checker_the_rules_must_be_chosen(engine, checker, tmp_path):
    engine.mistakes = {"Firm 3 was founded in 1003.": "I do not know."}
    cache = (tmp_path / "hub").rename(tmp_path / "elsewhere")
    assert run_cli("data", "questions", "base", "--documents", "docs") == 2
    assert "19 of 20" in run("base --documents docs questions_per_sentence=1 checker=rules")
    assert run_cli("config", "check", "runs/questions/config.yaml", "--models") == 0
    assert "19 of 20" in run(f"runs/questions checker={DEFAULT_CHECKER}")
    cache.rename(tmp_path / "hub")
    assert "19 of 20" in run("runs/questions")
    assert (engine.answered, checker.checked) == (20, 19)
    (tmp_path / "hub").rename(cache)
    assert run_cli("data", "questions", "runs/questions") == 2, "checked rows stay checked"


@pytest.mark.integration
def test_a_recovery_from_documents_needs_its_checker_or_the_rules(recipe, simulated):
    shutil.rmtree("hub")
    assert recipe("recover") == 2
    assert not Path("out").exists()
    assert recipe("recover", "domain.documents.checker=rules") == 0
    assert simulated.started == ["questions", "rows", "conversations", "evaluate"]
    assert read_tree("out/configs/rows.yaml")["mixed_prompts"] > 0
    assert trainer_pools(simulated.runs["conversations"]).keys() == {"domain", "general"}
    caveats = " ".join(megadistill.Outcome.read("out").caveats)
    assert f"megadistill download {DEFAULT_CHECKER}" in caveats


@pytest.mark.integration
@pytest.mark.parametrize("method", ["auto", "sft", "raft"])
def test_every_fact_is_trained_and_only_rafts_teacher_sees_its_passage(recipe, simulated, method):
    simulated.failing = ("evaluate",)
    assert recipe("specialize", f"--method={method}") == 2
    (run,) = simulated.runs.values()
    rows = trainer_pools(run)["domain"].train
    assert {one.answer for one in rows} == set(map(fact, range(20)))
    for row in rows:
        assert "History" not in str(row.messages)
        assert (facts(20) in str(row.teacher_prompts)) == (method == "raft")


@pytest.mark.integration
def test_a_recipe_resumes_inside_its_documents_and_notices_a_new_one(recipe, simulated, capsys):
    words = ("--method=sft", "--output=docs/out")
    simulated.failing = ("sft",)
    assert recipe("specialize", *words) == 2
    simulated.failing = ()
    assert simulated.run("specialize", "docs/out") == 0
    assert simulated.started == ["sft", "evaluate"]
    outcome = megadistill.Outcome.read("docs/out")
    assert "20 of 60 model-written" in " ".join(outcome.caveats)
    assert "reworded training rows" in outcome.metrics["domain"].scope
    assert "--test FILE" in outcome.warnings[0]
    Path("docs/b.md").write_text(PROSE)
    assert recipe("specialize", *words) == 2
    assert re.search(r"domain\.source.*changed", capsys.readouterr().err)


def test_work_that_left_out_a_folders_web_pages_still_resumes(engine):
    request = PipelineRequest(target="base", settings={"domain.source": file_source("docs")})
    config = pipeline_config(SpecializeConfig, request)
    older = InputsRecord.of(config, input_hashes(config)[0])  # Version 0.5 hashed only text files.
    Path("docs/b.html").write_text(f"<p>{PROSE}</p>")
    current = InputsRecord.of(config, input_hashes(config)[0])
    config.root.mkdir(parents=True)
    (config.root / "FORMAT").write_text("5")
    assert not current_record(config, older).differences(config, current.hashes)
    Path("docs/b.html").write_text("<p>The dam is gone.</p>")
    assert "domain.source" in current.differences(config, input_hashes(config)[0])[0]


@pytest.mark.parametrize("command", ["recover", "specialize"])
def test_a_dry_run_divides_the_questions_among_the_writers_engines(
    recipe, inputs, dry_run, command
):
    Path("docs/a.md").write_text(facts(200))
    writer = str(inputs / "specialist")
    configs, text = dry_run(recipe, command, f"domain.documents.writer={writer}")
    assert list(configs["campaign"]["stages"]) == ["questions", "rows", "conversations", "evaluate"]
    questions = configs["questions"]
    assert (questions["model"]["path"], questions["shards"]["count"]) == (writer, 2)
    assert configs["rows"]["domain"]["knowledge"]
    assert fact(0) in text
    assert not Path("out").exists()


@pytest.mark.integration
def test_too_few_sentences_are_reported_before_any_training(recipe, simulated, capsys):
    Path("docs/a.md").write_text(facts(7))
    assert recipe("specialize") == 2
    assert "7 different facts" in capsys.readouterr().err
    assert not simulated.runs


def test_diagnose_rejects_documents_and_older_work_keeps_them_as_prompts(engine, tmp_path, capsys):
    path = source_of(tmp_path, [{"text": PROSE}]).path
    for domain in (path, "docs"):
        with pytest.raises(ValueError, match="data questions"):
            megadistill.diagnose("base", base="base", domain=domain)
        assert run_cli("diagnose", "base", "--base", "base", "--domain", domain) == 2
        assert "data questions" in capsys.readouterr().err
    request = PipelineRequest(
        target="base", settings={"base": "base", "domain.source": file_source(path)}
    )
    config = pipeline_config(RecoverConfig, request)
    assert config.domain.documents.column == "text"
    older = InputsRecord.of(config, {})
    del older.settings["domain"]["documents"]
    plant(config.root, "data/domain_train.jsonl")
    older.write(config.root)
    assert pipeline_config(RecoverConfig, request).domain.documents is None


def test_long_texts_stay_prompts_if_the_test_file_has_the_same_kind(engine, tmp_path):
    source = file_source(source_of(tmp_path, [{"text": PROSE}]).path)
    settings = {"base": "base", "domain.source": source, "domain.test": source}
    config = pipeline_config(RecoverConfig, PipelineRequest(target="base", settings=settings))
    assert config.domain.documents is None


def test_checking_a_config_does_not_fetch_its_dataset(engine, monkeypatch):
    monkeypatch.setattr(domain_documents, "source_rows", lambda _: pytest.fail("It was read."))
    domain = {"source": {"kind": "dataset", "path": "nobody/nothing"}}
    Path("r.yaml").write_text(json.dumps({"specialist": "base", "base": "base", "domain": domain}))
    assert CliRunner().invoke(app, "config check r.yaml").exit_code == 0


def write_own_questions(numbers):
    """Ask about the same facts without the words of the model-written questions."""
    rows = (
        {"question": f"Since which year has business number {n} existed?", "answer": f"{1000 + n}"}
        for n in numbers
    )
    return source_of(Path.cwd(), list(rows)).path


def published_texts(output):
    """Return the terminal's summary, `results.json`, the page and the model card."""
    files = ("results.json", "report.html", "model/README.md")
    texts = [megadistill.Outcome.read(output).summary, *((output / f).read_text() for f in files)]
    return [" ".join(text.split()) for text in texts]


@pytest.mark.integration
def test_recall_is_not_passed_off_as_knowledge_and_the_advice_measures_that(recipe, simulated):
    assert recipe("recover", "--no-mixed-use") == 0
    outcome = megadistill.Outcome.read("out")
    assert outcome.metrics["domain"].figures[outcome.returned].value == 1
    assert "only on recall" in outcome.verdict
    assert not any("Domain score" in one.title for one in outcome.headlines.values())
    for text in published_texts(simulated.output):
        assert RECALL in text
        assert "does not measure knowledge of the documents" in text
        assert "--domain-test FILE" in text

    benchmark = re.search(r"add `(.+?)`", " ".join(outcome.warnings))[1]
    own = read_yaml(benchmark.replace("FILE", write_own_questions(range(12))))
    file = Path("out/configs/benchmarks.yaml")
    file.write_text(write_yaml(read_tree(file) | {"benchmarks": own}))
    assert recipe("recover", "--no-mixed-use") == 0
    assert simulated.started == ["evaluate"]
    figure = megadistill.Outcome.read("out").metrics["own"].figures[outcome.returned]
    assert (figure.value, figure.count) == (0, 12)


@pytest.mark.integration
def test_the_users_own_questions_decide_the_verdict(recipe, simulated):
    assert recipe("specialize", "--method=sft", "--test", write_own_questions(range(12))) == 1
    outcome = megadistill.Outcome.read("out")
    score = outcome.metrics["domain"]
    figure = score.figures[outcome.returned]
    assert (score.title, figure.value, figure.count) == ("Domain score", 0, 12)
    assert "training rows" not in score.scope
    assert not any("measure knowledge" in text for text in published_texts(simulated.output))


@pytest.mark.integration
def test_trained_questions_in_a_test_file_are_counted(recipe):
    rows = [{"question": f"Is business {name} old?", "answer": "Yes."} for name in "bcdefghijk"]
    rows += [{"question": f"when was firm {n} founded?", "answer": fact(n)} for n in range(2)]
    recipe("specialize", "--method=sft", "--test", source_of(Path.cwd(), rows).path)
    outcome = megadistill.Outcome.read("out")
    assert outcome.metrics["domain"].title == "Domain score"
    assert "2 of its 12 questions were trained on" in " ".join(outcome.warnings)


@pytest.mark.integration
def test_held_out_model_written_questions_do_not_measure_knowledge_either(recipe):
    Path("docs/a.md").write_text(facts(40))
    assert recipe("specialize", "--method=sft", "domain.knowledge=false") == 0
    outcome = megadistill.Outcome.read("out")
    assert re.search("does not measure knowledge.*by the same model", outcome.warnings[0])
