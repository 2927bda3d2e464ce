"""`specialize` as a campaign, with each of its methods."""

import re

import pytest
from huggingface_hub import ModelCard

from megadistill import Outcome
from megadistill.data.tokens.targets import answered_ids
from megadistill.models.tokenizers import load_tokenizer
from megadistill.prepare.refine import assembly
from megadistill.recipes.pipeline.campaign import rows as row_configs
from megadistill.recipes.prompts.contexts.drawing import chat
from megadistill.trainer.pools import read_pools
from tests.helpers.characters import SYSTEM, character
from tests.helpers.chat_templates import chat_tokenizer
from tests.helpers.tiny import write_model
from tests.inference.scripted import Endpoint
from tests.prepare.refine.test_pipeline import good_model
from tests.prepare.refine.world import echo, is_judged, make_world
from tests.recipes.pipeline.depots import KNOWLEDGE, simulation_of_facts
from tests.recipes.pipeline.simulation import PROSE, WEIGHTS, Simulation, last_request
from tests.recipes.pipeline.test_domain import TOOL
from tests.recipes.pipeline.test_scope import chats_of
from tests.recipes.pipeline.written_runs import modes_of, request_of, rows_of, trainer_pools

pytestmark = pytest.mark.integration
WORDS = "is a plain thing that grows on a tree in the garden and is ripe when the summer ends"
ROWS = [
    {"id": f"q{n}", "question": f"what is f{n} ?", "answer": f"f{n} {WORDS}"} for n in range(60)
]


@pytest.fixture
def refining(tmp_path, monkeypatch):
    """Return a simulation with free-text rows, and the words that have them rewritten."""

    def trained(prompt):
        found = re.search(r"what is (f\d+)", last_request(prompt))
        return f"{found[1]} {WORDS}" if found else PROSE

    world = make_world(tmp_path, monkeypatch, ROWS)
    rewriter = write_model(tmp_path / "rewriter", vocab_size=1000, max_position_embeddings=2048)
    world.engine.tokenizer.save_pretrained(rewriter)
    monkeypatch.setattr(row_configs, "DEFAULT_ENCODER", str(rewriter))
    simulation = Simulation.of(tmp_path, ROWS, replies={"rewriter": echo, "trained": trained})
    return simulation, ("--rewriter", rewriter, "domain.knowledge=false", "steps=1")


def varied_row(n):
    """Make a long answer, a thought, a tool call, a masked turn or a chat, in turn."""
    question, answer = chat(f"Name ITEM {n}!", f"Item {n} {WORDS}.")
    call = {"type": "function", "function": {"name": "look", "arguments": {"n": n}}}
    calling = {"role": "assistant", "content": "", "tool_calls": [call]}
    masked = {"role": "assistant", "content": "A mistake.", "weight": 0}
    return [
        {"messages": [question, answer | {"content": 8 * answer["content"]}]},
        {"messages": [question, answer | {"reasoning_content": f"Recall {n}."}]},
        {
            "messages": [question, calling, {"role": "tool", "content": f"Found {n}"}, answer],
            "tools": [TOOL],
        },
        {"messages": [question, masked, *chat(f"Again, {n}?", f"It is {n}.")]},
        {"messages": [question, answer, *chat(f"And {n}?", f"Yes, {n}.", f"Sure of {n}?", "Yes.")]},
    ][n % 5]


@pytest.mark.parametrize(
    ("method", "stages", "models", "returned"),
    [
        ("auto", ["conversations"], ["specialized"], "runs/conversations/export"),
        ("fit", ["sft", "fit"], ["sft", "fit"], "models/fit"),
        ("raft", ["raft"], ["raft"], "runs/raft/export"),
        ("sft", ["sft"], ["sft"], "runs/sft/export"),
    ],
)
def test_a_method_does_only_its_own_work(simulated, method, stages, models, returned):
    root = simulated.output
    simulated.kls = {"sft": 0.6, "fit": 0.05}
    assert simulated.specialize(f"--method={method}", "learning_rate=3.0e-5") == 0
    assert simulated.started == ["rows", *stages, "evaluate"]
    assert (root / "data" / "general.jsonl").exists() == (method == "auto")
    (run,) = simulated.runs.values()
    assert (run.student.path, run.data.keep_thinking) == (str(simulated.inputs / "base"), True)
    assert (run.steps, run.optimizer.lr) == (4, 3e-5)
    assert trainer_pools(run)["domain"].train
    assert simulated.run("config", "check", *(root / "configs").iterdir()) == 0
    outcome = Outcome.read(root)
    assert (outcome.returned, list(outcome.models)) == (models[-1], ["base", *models])
    assert (root / "model" / WEIGHTS).read_bytes() == (root / returned / WEIGHTS).read_bytes()
    assert any("not refined" in text for text in outcome.caveats) == (method == "raft")
    if method == "fit":
        assert simulated.fits[0].specialists[0].path == str(root / "runs/sft/export")
        difference = outcome.headlines["fit_general_kl_difference"].figure.value
        assert difference == pytest.approx(0.05 - 0.6)
        card = ModelCard.load(outcome.model_dir / "README.md").text
        assert "closed form" in card
        assert "Fit minus SFT" in card


def test_a_model_that_has_learned_nothing_is_returned_as_a_failure(simulated):
    simulated.replies["trained"] = lambda _: PROSE
    assert simulated.specialize("--method=sft") == 1
    outcome = Outcome.read(simulated.output)
    assert outcome.verdict.startswith("The model fails. It has not learned")
    assert (outcome.model_dir / WEIGHTS).exists()


def test_the_mixture_has_sfts_targets(tmp_path):
    tokenizer = chat_tokenizer("qwen3")
    rows = [varied_row(n) | {"privileged_context": "A passage."} for n in range(120)]
    simulation = Simulation.of(tmp_path, rows, tokenizer)
    simulation.specialize_until("evaluate", "steps=10")
    run = simulation.runs["conversations"]
    pools = trainer_pools(run)

    def answers(split):
        """Map each request to its row's turns before it, its answer and the row's tools."""
        return {
            row["messages"][n - 1]["content"]: (row["messages"][:n], turn, row.get("tools", []))
            for row in rows_of(simulation.output / "data" / f"domain_{split}.jsonl")
            for n, turn in enumerate(row["messages"])
            if turn["role"] == "assistant" and turn.get("weight", 1)
        }

    expected = answers("train")
    epoch = pools["domain"].draw(0, len(expected))
    assert sorted(map(request_of, epoch)) == sorted(expected)
    for prompt in epoch:
        history, answer, tools = expected[request_of(prompt)]
        assert list(prompt.messages[-len(history) :]) == history
        assert list(prompt.chat.tools[: len(tools)]) == tools
        target = tokenizer.decode(answered_ids(prompt, tokenizer)[1])
        assert f"{answer['content']}<|im_end|>" in target
        assert answer.get("reasoning_content", "") in target
        assert ("<think>" in target) == ("reasoning_content" in answer)
        assert ("<tool_call>" in target) == ("tool_calls" in answer)
    assert run.algorithm.fixed_teachers == {"general": "general"}
    trained = str([one.messages for pool in pools.values() for one in pool.train])
    unseen = ["A passage.", *answers("validation"), *answers("test")]
    assert not [text for text in unseen if f"{text}'" in trained]


@pytest.mark.parametrize(
    ("method", "way", "start"),
    [
        ("auto", "fixed", "inputs/base"),
        ("fit", "fixed", "models/fit"),
        ("sft", "on_policy", "runs/sft/export"),
        ("raft", "camopd", "runs/raft/export"),
    ],
)
def test_mixed_use_is_taught_to_the_model_of_any_method(tmp_path, method, way, start):
    simulation = simulation_of_facts(tmp_path)
    words = [f"--method={method}", "--mixed-use", KNOWLEDGE, "--minutes=6"]
    words += [f"mixed_use.ways=[{way}]", "mixed_use.learning_rate=3.0e-6"]
    simulation.specialize_until("evaluate", *words)
    *plain, run = simulation.runs.values()
    assert (run.optimizer.lr, run.minutes) == (3e-6, 3 if plain else 6)
    assert all(one.optimizer.lr > 3e-6 for one in plain)
    assert run.student.path.endswith(start)
    assert not run.algorithm.branches["domain"].samples
    rows = trainer_pools(run)["domain" if way == "fixed" else "mixed"].train
    assert any("good news" in row.answer for row in rows)
    if method == "fit":
        assert simulation.specialize(*words) == 0
        outcome = Outcome.read(simulation.output)
        assert (outcome.returned, list(outcome.models)) == (
            "mixed",
            ["base", "sft", "fit", "mixed"],
        )
        assert any("recall of trained facts" in caveat for caveat in outcome.caveats)


def test_raft_refines_a_fair_sample_of_the_rows_and_keeps_it_once_it_has_begun(
    refining, monkeypatch
):
    simulation, words = refining
    simulation.specialize_until("raft", *words)
    assert simulation.started == ["rows", "refine", "raft"]
    refined = list(trainer_pools(simulation.runs["raft"])["domain"].train)
    assert [one.answer for one in refined] == [f"indeed f{one.id[1:]} {WORDS}" for one in refined]
    numbers = {int(one.id[1:]) for one in refined}
    train = sorted(int(r["id"][1:]) for r in rows_of(simulation.output / "data/domain_train.jsonl"))
    assert len(numbers) == 16
    assert numbers < set(train)
    assert numbers != set(train[:16]), "a file may be sorted by topic"

    monkeypatch.setattr(assembly, "changed_content", lambda *_, **__: "other_numbers")
    assert simulation.specialize(*words) == 0
    assert simulation.started == ["raft", "evaluate"]
    assert list(trainer_pools(simulation.runs["raft"])["domain"].train) == refined
    outcome = Outcome.read(simulation.output)
    assert outcome.choices[0].value.startswith("16 of 16")
    assert any("original wording" in caveat for caveat in outcome.caveats)


def test_raft_trains_on_the_fused_answers_that_the_judges_have_scored(refining):
    def reply(number, body):
        asked.add((body["model"], is_judged(body)))
        return good_model(number, body)

    asked = set()
    simulation, words = refining
    server = Endpoint(reply)
    fuser, judge = (f"{{base_url: '{server.url}', model: {name}}}" for name in ("strong", "critic"))
    try:
        simulation.specialize_until("raft", *words, f"fuser={fuser}", f"judges=[{judge}, {fuser}]")
    finally:
        server.stop()
    assert asked == {("strong", False), ("strong", True), ("critic", True)}
    refined = trainer_pools(simulation.runs["raft"])["domain"].train
    assert [one.answer for one in refined] == [f"truly f{r.id[1:]} {WORDS}" for r in refined] != []


def test_a_missing_encoder_stops_the_work_before_any_model_starts(refining, monkeypatch, capsys):
    simulation, words = refining
    monkeypatch.setattr(row_configs, "DEFAULT_ENCODER", "/missing/encoder")
    assert simulation.specialize(*words) == 2
    assert re.search(r"filter\.encoder.*/missing/encoder", capsys.readouterr().err)
    assert (simulation.engines, simulation.runs) == ([], {})


def test_sft_skips_the_rows_without_an_answer_only_on_request(tmp_path, capsys):
    rows = ROWS + [{"question": f"why {n} ?", "answer": None} for n in range(20)]
    simulation = Simulation.of(tmp_path, rows)
    words = ("--method=sft", "domain.knowledge=false")
    assert simulation.specialize(*words) == 2
    allowance = re.search(r"no answer.* (max_dropped_fraction=0\.\d+)", capsys.readouterr().err)[1]
    simulation.specialize_until("sft", *words, allowance)
    run = simulation.runs["sft"]
    pool = read_pools(run, load_tokenizer(run.student.path))["domain"]
    assert pool.num_unusable == run.data.unusable > 0


def test_a_character_is_learned_from_its_rows_while_the_base_model_teaches_without_thoughts(
    tmp_path,
):
    simulation = Simulation.of(tmp_path, chats_of(character()), chat_tokenizer("qwen3"))
    simulation.specialize_until("evaluate", "--scope=system_prompt", "--changed-abilities=thinking")
    pools = trainer_pools(simulation.runs["conversations"])
    assert all(one.answer.startswith("Ahoy") for one in pools["domain"].train)
    assert any(SYSTEM not in str(one.messages) for one in pools["general"].train)
    assert modes_of(pools["general"].train) == {False}
