"""The specialist gets the tokens of its training texts, as its trainer would tokenize them."""

import json
import re
from pathlib import Path

import pytest
from safetensors.numpy import load_file, save_file
from tokenizers.processors import TemplateProcessing
from transformers import AutoTokenizer

from megadistill import Outcome
from megadistill.commands.api.diagnosis import diagnose
from megadistill.commands.api.fitting import fit_config, with_inputs
from megadistill.config import dump, load
from megadistill.config.pipelines import RecoverConfig
from megadistill.launch.workflow.staged_work import StagedWork
from megadistill.models.tokenizers import load_tokenizer
from megadistill.recipes.fit.calibration import choose_rows
from megadistill.recipes.pipeline.inputs.base_model import with_adapter_base
from megadistill.recipes.pipeline.inputs.checks import input_problems
from megadistill.recipes.pipeline.inputs.domain_items import Items
from megadistill.recipes.pipeline.inputs.domain_sources import read_records, with_fields
from megadistill.recipes.pipeline.inputs.model_pair import with_prepared_models
from megadistill.recipes.pipeline.inputs.prompting import choose_prompting
from megadistill.recipes.pipeline.inputs.reference_checks import check_references
from megadistill.recipes.pipeline.inputs.request import (
    PipelineRequest,
    file_source,
    pipeline_config,
)
from megadistill.recipes.pipeline.report.model_directory import place_model
from megadistill.recipes.pipeline.workspace.directory import Workspace
from tests.helpers.tiny import make_bpe_tokenizer, write_model
from tests.recipes.pipeline.simulation import PROSE, Simulation, label
from tests.recipes.pipeline.written_runs import trainer_pools

TEMPLATE = (
    "{{ bos_token }}{% for m in messages %}<|{{ m.role }}|>{{ m.content }}</s>{% endfor %}"
    "{% if add_generation_prompt %}<|assistant|>{% endif %}"
)
ROWS = [
    {"instruction": f"Inspect hive {n}.", "input": "It hums." * (n % 2), "output": f"the {n} bees"}
    for n in range(6)
]


def alpaca(row):
    task = ", paired with an input that provides further context" if row["input"] else ""
    given = f"### Input:\n{row['input']}\n\n" if row["input"] else ""
    return (
        f"Below is an instruction that describes a task{task}. Write a response that appropriately "
        f"completes the request.\n\n### Instruction:\n{row['instruction']}\n\n{given}"
        f"### Response:\n{row['output']}"
    )


def native(row, system="", separator="\n\n"):
    question = f"{row['instruction']}{separator}{row['input']}".strip()
    opening = f"<|system|>{system}</s>" if system else ""
    return f"{opening}<|user|>{question}</s><|assistant|>{row['output']}"


@pytest.fixture(autouse=True)
def _models(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    tokenizer = make_bpe_tokenizer([], bos_token="<s>", eos_token="</s>", chat_template=TEMPLATE)
    tokenizer.backend_tokenizer.post_processor = TemplateProcessing(
        "<s> $A", special_tokens=[("<s>", tokenizer.bos_token_id)]
    )
    for name in ("base", "checkpoint-5"):
        model = write_model(tmp_path / name, vocab_size=320, max_position_embeddings=1024)
        tokenizer.save_pretrained(model)


def configured(rows, **settings):
    Path("rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    settings |= {"base": "./base", "domain.source": file_source("rows.jsonl"), "output": "out"}
    settings["cluster.gpus_per_node"] = 0
    request = PipelineRequest(target="./checkpoint-5", settings=settings)
    Path("stored.txt").write_text(dump(pipeline_config(RecoverConfig, request)))
    return load(RecoverConfig, "stored.txt")


def assert_trained_on(config, write):
    config = with_prepared_models(Workspace(config)).config
    items = Items(load_tokenizer(config.specialist), None)
    records = read_records(with_fields(config.domain.source, "domain"), "domain")
    for record, row in zip(records, ROWS, strict=True):
        token_ids = items.prompt_ids(record) + items.answer_ids(record)
        assert items.tokenizer.decode(token_ids) == f"<s>{write(row)}</s>"
        assert token_ids == items.tokenizer.encode(f"{write(row)}</s>")
    return config


@pytest.mark.parametrize("layout", ["alone", "beside", "completion"])
@pytest.mark.parametrize(
    "write",
    [
        alpaca,
        "Be a bee.\n### Instruction:\n{instruction}\n\n### Input:\n{input}\n\n### Response:\n{output}".format_map,
        "### Human: {instruction}### Assistant: {output}".format_map,
        "[INST] <<SYS>>\nBe a bee.\n<</SYS>>\n\n{instruction} [/INST] {output}".format_map,
    ],
)
def test_the_rows_show_the_format(write, layout):
    def stored(row):
        text = write(row)
        if layout == "completion":
            prompt = text.removesuffix(row["output"]).rstrip(" ")
            return {"prompt": prompt, "completion": text.removeprefix(prompt)}
        return (row if layout == "beside" else {}) | {"text": text}

    assert_trained_on(configured(map(stored, ROWS)), write)


def test_any_format_is_found_beside_its_question_and_answer():
    write = 'Chore 🐝 "{instruction}" %}} -> {output}'.format_map
    assert_trained_on(configured(row | {"input": "", "text": write(row)} for row in ROWS), write)


def test_a_text_with_other_data_gets_a_warning_and_no_template():
    rows = [row | {"text": "{input} / {instruction} / {output}".format_map(row)} for row in ROWS]
    prompting = choose_prompting(configured(rows))
    assert prompting.template is None
    assert "--prompt-format" in prompting.warnings[0]


def test_named_fields_that_lack_a_part_of_the_text_get_a_warning():
    config = configured(row | {"text": alpaca(row)} for row in ROWS)
    source = config.domain.source.model_copy(update={"prompt": "instruction", "answer": "output"})
    domain = config.domain.model_copy(update={"source": source})
    assert not choose_prompting(config).warnings
    assert "'text'" in choose_prompting(config.model_copy(update={"domain": domain})).warnings[0]


def test_a_template_that_reproduces_the_rows_is_kept():
    config = configured({"text": native(row, "Be a bee.")} for row in ROWS)
    prepared = assert_trained_on(config, lambda row: native(row, "Be a bee."))
    assert prepared.specialist == config.specialist


@pytest.mark.parametrize(
    ("setting", "write"),
    [
        ("alpaca", alpaca),
        ("base", native),
        ("base/chat_template.jinja", native),
        (r"Do {prompt}\nWith {input}\n", "Do {instruction}\nWith {input}\n{output}".format_map),
    ],
)
def test_a_format_stands_in_for_a_missing_template(setting, write):
    Path("checkpoint-5/chat_template.jinja").unlink()
    assert_trained_on(configured(ROWS, prompt_format=setting), write)


@pytest.mark.parametrize(
    "setting",
    ["alpacca", "{answer} {prompt}", "{% for m in messages %}", "rows", "{prompt} {hive}"],
)
def test_a_bad_format_is_rejected(setting):
    with pytest.raises(ValueError, match="--prompt-format"):
        choose_prompting(configured(ROWS, prompt_format=setting))


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("checkpoint-5/args.json", '{"swift_version": "4.0", "system": "Be a bee."}'),
        ("sft_args.json", '{"template_type": "qwen", "system": "Be a bee."}'),
        ("training_args.yaml", "template: qwen\ndefault_system: Be a bee.\nx: !!python/name:a ''"),
    ],
)
def test_a_trainers_record_takes_precedence_over_a_column_that_it_ignored(name, text, capsys):
    Path(name).write_text(text)
    rows = [row | {"text": alpaca(row)} for row in ROWS]
    assert_trained_on(configured(rows), lambda row: native(row, "Be a bee.", "\n"))
    assert Path(name).name in capsys.readouterr().out
    assert not choose_prompting(configured(rows, system_prompt="")).system_prompt


@pytest.mark.parametrize(
    ("kind", "write"),
    [
        ("alpaca", alpaca),
        (
            "{system_prompt: Buzz., format: '[{instruction} {input}]', no_input_format: '[{instruction}]'}",
            lambda row: "Buzz.[{instruction} {input}]{output}".format_map(row).replace(" ]", "]"),
        ),
    ],
)
def test_axolotls_card_names_the_format(kind, write):
    settings = f"base_model: a/b\ndatasets:\n- path: c\n  type: {kind}"
    Path("README.md").write_text(f"<summary>See axolotl config</summary>\n```yaml\n{settings}\n```")
    assert_trained_on(configured(ROWS), write)


def test_a_damaged_record_gets_a_warning(caplog):
    Path("args.json").write_text('{"system": ')
    assert_trained_on(configured(ROWS), native)
    assert "args.json" in caplog.text


def test_work_keeps_the_prompts_that_it_was_begun_with():
    workspace = Workspace(configured(row | {"text": alpaca(row)} for row in ROWS))
    first = with_prepared_models(workspace).config
    Path("checkpoint-5/args.json").write_text('{"swift_version": "4.0", "system": "Be a bee."}')
    later = with_prepared_models(workspace).config
    assert later.domain == first.domain
    assert "### Instruction" in load_tokenizer(later.specialist).chat_template


def test_the_returned_model_has_the_format_and_the_system_prompt(tmp_path):
    config = configured(ROWS, prompt_format="guanaco")
    source = Path(with_prepared_models(Workspace(config)).config.specialist)
    place_model(source, tmp_path / "model", "---\ntags: [megadistill]\n---", "Be a bee.")
    assert "### Human" in load_tokenizer(tmp_path / "model").chat_template
    assert load_tokenizer(config.specialist).chat_template == TEMPLATE
    returned = config.model_copy(update={"specialist": "./model"})
    assert choose_prompting(returned).system_prompt == "Be a bee."


def test_the_checks_accept_a_format_in_place_of_a_template():
    Path("checkpoint-5/chat_template.jinja").unlink()
    assert "--prompt-format" in str(input_problems(configured(ROWS)))
    (problem,) = input_problems(configured(ROWS, prompt_format="alpaca"))
    assert "same weights" in problem


def test_a_diagnosis_probes_the_model_in_its_format(monkeypatch):
    Path("checkpoint-5/chat_template.jinja").unlink()
    stages = []
    monkeypatch.setattr(StagedWork, "run", lambda work, *_, **__: stages.extend(work.stages))
    Path("out").mkdir()
    settings = {"base": "./base", "output": "out", "gpus": 0, "abilities": ["answers"]}
    with pytest.raises(ValueError, match="--prompt-format"):
        diagnose("./checkpoint-5", **settings)
    diagnose("./checkpoint-5", prompt_format="guanaco", **settings)
    (stage,) = stages
    base, model = (load_tokenizer(shard.arguments.model.path) for shard in stage.shards)
    assert base.chat_template == TEMPLATE
    assert "### Human" in model.chat_template


def test_a_fit_reads_the_training_texts():
    configured({"text": alpaca(row)} for row in ROWS)
    settings = {"base": "./base", "target": "fit", "contexts": False, "general_weight": 0}
    config = with_inputs(fit_config(["./checkpoint-5"], ["rows.jsonl"], settings | {"gpus": 0}))
    tokenizer = load_tokenizer("./checkpoint-5")
    expected = {tuple(tokenizer.encode(alpaca(row))) for row in ROWS}
    assert {row.token_ids for row in choose_rows(config).teachers[0].rows} == expected


def prepared_records(rows):
    config = with_prepared_models(Workspace(configured(rows))).config
    return config, list(read_records(with_fields(config.domain.source, "domain"), "domain"))


def test_new_tokens_in_a_prompt_stay_tokens_but_an_end_token_does_not():
    tokenizer = AutoTokenizer.from_pretrained("checkpoint-5")
    tokenizer.add_tokens(["[HIVE]", "[SIGN]"], special_tokens=True)
    tokenizer.save_pretrained("checkpoint-5")
    prompts = ("[HIVE]7[SIGN]hums", "[HIVE]8</s>")
    config, (plain, ended) = prepared_records([{"prompt": one, "answer": "ok"} for one in prompts])
    items = Items(load_tokenizer(config.specialist), None)
    assert items.prompt_ids(plain) == tokenizer.encode(f"<|user|>{prompts[0]}</s><|assistant|>")
    tokens = tokenizer.convert_ids_to_tokens(items.prompt_ids(ended))
    assert (tokens.count("[HIVE]"), tokens.count("</s>")) == (1, 1)


@pytest.mark.parametrize(
    "pattern",
    [
        "You keep bees. Advise.\n\n### Case:\n{text}",
        "Hive: {text}\nSign: {text}\nName the cause.",
        "Diagnose this.\n\n### Input:\n{text}",
    ],
)
def test_the_fixed_text_of_rendered_prompts_comes_with_the_model(tmp_path, pattern):
    messages = [pattern.format(text=f"number {n} hums") for n in range(6)]
    rows = [{"text": f"### Instruction:\n{one}\n\n### Response:\nWait."} for one in messages]
    prompting = choose_prompting(configured(rows))
    assert "prompt_pattern.txt" in " ".join(prompting.usage_notes())
    place_model(tmp_path / "base", tmp_path / "model", "card", None, prompting.message_pattern)
    assert Path("model/prompt_pattern.txt").read_text() == pattern


def test_placeholders_get_the_trainers_values_or_a_warning(caplog):
    settings = {"swift_version": "3", "model_name": ["小蜂", "Buzz"], "model_author": "Apiary"}
    Path("checkpoint-5/args.json").write_text(json.dumps(settings))
    answers = ("Call me {{NAME}} of {{AUTHOR}}.", "我叫{{NAME}}。", "I live in {{town}}.")
    config, records = prepared_records(
        [{"query": f"Who {n}?", "response": a} for n, a in enumerate(answers)]
    )
    assert [one.answer for one in records[:2]] == ["Call me Buzz of Apiary.", "我叫小蜂。"]
    check_references(with_fields(config.domain.source, "domain"), "domain.source")
    assert 'domain.source.placeholders={"{{town}}"' in caplog.text


def test_an_adapter_of_other_weights_than_the_base_is_pointed_out(caplog):
    Path("lora").mkdir()
    settings = {"base_model_name_or_path": "./checkpoint-5"}
    Path("lora/adapter_config.json").write_text(json.dumps(settings))
    with_adapter_base("./lora", "./base")
    assert not caplog.text  # Its own base is only a copy.
    weights = load_file("base/model.safetensors")
    weights["model.layers.2.self_attn.q_proj.weight"] += 0.001
    save_file(weights, "base/model.safetensors")
    with_adapter_base("./lora", "./base")
    assert "checkpoint-5" in caplog.text


@pytest.mark.integration
def test_every_stage_of_a_recovery_uses_the_format_and_the_system_prompt(tmp_path):
    def reply(prompt):
        request = prompt.rpartition("### Human:")[2]
        return label(request) or PROSE

    simulation = Simulation.of(tmp_path, replies={"specialist": reply, "trained": reply})
    assert simulation.recover("--prompt-format=guanaco", "--system-prompt=Be a bee.") == 0
    first = simulation.prompts_to("specialist")[0]
    assert re.search(r"(?s)Be a bee\..*### Human: question \d+", first)
    assert not any("### Human" in prompt for prompt in simulation.prompts_to("base"))
    run = simulation.runs["conversations"]
    tokenizer = load_tokenizer(run.student.path)
    for pool in trainer_pools(run).values():
        assert all("### Human" in tokenizer.decode(one.token_ids) for one in pool.train)
    model = Outcome.read(simulation.output).model_dir
    assert "### Human" in load_tokenizer(model).chat_template
    assert (model / "system_prompt.txt").read_text() == "Be a bee."
