"""The program of `specialize`, with made-up exports, fits and measurements, and a scripted rewriter."""

import json
import logging
from dataclasses import replace
from pathlib import Path

import pytest
from huggingface_hub import ModelCard

from megadistill.commands.api.checks import check_run
from megadistill.config import RefineConfig, RunConfig, SpecializeConfig, load, parse
from megadistill.data.sources import read_pool
from megadistill.data.tokens.targets import answered_ids
from megadistill.launch.rundir import RunDir
from megadistill.models.tokenizers import load_tokenizer
from megadistill.recipes.fit.calibration import Calibration
from megadistill.recipes.pipeline.hardware.machine import DetectedHardware, detect_hardware
from megadistill.recipes.pipeline.hardware.sites import PLAN
from megadistill.recipes.pipeline.plain_runs import refining as specialize_refining
from megadistill.recipes.pipeline.report.delivery import deliver
from megadistill.recipes.pipeline.report.figures import all_series
from megadistill.recipes.pipeline.sizing.budget import DELIVERY_S, GRACE
from megadistill.recipes.pipeline.sizing.plan import MIN_STEPS, Plan
from megadistill.recipes.pipeline.workspace.directory import Workspace
from megadistill.recipes.prompts.contexts.drawing import chat
from megadistill.recipes.specialize import pipeline as specialize
from megadistill.trainer.planning.hardware import GPUS
from tests.helpers.characters import SYSTEM, write_character
from tests.helpers.chat_templates import chat_tokenizer
from tests.helpers.tiny import write_model, write_model_config
from tests.inference.scripted import Endpoint
from tests.launch.in_process import shards_in_process
from tests.migrations.support import archived
from tests.prepare.refine.test_pipeline import good_model
from tests.prepare.refine.world import is_judged, make_world
from tests.recipes.pipeline.hinted_teacher import FACTS
from tests.recipes.pipeline.simulation import LARGE, SMALL, TWO_CORES, StoppedError, drive, on
from tests.recipes.pipeline.test_domain import TOOL
from tests.recipes.pipeline.test_knowledge import rows as fact_rows
from tests.recipes.pipeline.test_mixed_teaching import Taught
from tests.recipes.pipeline.written_runs import trainer_pools

WORDS = "is a plain thing that grows on a tree in the garden and is ripe when the summer ends"
ROWS = [
    {"id": f"q{n}", "question": f"what is f{n} ?", "answer": f"f{n} {WORDS}"} for n in range(60)
]
LONG_ROWS = [{"prompt": f"{n} {4 * WORDS}", "answer": f"label_{n % 7}"} for n in range(1500)]


class Bench(Taught):
    """Simulates `specialize`. Only the refinement's stages really run."""

    def __init__(self, folder, monkeypatch, base):
        results = {"base": (0.1, 0.0), "raft": (0.6, 0.1), "sft": (0.8, 0.6), "fit": (0.8, 0.05)}
        super().__init__({}, results)
        self.folder = folder
        self.base = base
        self.write_rows(ROWS)
        self.gpu = None
        monkeypatch.setattr(specialize, "detect_hardware", self._detect)
        monkeypatch.setattr(specialize_refining, "DEFAULT_ENCODER", str(self.base))

    def run(self, **changes):
        domain = {"source": {"kind": "file", "path": str(self.folder / "input.jsonl")}}
        domain["knowledge"] = self.knowledge
        tree = {"base": str(self.base), "output": str(self.folder / "out"), "domain": domain}
        tree |= {"ifeval": 0, "cluster": {"gpus_per_node": 0}, "date": "2026-01-01"}
        self.workspace = Workspace(parse(SpecializeConfig, tree | changes))
        self.settings = {"specialist": self.base}  # Every export is a copy of it.
        self.started, self.built = [], []
        self.seconds = 0.0
        return drive(specialize.specialize_program(self.workspace, self), self._phase)

    def write_rows(self, rows, knowledge=False):
        """Write the rows. With `knowledge=None`, the pipeline decides what they teach."""
        self.knowledge = knowledge
        (self.folder / "input.jsonl").write_text("".join(f"{json.dumps(row)}\n" for row in rows))

    def use_shape(self, shape, tokenizer=None):
        """Plan for a larger base model, which has no real weights."""
        tokenizer = tokenizer or load_tokenizer(self.base)
        self.base = write_model_config(self.folder / "larger-base", **shape)
        tokenizer.save_pretrained(self.base)
        (self.base / "model.safetensors").write_text("weights")

    def file(self, name):
        return self.folder / "out" / "configs" / f"{name}.yaml"

    def config(self, name):
        return load(RunConfig, self.file(name))

    def plan(self):
        return self.workspace.decision(PLAN, Plan)

    def records(self, name):
        return list(read_pool(self.config(name).data.pools["domain"]))

    def split(self, name):
        lines = (self.workspace.data / f"domain_{name}.jsonl").read_text().splitlines()
        return list(map(json.loads, lines))

    def _carry_out(self, stage):
        if stage.name.startswith("refine"):
            with shards_in_process([]):
                stage.run_here()
        else:
            super()._carry_out(stage)

    def _detect(self, config, model):
        if self.gpu is not None:
            return DetectedHardware(hardware=self.gpu, bf16=True)
        return (
            detect_hardware(config, model)
            if config.on_gpu
            else DetectedHardware(hardware=TWO_CORES, bf16=False)
        )


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    folder = tmp_path_factory.mktemp("base")
    return write_model(folder, max_position_embeddings=2048, eos_token_id=1)


@pytest.fixture
def bench(tmp_path, monkeypatch, base):
    return Bench(tmp_path, monkeypatch, base)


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


@pytest.mark.all_rows
def test_the_mixture_has_sfts_targets_for_as_many_epochs(bench):
    tokenizer = chat_tokenizer("qwen3")
    bench.use_shape(SMALL, tokenizer)
    bench.write_rows(varied_row(n) | {"privileged_context": "A passage."} for n in range(120))
    bench.run()
    run = bench.config("conversations")
    pools = trainer_pools(run)

    def answers(split):
        """Map each request to its row's turns before it, its answer and the row's tools."""
        return {
            row["messages"][n - 1]["content"]: (row["messages"][:n], turn, row.get("tools", []))
            for row in bench.split(split)
            for n, turn in enumerate(row["messages"])
            if turn["role"] == "assistant" and turn.get("weight", 1)
        }

    def requests(prompts):
        return [one.messages[-1]["content"] for one in prompts]

    expected = answers("train")
    drawn = pools["domain"].draw(0, run.steps * int(run.algorithm.schedule.shares["domain"]))
    assert sorted(requests(drawn[: 3 * len(expected)])) == sorted(3 * list(expected))
    for prompt in drawn[: len(expected)]:
        history, answer, tools = expected[prompt.messages[-1]["content"]]
        assert list(prompt.messages[-len(history) :]) == history
        assert list(prompt.chat.tools[: len(tools)]) == tools
        target = tokenizer.decode(answered_ids(prompt, tokenizer)[1])
        assert f"{answer['content']}<|im_end|>" in target
        assert answer.get("reasoning_content", "") in target
        assert ("<think>" in target) == ("reasoning_content" in answer)
        assert ("<tool_call>" in target) == ("tool_calls" in answer)
    assert run.algorithm.branches["domain"].teacher is None
    assert run.algorithm.fixed_teachers == {"general": "general", "safety": "general"}
    assert set(requests(pools["domain_heldout"].heldout)) <= answers("validation").keys()
    trained = str([one.messages for pool in pools.values() for one in pool.train])
    unseen = ["A passage.", *answers("validation"), *answers("test")]
    assert not [text for text in unseen if f"{text}'" in trained]


@pytest.mark.parametrize(
    ("method", "built", "tested"),
    [
        ("auto", ["conversations"], ["specialized"]),
        ("fit", ["sft", "fit"], ["sft", "fit"]),
        ("raft", ["raft"], ["raft"]),
        ("sft", ["sft"], ["sft"]),
    ],
)
def test_a_method_does_only_its_own_work(bench, method, built, tested):
    bench.write_rows(row | {"privileged_context": "a tree"} for row in ROWS)
    findings = bench.run(method=method)
    assert bench.built == built
    assert ("mixture" in bench.started) == (method in ("auto", "fit"))
    ((name, run),) = bench.runs.items()
    assert (run.student.path, run.data.keep_thinking) == (str(bench.base), True)
    check_run(bench.file(name))
    first = trainer_pools(run)["domain"].train[0]
    assert ("a tree" in first.teacher_prompts.values()) == (method == "raft")
    assert findings.tested[tested[0]].path.endswith(f"{run.steps:06}"), "the loss breaks a tie"
    outcome = deliver(bench.workspace, findings)
    assert (outcome.returned, list(outcome.models)) == (tested[-1], ["base", *tested])
    assert ("RAFT" in outcome.summary) == (method == "raft")
    assert ("trains no refusals" in outcome.verdict) == (method in ("sft", "raft"))


def test_the_method_all_has_the_result_keys_of_the_released_default(bench, monkeypatch):
    monkeypatch.setattr("megadistill.recipes.pipeline.report.delivery.results_page", lambda *_: "")
    findings = bench.run(method="all", minutes=10)
    outcome = deliver(bench.workspace, findings)
    released = json.loads(archived("0.5-pipelines")["specialize/finished/results.json"][0])
    assert list(outcome.models) == list(released["models"]) == ["base", "sft", "fit", "raft"]
    assert outcome.headlines.keys() >= released["headlines"].keys()
    assert outcome.headlines["domain_difference"].figure.value == pytest.approx(0.6 - 0.8)
    fitted, _ = Calibration.read(bench.fitted[0].calibration.path).teachers
    assert fitted.path == findings.tested["sft"].path


@pytest.mark.parametrize(
    ("method", "way"),
    [("auto", "fixed"), ("fit", "fixed"), ("sft", "on_policy"), ("raft", "camopd")],
)
def test_mixed_use_is_taught_to_the_model_of_any_method(bench, recover_settings, method, way):
    bench.base = Path(recover_settings["base"])
    bench.write_rows(FACTS)
    bench.results["conversations"] = (0.8, 0.01)
    mixed_use = {"steps": 4, "learning_rate": 3e-6, "ways": [way]}
    findings = bench.run(method=method, mixed_use=mixed_use)
    *plain, run = bench.runs.values()
    assert (run.steps, run.optimizer.lr) == (4 if plain else 32, 3e-6)  # It must learn the domain.
    assert all(one.steps > 4 and one.optimizer.lr > 3e-6 for one in plain)
    assert run.student.path == findings.tested[method if plain else "base"].path
    assert trainer_pools(run).keys() >= {"general", "domain", "mixed"}
    assert not run.algorithm.branches["domain"].samples
    assert findings.returned == "mixed"
    assert "mixed-use model is returned" in findings.verdict


@pytest.mark.parametrize(
    ("method", "nodes", "gpus"),
    [("auto", 1, 1), ("auto", 4, 8), ("raft", 1, 1), ("raft", 1, 8), ("sft", 4, 8)],
)
def test_the_run_is_valid_on_gpus(bench, method, nodes, gpus):
    bench.stop = name = "conversations" if method == "auto" else method
    with pytest.raises(StoppedError):
        bench.run(method=method, cluster={"nodes": nodes, "gpus_per_node": gpus}, slurm=nodes > 1)
    check_run(bench.file(name))
    run = bench.config(name)
    assert (run.cluster.nodes, run.cluster.gpus_per_node) == (nodes, gpus)
    assert run.batch.size >= nodes * gpus


def test_validation_chooses_the_model_and_the_test_rows_only_report(bench, monkeypatch):
    def set_score(stage):
        bench.results["step-000002"] = (0.1, 0.9) if stage.name == "test" else (0.8, 0.05)

    bench.on_stage = set_score
    findings = bench.run(method="raft", steps=4, learning_rate=3e-5, max_tokens=9)
    raft = bench.config("raft")
    assert (raft.steps, raft.optimizer.lr, raft.rollout.max_tokens) == (4, 3e-5, 9)
    assert findings.returned == "raft"
    assert findings.tested["raft"].path.endswith("step-000002")
    assert "80.0%" in findings.verdict
    assert "--rewriter" in findings.choices[0].reason
    monkeypatch.setattr("megadistill.recipes.pipeline.report.delivery.results_page", lambda *_: "")
    assert any("test rows" in text for text in deliver(bench.workspace, findings).warnings)


def test_only_the_rows_that_training_sees_are_refined(bench, tmp_path, monkeypatch):
    unanswered = [{"id": f"u{n}", "question": f"why {n} ?", "answer": None} for n in range(20)]
    make_world(tmp_path, monkeypatch, ROWS + unanswered)
    rewriter = write_model_config(tmp_path / "model", vocab_size=1000)
    settings = {"rewriter": str(rewriter), "steps": 5}
    findings = bench.run(**settings)
    refined = bench.records("raft")
    assert list(bench.runs) == ["raft"]
    assert len(refined) == 5 * bench.config("raft").batch.size
    assert [r.answer for r in refined] == [f"indeed f{r.id[1:]} {WORDS}" for r in refined]
    assert [r.id for r in refined] != sorted((r.id for r in refined), key=lambda n: int(n[1:]))
    assert {r.id for r in refined} < {row["id"] for row in bench.split("train")}
    assert findings.choices[0].value.startswith(f"{len(refined)} of {len(refined)}")
    check_run(bench.file("raft"))
    assert bench.run(**settings) == findings
    RunDir.of(bench.config("raft")).metrics_file.touch()
    file = bench.file("refine")
    file.write_text(file.read_text().replace("filter:\n", "filter:\n  tau: 1.0\n"))
    with pytest.raises(ValueError, match=r"refined\.jsonl.*runs/raft"):
        bench.run(**settings)


@pytest.mark.integration
def test_raft_trains_on_the_fused_answers_that_the_judges_have_scored(bench, tmp_path, monkeypatch):
    def reply(number, body):
        asked.add((body["model"], is_judged(body)))
        return good_model(number, body)

    asked = set()
    make_world(tmp_path, monkeypatch, ROWS)
    rewriter = write_model_config(tmp_path / "model", vocab_size=1000)
    server = Endpoint(reply)
    fuser, judge = ({"base_url": server.url, "model": name} for name in ("strong", "critic"))
    bench.stop = "raft"
    try:
        with pytest.raises(StoppedError):
            bench.run(rewriter=str(rewriter), fuser=fuser, judges=[judge, fuser], steps=1)
    finally:
        server.stop()
    assert asked == {("strong", False), ("strong", True), ("critic", True)}
    refined = bench.records("raft")
    assert [r.answer for r in refined] == [f"truly f{r.id[1:]} {WORDS}" for r in refined] != []


def test_a_served_fuser_and_its_judge_must_fit_on_one_node(bench, large):
    settings = {"fuser": large["base"], "judges": [large["specialist"]]}
    with pytest.raises(ValueError, match=r"--fuser: .*--rewriter"):
        bench.run(**settings)
    settings["rewriter"] = str(bench.base)
    with pytest.raises(ValueError, match=r"--gpus: found 1, .* need 2"):
        bench.run(**settings, **on(1, 1))
    bench.stop = "answers"
    with pytest.raises(StoppedError):
        bench.run(**settings, **on(1, 4, 24))
    config = load(RefineConfig, bench.file("refine"))
    used = [config.models[name] for name in (config.fusion.model, *config.fusion.judges)]
    assert [(one.path, one.engine.tp) for one in used] == [
        (large["base"], 2),
        (large["specialist"], 2),
    ]


def test_fp8_and_wandb_reach_the_run_and_only_wandb_changes_once_it_has_begun(bench):
    bench.stop = "conversations"
    with pytest.raises(StoppedError):
        bench.run(fp8="blockwise", **on(1, 1))
    with pytest.raises(StoppedError):
        bench.run(wandb="offline", wandb_project="mine", **on(1, 1))
    check_run(bench.file("conversations"))
    run = bench.config("conversations")
    assert (run.precision, run.log.wandb, run.log.project) == ("fp8_blockwise", "offline", "mine")


def test_a_rewriter_without_an_encoder_fails_before_any_measurement(bench, monkeypatch):
    monkeypatch.setattr(specialize_refining, "DEFAULT_ENCODER", "/missing/encoder")
    with pytest.raises(ValueError, match=r"(?s)filter\.encoder.*/missing/encoder.*refine\.yaml"):
        bench.run(rewriter=str(bench.base))
    assert not bench.measured


def test_the_sft_step_with_the_lowest_validation_loss_is_fitted(bench):
    bench.losses = (1.0, 0.4, 0.5)
    bench.fallbacks = {"too few tokens": 7}
    findings = bench.run(method="fit", steps=4)
    (fit,) = bench.fitted
    sft = findings.tested["sft"].path
    assert sft.endswith("step-000002")
    teachers = Calibration.read(fit.calibration.path).teachers
    assert [one.path for one in teachers] == [sft, str(bench.base)]

    outcome = deliver(bench.workspace, findings)
    assert (outcome.model_dir / "model.safetensors").read_text() == str(fit.target)
    card = ModelCard.load(outcome.model_dir / "README.md")
    assert "closed form" in card.text
    for text in (card.text, outcome.report.read_text()):
        assert "7 of the weight matrices" in text
        assert "Fit minus SFT" in text
    difference = outcome.headlines["fit_general_kl_difference"].figure.value
    assert difference == pytest.approx(0.05 - 0.6)
    assert bench.run(method="fit", steps=4) == findings
    assert not bench.started


def test_adapters_are_trained_and_fitted_if_nothing_else_fits_in_memory(bench):
    bench.use_shape(LARGE)
    bench.gpu = replace(GPUS["h100"], memory=28e9)
    findings = bench.run(cluster={"gpus_per_node": 1}, method="fit")
    sft = bench.config("sft")
    assert (sft.student.lora.export, sft.optimizer.lr) == ("merged", 5e-5)
    assert findings.returned == "fit"
    with pytest.raises(ValueError, match=r"memory.*--gpus"):
        bench.run(cluster={"gpus_per_node": 1}, method="raft", output=str(bench.folder / "other"))


def test_the_default_method_trains_adapters_on_a_small_gpu(bench):
    bench.use_shape(LARGE)
    bench.gpu = replace(GPUS["h100"], memory=28e9)
    assert bench.run(cluster={"gpus_per_node": 1}).returned == "specialized"
    assert bench.config("conversations").student.lora.export == "merged"


@pytest.mark.parametrize(
    ("method", "minutes", "slowdown"), [("auto", 30, 1), ("auto", 30, 2), ("fit", 45, 1.3)]
)
def test_the_work_ends_on_time(bench, method, minutes, slowdown):
    bench.use_shape(SMALL)
    bench.write_rows(LONG_ROWS)
    bench.slowdown = slowdown
    findings = bench.run(method=method, minutes=minutes)
    assert findings.minutes + DELIVERY_S / 60 <= GRACE * minutes
    assert findings.returned is not None
    if slowdown == 1:
        assert bench.config("conversations").minutes > minutes / 2


@pytest.mark.parametrize(("stage", "returned"), [("fit", "sft"), ("test", "fit")])
def test_a_failed_stage_withholds_no_validated_model(bench, stage, returned):
    bench.failing = (stage,)
    findings = bench.run(method="fit")
    assert findings.returned == returned
    assert [failure.split()[1] for failure in findings.failures] == [stage]
    assert (findings.split == "validation") == (stage == "test")


def test_the_closest_model_is_named_if_none_qualifies(bench):
    bench.results |= {"sft": (0.09, 0.6), "fit": (0.0, 0.1)}
    findings = bench.run(method="fit", steps=4)
    assert (findings.returned, findings.closest) == (None, "sft")
    assert "`steps`" in findings.verdict


def test_a_tiny_budget_leaves_a_plain_run_its_fewest_steps(bench):
    bench.run(method="sft", minutes=0.5)
    assert bench.plan().runs["sft"].steps == MIN_STEPS


def test_a_tiny_budget_warns_and_more_minutes_continue_its_run(bench, caplog):
    with caplog.at_level(logging.WARNING):
        findings = bench.run(minutes=0.5)
    (warning,) = [text for text in findings.caveats if "--minutes 0.5" in text]
    assert caplog.text.count(warning.partition(" At its")[0]) == 1  # A later estimate may differ.
    assert bench.plan().runs["conversations"].steps == MIN_STEPS
    assert [one.split for one in bench.measured if not one.part.index] == ["test", "test"]
    assert findings.returned == "specialized"
    assert "On the test rows" in findings.verdict
    first = bench.config("conversations")
    bench.run(minutes=10.5)
    assert bench.config("conversations").minutes == pytest.approx(first.minutes + 10)
    assert "mixture" not in bench.started


def test_a_character_is_learned_from_its_rows_while_the_base_model_teaches_without_thoughts(bench):
    bench.use_shape(SMALL, chat_tokenizer("qwen3"))
    write_character(bench.folder / "input.jsonl")
    bench.run(scope="system_prompt", changed_abilities="thinking")
    pools = trainer_pools(bench.config("conversations"))
    assert all(one.answer.startswith("Ahoy") for one in pools["domain"].train)
    assert not any(SYSTEM in str(one.messages) for one in pools["general"].train)
    for one in bench.measured:
        assert one.general.items()[0].template_kwargs["enable_thinking"] is False


def test_rows_without_answers_fail_before_any_work(bench):
    bench.write_rows([{"prompt": row["question"]} for row in ROWS])
    with pytest.raises(ValueError, match=r"--data.*input\.jsonl.*domain\.source\.answer"):
        bench.run()
    assert not bench.started


def test_a_response_that_leaves_no_room_for_the_prompt_is_rejected(bench):
    with pytest.raises(ValueError, match="max_tokens: found 2000"):
        bench.run(method="raft", max_tokens=2000)


def test_a_thinking_base_model_has_room_when_it_is_measured_and_in_raft(bench):
    bench.thoughts = {"base": [100, 140]}
    bench.run(method="raft")
    assert {arguments.split for arguments in bench.measured} == {"validation", "test"}
    for arguments in bench.measured:
        assert min(arguments.domain.max_tokens, arguments.general.max_tokens) > 2 * 140 + 20
    assert bench.config("raft").rollout.max_tokens > 2 * 120 + 20
    check_run(bench.file("raft"))


def test_a_gpu_that_cannot_train_may_fit_a_finished_run(bench):
    bench.use_shape(LARGE)
    first = bench.run(method="fit", cluster={"gpus_per_node": 8}, slurm=True)
    small = {"gpus_per_node": 1, "gpu_memory_gb": 21.8}
    again = bench.run(method="fit", cluster=small, slurm=True)
    assert again.tested["fit"].path == first.tested["fit"].path
    assert not bench.built


def test_on_other_hardware_an_unfinished_run_is_planned_again(bench):
    bench.use_shape(SMALL)
    bench.stop = "raft"
    with pytest.raises(StoppedError):
        bench.run(method="raft")
    bench.stop = None
    bench.run(method="raft", **on(4, 8))
    raft = bench.config("raft")
    assert (raft.device, raft.precision, raft.cluster.nodes) == ("cuda", "bf16", 4)
    assert raft.batch.size >= 32


def test_the_thoughts_that_the_references_teach_get_room(bench):
    bench.write_rows(
        [row | {"answer": f"<think> {15 * f'{WORDS} '} </think> {row['answer']}"} for row in ROWS]
    )
    bench.run(method="sft")
    assert bench.measured[-1].domain.thought_tokens > 15 * len(WORDS.split())


def test_all_facts_are_trained_ten_times_and_the_report_says_what_was_scored(bench):
    bench.write_rows(fact_rows(), knowledge=None)
    findings = bench.run(method="sft")
    assert bench.config("sft").steps * bench.config("sft").batch.size == 400
    assert "reworded training rows" in all_series(findings)["domain"].metric.scope
    assert any("recall of trained facts" in caveat for caveat in findings.caveats)
