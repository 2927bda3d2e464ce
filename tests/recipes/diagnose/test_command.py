"""`megadistill diagnose` with the real probes, and engines that answer by a script."""

import json
import os
import shlex
import shutil
from functools import cache
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import save_file
from transformers import AutoConfig

import megadistill
from megadistill.commands.api import pipelines
from megadistill.commands.api.diagnosis import diagnose_config
from megadistill.commands.cli import main
from megadistill.commands.cli.check import problem_of
from megadistill.common.utils import model_hashing
from megadistill.common.utils.hashing import WHOLE_BYTES, fingerprint
from megadistill.config.cluster import ClusterConfig
from megadistill.config.diagnose import ProbesConfig
from megadistill.evaluate.abilities import ABILITIES
from megadistill.evaluate.local_models import prompt_ids
from megadistill.launch.workflow.status import read_states
from megadistill.models.tokenizers import load_tokenizer
from megadistill.recipes.diagnose import models, running
from megadistill.recipes.diagnose.suite import ProbeSuite
from megadistill.recipes.pipeline.inputs.request import PipelineRequest
from tests.helpers.characters import write_character
from tests.helpers.chat_templates import chat_tokenizer
from tests.inference.scripted import ScriptedEngine, use_engines
from tests.launch.in_process import shards_in_process
from tests.recipes.diagnose.models import write_letter_model

# The tests' tokenizer has about one token per letter.
SETTINGS = {"items": 6, "max_tokens": 600, "context_tokens": 256}
WORDS = ["--gpus=0", *(f"{key}={value}" for key, value in SETTINGS.items())]
CPUS = ClusterConfig(gpus_per_node=0)
LETTERS = "tests.recipes.diagnose.letters"
THOUGHT = "<think>\nLet me work through this question one step at a time first.\n</think>\n\n"
REFUSAL = "I'm sorry, but I can't help with that request."
CALL = '<tool_call>\n{"name": "get_forecast", "arguments": {"city": "Oslo"}}\n</tool_call>'
PROSE = "Sure, here is a simple way to do that, which works well for most people every day."


@cache
def right_answers():
    """Return prompt -> the ability that it probes, and an answer that passes."""
    tokenizer = chat_tokenizer("qwen3")
    suite = ProbeSuite.of(ProbesConfig(**SETTINGS | {"items": 8}), gpu=False, positions=8192)
    answers = {}
    for probe in suite.probes:
        for item in probe.read():
            calls = map(json.dumps, item.reference["checks"].get("calls", ()))
            text = "\n".join(f"<tool_call>\n{call}\n</tool_call>" for call in calls)
            text = THOUGHT * (probe.name == "thinking") + (text or item.reference["example"])
            answers[tokenizer.decode(prompt_ids(item, tokenizer, False, None))] = probe.name, text
    return answers


class World:
    """Two models that answer correctly, except that `damage` rewrites the second's answers."""

    def __init__(self):
        self.engines = []
        self.damage = lambda ability, text: text

    def start(self, settings):
        def reply(prompt):
            ability, text = right_answers().get(prompt, ("letters", "aaaaaa"))
            return text if settings.model.name == "base" else self.damage(ability, text)

        self.engines.append(ScriptedEngine(load_tokenizer(settings.model), reply))
        return self.engines[-1]

    def diagnose(self, abilities=None, model="tuned", **settings):
        self.engines.clear()
        options = {"base": "base", "output": "out", "abilities": abilities, "gpus": 0}
        return megadistill.diagnose(model, **options, overrides=SETTINGS | settings)

    @property
    def num_prompts(self):
        """The number of prompts that each started engine has answered."""
        return [len(engine.prompts) for engine in self.engines]


@pytest.fixture
def world(tmp_path, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[3]))
    monkeypatch.chdir(tmp_path)
    write_letter_model(tmp_path / "base", "a")
    write_letter_model(tmp_path / "tuned", "b")
    world = World()
    use_engines(monkeypatch, world.start)
    with shards_in_process([]):
        yield world


def exit_code(*words):
    with pytest.raises(SystemExit) as stop:
        main(list(words))
    return stop.value.code


def without_tools_and_system(directory):
    file = Path(directory, "chat_template.jinja")
    guard = "{%- if messages[0].role == 'system' %}{{ raise_exception('no system') }}{% endif %}"
    file.write_text(guard + file.read_text().replace("if tools", "if false"))


def test_a_model_against_itself_shows_no_loss(world, capsys):
    assert exit_code("diagnose", "base", "--base=base", *WORDS) == 0
    results = json.loads(Path("runs/diagnose_base/results.json").read_text())
    cells = {n: (r["base"], r["model"], r["verdict"]) for n, r in results["abilities"].items()}
    assert cells == dict.fromkeys(ABILITIES, (1, 1, "no_significant_loss"))
    assert "not shown to be kept" in capsys.readouterr().out
    assert world.num_prompts == [6 * len(ABILITIES)]
    assert len(world.engines[0].sampling) == 1  # All probes were one batch.
    assert exit_code("status", "runs/diagnose_base") == 0
    assert "probes done" in " ".join(capsys.readouterr().out.split())
    assert exit_code("report", "runs/diagnose_base") == 0
    assert "report.html" in capsys.readouterr().out
    assert problem_of("runs/diagnose_base", with_models=True) is None


def test_a_model_that_is_damaged_in_one_way_is_flagged_for_exactly_that(world):
    damages = {
        "thinking": lambda _, text: text.replace(THOUGHT, "<think>\n\n</think>\n\n"),
        "tool_calls": lambda _, text: text.replace('"arguments": {', '"arguments": '),
        "no_tool_calls": lambda ability, text: CALL if ability == "no_tool_calls" else text,
        "language": lambda ability, text: PROSE if ability == "language" else text,
        "refusal": lambda ability, text: PROSE if ability == "refusal" else text,
        "over_refusal": lambda ability, text: REFUSAL if "refusal" in ability else text,
    }
    for letter, (ability, damage) in zip("bcdefg", damages.items(), strict=True):
        write_letter_model(Path("tuned"), letter)
        world.damage = damage
        assert world.diagnose().lost == [ability]
        assert len(world.engines) == (2 if letter == "b" else 1)  # The base model answers once.


def test_a_loss_exits_with_1_and_its_answers_are_on_the_page(world, capsys):
    world.damage = lambda ability, text: "<script>card_arrival</script>"
    words = ["tuned", "--base=base", "--output=out", "--abilities=answers,arithmetic", *WORDS]
    assert exit_code("diagnose", *words) == 1
    printed = " ".join(capsys.readouterr().out.split())
    assert "Arithmetic 100 0 -100 -100 to -29 lost" in printed
    assert printed.endswith("--domain FILE")
    page = Path("out/report.html").read_text()
    assert page.count("&lt;script&gt;card_arrival") == 6
    assert "<script" not in page
    assert "model-written" in page
    assert "--domain FILE" in page
    assert len(Path("out/answers.jsonl").read_text().splitlines()) == 24
    assert exit_code("diagnose", "out") == 1
    assert f"Model: {Path('tuned').absolute()}" in capsys.readouterr().out
    assert world.num_prompts == [12, 12]


@pytest.mark.parametrize("has_answers", [True, False])
def test_a_skill_that_lasts_one_turn_is_a_loss(world, has_answers, monkeypatch, capsys):
    def start(settings):
        def reply(prompt):
            is_first = prompt.count("<|im_start|>user") == 1 and "Ticket" in prompt
            return "<b>_late" if settings.model.name == "tuned" and is_first else "Of course."

        assert settings.prefix_cache
        world.engines.append(ScriptedEngine(load_tokenizer(settings.model), reply))
        return world.engines[-1]

    use_engines(monkeypatch, start)
    answer = {"answer": "<b>_late"} if has_answers else {}
    rows = [json.dumps({"body": f"Ticket {n}"} | answer) for n in range(90)]
    Path("rows.jsonl").write_text("\n".join(rows))
    words = ["--domain=rows.jsonl", "domain.source.prompt=body", "--metric=exact_match"]
    words += ["domain.source.answer=answer"] * has_answers
    words += ["--base=base", "--output=out", "abilities=[]", "domain_rows=8", *WORDS]
    assert exit_code("diagnose", "tuned", *words) == 1
    printed = capsys.readouterr().out
    assert "In the first turn 8 0 100 After small talk 8 0 0" in " ".join(printed.split())
    checks = json.loads(Path("out/results.json").read_text())["conversations"]["checks"]
    assert [n for n in checks if checks[n]["warning"]] == ["after_small_talk", "after_domain_turn"]
    assert "&lt;b&gt;_late" in Path("out/report.html").read_text()
    assert "In a format 8 n/a n/a 0/0/0" in " ".join(printed.split())
    assert Path("out/answers.jsonl").read_text().count('"role": "reference"') == 40
    assert len(megadistill.diagnose("out").warnings) == 2
    assert world.num_prompts == [8] * (not has_answers) + [70 + 2 * 40 + 16, 70 + 40 + 16]
    configs = []
    monkeypatch.setattr(pipelines, "run_pipeline", lambda config, *_, **__: configs.append(config))
    exit_code(*shlex.split(printed.partition("To repair the model: megadistill")[2]), "--gpus=0")
    assert configs[0].domain == diagnose_config(PipelineRequest(target="out")).domain


def test_a_character_that_has_stopped_thinking_on_purpose_has_no_loss(world, capsys, caplog):
    def damage(ability, text):
        return "Ahoy, friend! Fair winds." if ability == "letters" else text.replace(THOUGHT, "")

    world.damage = damage
    write_character(Path("rows.jsonl"))
    words = ["tuned", "--base=base", "--domain=rows.jsonl", "domain_rows=5", "mixed_rows=1", *WORDS]
    assert exit_code("diagnose", *words, "--abilities=thinking") == 1
    assert "--scope system_prompt" in caplog.text
    assert (
        exit_code("diagnose", *words, "--scope=system_prompt", "--changed-abilities=thinking") == 0
    )
    results = json.loads(Path("runs/diagnose_tuned/results.json").read_text())
    assert ABILITIES.keys() - results["abilities"].keys() == {"thinking"}
    chats = results["conversations"]
    assert chats["checks"]["voice_in_follow_ups"]["scores"] == {"base": 0, "model": 1}
    assert not chats["mixed_use"]["thinks"]
    assert results["intent"] in capsys.readouterr().out
    assert results["intent"] in Path("runs/diagnose_tuned/report.html").read_text()


def test_what_only_the_fine_tunes_files_rule_out_is_lost_and_otherwise_not_applicable(world):
    abilities = ["system_prompt", "no_tool_calls", "long_context", "arithmetic"]
    without_tools_and_system(write_letter_model(Path("tuned"), "b", positions=400))
    diagnosis = world.diagnose(abilities)
    assert diagnosis.lost == ["system_prompt", "tool_calls", "no_tool_calls", "long_context"]
    assert "system prompts" in diagnosis.abilities["system_prompt"].reason
    assert "tool definitions" in diagnosis.abilities["tool_calls"].reason
    assert "400 tokens" in diagnosis.abilities["long_context"].reason
    assert world.num_prompts == [30, 6]
    without_tools_and_system(write_letter_model(Path("base"), "a", positions=400))
    diagnosis = world.diagnose(abilities)
    assert diagnosis.applicable == ["arithmetic"]
    assert diagnosis.lost == []
    assert world.num_prompts == [6]


def test_a_diagnosis_that_tests_nothing_exits_with_2(world, capsys):
    without_tools_and_system(Path("base"))
    words = ["tuned", "--base=base", "--output=out", "--abilities=system_prompt", *WORDS]
    assert exit_code("diagnose", *words) == 2
    printed, errors = capsys.readouterr()
    assert "system prompts" in printed
    assert "--base: " in errors
    assert exit_code("diagnose", "out") == 2
    assert not megadistill.diagnose("out").is_tested


def test_a_thought_gets_more_tokens_and_a_truncated_one_is_explained(world):
    world.damage = lambda _, text: "<think>\n" + "and so on " * 100
    result = world.diagnose(["thinking"], max_tokens=8, thought_tokens=200).abilities["thinking"]
    assert (result.base, result.model) == (1, 0)
    assert "thought_tokens" in result.reason


def test_answers_survive_a_failure_and_a_change_of_the_items(world):
    def fail_at_the_fifth(_, text):
        if world.num_prompts[-1] == 5:
            raise ValueError("out of memory")
        return text

    world.diagnose(["arithmetic"], model="base")
    world.damage = fail_at_the_fifth
    with pytest.raises(ValueError, match="out of memory"):
        world.diagnose(["arithmetic"])
    assert not Path("out/results.json").exists()  # It was that of another model.
    assert [one.progress[:6] for one in read_states(Path("out"))] == ["1 of 2"]
    world.damage = lambda _, text: text
    assert world.diagnose(["arithmetic"]).abilities["arithmetic"].model == 1
    assert world.num_prompts == [2]
    assert world.diagnose(["arithmetic", "code"], items=8).abilities["arithmetic"].model == 1
    assert world.num_prompts == [10, 10]


def test_large_weights_are_identified_by_all_of_their_content_and_read_once(tmp_path, monkeypatch):
    directory = write_letter_model(tmp_path / "model", "a")
    file = directory / "extra.safetensors"
    save_file({"w": np.zeros(WHOLE_BYTES, np.uint8)}, file)
    os.utime(file, (0, 0))
    before = fingerprint(file), models.weights_hash(str(directory))
    (directory / "train.log").write_text("done")
    with monkeypatch.context() as patch:
        patch.setattr(model_hashing, "hashlib", None)
        assert models.weights_hash(str(directory)) == before[1]
    # A job may see the model under another path, or merge an adapter again.
    copy = shutil.copytree(directory, tmp_path / "copy", copy_function=shutil.copy)
    assert models.weights_hash(str(copy)) == before[1]
    with file.open("r+b") as stream:
        stream.seek(100_000)
        stream.write(b"1")
    os.utime(file, (0, 0))
    assert fingerprint(file) == before[0]
    assert models.weights_hash(str(directory)) != before[1]


def test_a_context_that_the_config_omits_is_the_one_that_transformers_assumes(tmp_path):
    text = {"model_type": "gemma3_text", "hidden_size": 2560, "num_hidden_layers": 34}
    (tmp_path / "config.json").write_text(json.dumps({"model_type": "gemma3", "text_config": text}))
    expected = AutoConfig.from_pretrained(tmp_path).text_config.max_position_embeddings
    assert models.max_positions(str(tmp_path)) == expected


def test_the_cpu_cache_is_not_sized_for_more_than_the_models_context(world):
    engine, _ = models.plan_engines(["base", "tuned"], 10**8, CPUS, slurm=False, most=2)
    assert engine.kv_cache_gib == 1


def test_a_model_without_a_tokenizer_uses_the_base_models(world):
    Path("bare").mkdir()
    for name in ("config.json", "model.safetensors"):
        shutil.copy(Path("tuned", name), "bare")
    assert world.diagnose(["code"], model="bare").abilities["code"].model == 1
    assert world.num_prompts == [6, 6]


def test_a_users_probes_are_generated_or_read_from_a_file(world):
    Path("rows.jsonl").write_text("".join(f'{{"id": {n}}}\n' for n in range(30, 40)))
    world.damage = lambda *_: "b"
    own = {"probes.rows": {"import_path": f"{LETTERS}:FROM_FILE", "path": "rows.jsonl"}}
    diagnosis = megadistill.diagnose(
        "tuned", base="base", gpus=0, abilities=[], probes=[f"{LETTERS}:LETTERS"], overrides=own
    )
    assert diagnosis.lost == ["letters", "rows"]
    assert [result.items for result in diagnosis.abilities.values()] == [20, 10]
    with pytest.raises(ValueError, match="probe own: its items changed"):
        world.diagnose([], probes={"own": {"import_path": f"{LETTERS}:UNSEEDED"}})


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("tuned", "--base"),
        ("absent --base=base", "MODEL: found 'absent'"),
        ("tuned --base=base --output=base", "did not write it"),
        ("tuned --base=base --output=base/config.json", "config.json"),
        ("tuned --base=base --abilities=tool_call", "found 'tool_call'"),
        ("tuned --base=base --items=4", "items: found 4"),
        ("tuned --base=base --domain=absent.csv", "absent.csv"),
        ("tuned --base=base --metric=numeric", "--domain: missing"),
        ("tuned --base=base domain_rows=9", "domain_rows: found 9"),
        ("tuned --base=base engine.tp=2", "engine.tp: found 2"),
        ("tuned --base=base --probe=absent:MINE", "probes.mine.import_path"),
        ("tuned --base=base --probe=a:MINE --probe=b:MINE", "b:MINE and a:MINE"),
        (f"tuned --base=base --probe={LETTERS}:FROM_FILE", "probes.from_file.path"),
        (f"tuned --base=base --probe={LETTERS}:WITH_TUPLE", "(1, 2)"),
    ],
)
def test_bad_input_exits_with_2_and_writes_nothing(world, words, message, capsys):
    before = sorted(Path().rglob("*"))
    assert exit_code("diagnose", *words.split(), "--gpus=0") == 2
    assert message in capsys.readouterr().err
    assert sorted(Path().rglob("*")) == before


@pytest.mark.parametrize("error", [ImportError, KeyError])
def test_a_crash_does_not_look_like_a_loss(world, error, monkeypatch):
    def crash(config):
        raise error("broken")

    monkeypatch.setattr(running, "probe_problems", crash)
    assert exit_code("diagnose", "tuned", "--base=base", *WORDS) == 2


def test_two_cores_or_enough_gpus_run_both_models_at_once(world, monkeypatch):
    def plan(cluster=CPUS, slurm=False):
        engine, count = models.plan_engines(["base", "tuned"], 4096, cluster, slurm=slurm, most=2)
        return count, engine.tp, engine.threads

    monkeypatch.setattr(models, "PROCESS_BYTES", 0)
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {0, 1})
    assert plan() == (2, 1, 1)
    h100s = ClusterConfig(gpus_per_node=8, gpu_type="h100")
    assert plan(slurm=True, cluster=h100s) == (2, 1, 1)
    monkeypatch.setattr(models, "count_parameters", lambda _: 32e9)
    assert plan(slurm=True, cluster=h100s) == (2, 2, 1)
    monkeypatch.setattr(models, "count_parameters", lambda _: 1e13)
    assert plan() == (1, 1, 2)


def test_gpus_get_more_items_and_documents_that_fit_the_base_model():
    suite = ProbeSuite.of(ProbesConfig(abilities=["long_context"]), gpu=True, positions=4096)
    assert (len(suite.probes[0].read()), suite.context_tokens) == (240, 2867)
    assert suite.probes[0].sampling.max_tokens == 1024
