"""Teachers that see another prompt than the student, against transformers in float64."""

import json
from dataclasses import replace
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import torch
from transformers import AutoModelForCausalLM

from megadistill.algorithms import make_algorithm
from megadistill.commands.api.checks import _record_checks
from megadistill.commands.cli.show_data import show_data
from megadistill.config import ConfigError, read_tree
from megadistill.config.teacher_context import ColumnContext, LastTurnContext
from megadistill.data.batching import packing
from megadistill.data.manifest import manifest
from megadistill.data.tokens.teacher_prompt import in_context
from megadistill.data.tokens.teacher_view import TeacherViews
from megadistill.evaluate.heldout import teacher_texts
from megadistill.inference.rollout.pool.notes import note_of, prompt_of
from megadistill.inference.rollout.store import read_rollouts, write_rollouts
from megadistill.launch.layout import layout
from megadistill.models.tokenizers import load_teacher_views
from megadistill.trainer.pools import read_pools
from megadistill.trainer.setup import texts_key
from megadistill.trainer.template_check import check_templates
from tests.helpers.chat_templates import chat_tokenizer
from tests.helpers.fake_engines import FakeTrainerRank
from tests.helpers.tiny import camopd_tree, make_config
from tests.trainer import teacher_world
from tests.trainer.teacher_world import run_tree, save, train_here
from tests.trainer.test_teacher_templates import TOOL, WITH_TOOLS, respond, tokenizer_with
from tests.trainer.test_trajectories import (
    TOP_K,
    K,
    MaskingEngine,
    reverse_kl,
    sampled,
    top_k,
    with_baseline,
)

STUDENT = chat_tokenizer("qwen3")
COLUMN = {"kind": "column", "name": "teacher"}
LAST_TURN = {"kind": "last_turn"}
ANSWER = {"kind": "answer"}
TRL = {"kind": "template"}
DOCUMENT = {"kind": "template", "text": "{document}\n{{Hint}}: {answer}\n{prompt}"}


def user(text):
    return {"role": "user", "content": text}


SYSTEM = {"role": "system", "content": "be salty"}
HISTORY = [SYSTEM, user("hello"), {"role": "assistant", "content": "ahoy"}]
CHAT = [*HISTORY, user("the tide"), {"role": "assistant", "content": "at noon"}]
COLUMNS = {
    "object": ({"messages": [SYSTEM, user("ebb")]}, [SYSTEM, user("ebb")]),
    "list": ([SYSTEM, user("flood")], [SYSTEM, user("flood")]),
    "text": ("high water", [*HISTORY, user("high water")]),
    "null": (None, CHAT[:-1]),
}
"""By row ID, the value of the teacher's column and the messages that it stands for."""
DOCUMENTS = {"object": "a table " * 40, "list": "{prompt} {0}", "text": "潮汐", "null": None}
ROWS = [
    {"id": name, "messages": CHAT, "teacher": value, "document": DOCUMENTS[name]}
    for name, (value, _) in COLUMNS.items()
]


def teacher_messages(context, row_id):
    hinted = (
        "Background reference knowledge: at noon\n"
        "Answer the question based on the reference knowledge: the tide"
    )
    return {
        "column": COLUMNS[row_id][1],
        "template": [*HISTORY, user((DOCUMENTS[row_id] or "") + "\n{Hint}: at noon\nthe tide")],
        "last_turn": [user("the tide")],
        "answer": [*HISTORY, user(hinted)],
    }[context["kind"]]


def rendered(messages, tokenizer=STUDENT, **options):
    return tokenizer.apply_chat_template(
        list(messages), add_generation_prompt=True, return_dict=False, **options
    )


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    root = tmp_path_factory.mktemp("contexts")
    names = ("student", "system")
    return [save(root / name, tokenizer_with(name), seed) for seed, name in enumerate(names)]


@pytest.fixture
def tree_with(models, tmp_path):
    """Return a function that writes rows, and builds the config tree of a run on them."""

    def tree_with(context, rows=ROWS, teacher=None, branch=None, **algorithm):
        branch = {"teacher_context": context, **(branch or {})}
        teacher = {"path": str(models[1]), **(teacher or {})}
        tree = run_tree(tmp_path, teacher, branch=branch, **algorithm)
        (tmp_path / "prompts.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
        tree["data"] |= {"max_prompt_tokens": 128, "max_dropped_fraction": 0.5}
        tree["data"]["keep_thinking"] = False  # The references render every prompt in one mode.
        if branch.get("fixed") == {}:
            del tree["rollout"]
        batch = {"size": 4, "share_prefixes": True}
        return tree | {"student": {"path": str(models[0])}, "steps": 1, "batch": batch}

    return tree_with


def pools_of(tree):
    return read_pools(make_config(tree), STUDENT)


def forward_kl(student, teacher, ids):
    return reverse_kl(teacher, student, ids)


def jsd(student, teacher, ids):
    mixture = ((student.exp() + teacher.exp()) / 2).log()
    return (reverse_kl(student, mixture, ids) + reverse_kl(teacher, mixture, ids)) / 2


def student_top_k(student, teacher, ids):
    top = student.topk(K).indices
    return reverse_kl(*(rows.gather(1, top).log_softmax(1) for rows in (student, teacher)), ids)


FIXED = {"branch": {"fixed": {}}, "loss": {"kind": "forward_kl"}}
CASES = {
    "fixed": (COLUMN, forward_kl, FIXED),
    "half fixed": (DOCUMENT, jsd, {"branch": {"fixed": {"share": 0.5}}, "loss": {"kind": "jsd"}}),
    "fixed top k": (DOCUMENT, top_k, FIXED | TOP_K),
    "baseline": (LAST_TURN, with_baseline, {"advantage": {"baseline": True}}),
    "student's top k": (ANSWER, student_top_k, {"loss": TOP_K["loss"] | {"side": "student"}}),
    "served": (DOCUMENT, top_k, TOP_K | {"teacher": {"serve": {}}}),
    "own template": (COLUMN, sampled, {"teacher": {"chat_template": "own"}}),
    "own tokenizer": (LAST_TURN, sampled, {"teacher": {"tokenizer": "own"}}),
    "trajectory": (COLUMN, reverse_kl, {"loss": {"kind": "reverse_kl"}}),
    "custom": (ANSWER, sampled, {"kind": "custom", "import_path": "megadistill.algorithms:Mopd"}),
}


def distributions(model, prompt_ids, response_ids):
    logits = model(torch.tensor([[*prompt_ids, *response_ids]]).long()).logits
    return logits[0, len(prompt_ids) - 1 : -1].log_softmax(1)


@pytest.mark.megatron
@pytest.mark.parametrize("case", CASES)
def test_the_loss_and_gradient_use_the_teachers_prompt(case, models, tree_with, monkeypatch):
    context, token_loss, settings = CASES[case]
    if case == "trajectory":
        monkeypatch.setattr(teacher_world, "ScriptedEngine", MaskingEngine)
    result = train_here(monkeypatch, models[0], tree_with(context, **settings))

    student, teacher = map(in_float64, models)
    tokenizer = tokenizer_with("system") if case.startswith("own") else STUDENT
    assert set(result.rollouts.prompt_id) == COLUMNS.keys()
    loss = 0
    for row in result.rollouts.itertuples():
        shown = rendered(teacher_messages(context, row.prompt_id), tokenizer)
        losses = token_loss(
            distributions(student, rendered(CHAT[:-1]), row.response_ids),
            distributions(teacher, shown, row.response_ids).detach(),
            torch.tensor(row.response_ids).long()[:, None],
        )
        loss += (losses[row.sampled.tolist()] if case == "trajectory" else losses).mean() / 4
    assert_same_step(result, student, loss)


def in_float64(path):
    return AutoModelForCausalLM.from_pretrained(path).double()


def assert_same_step(result, student, loss):
    loss.backward()
    norm = torch.cat([parameter.grad.flatten() for parameter in student.parameters()]).norm()
    np.testing.assert_allclose(result.curve, [(loss.item(), norm.item())], rtol=1e-4)


@pytest.mark.megatron
@pytest.mark.parametrize("selection", ["scored", "rollout"])
def test_camopd_selects_by_the_gaps_that_a_document_causes(
    selection, models, tree_with, monkeypatch
):
    tree = tree_with(DOCUMENT, teacher={"path": str(models[0])})
    branch = tree["algorithm"]["branches"]["main"] | {"mass": 0.6}
    tree["algorithm"] = {
        "kind": "camopd",
        "general": branch,
        "domain": branch,
        "selection": selection,
    }
    tree["batch"]["micro_batch_tokens"] = 256  # The longest document has more.
    result = train_here(monkeypatch, models[0], tree)

    model = in_float64(models[0])
    scores = []
    losses = []
    for row in result.rollouts.itertuples():
        ids = torch.tensor(row.response_ids).long()[:, None]
        student = distributions(model, rendered(CHAT[:-1]), row.response_ids)
        shown = rendered(teacher_messages(DOCUMENT, row.prompt_id))
        teacher = distributions(model, shown, row.response_ids).detach()
        scores.append((teacher - student).gather(1, ids).abs().mean().item())
        losses.append(sampled(student, teacher, ids).mean())
    order = np.argsort(scores)[::-1]
    count = 1 + np.searchsorted(np.cumsum(np.take(scores, order)), 0.6 * sum(scores))
    assert 1 < count < 4
    assert_same_step(result, model, sum(losses[index] for index in order[:count]) / count)


@pytest.mark.megatron
def test_the_shipped_sdft_distills_a_copy_that_sees_the_answer(models, tree_with, monkeypatch):
    tree = tree_with(None)
    shipped = read_tree(Path(__file__).parents[2] / "configs/sft/sdft.yaml")
    shipped["algorithm"]["branches"]["domain"]["pool"] = "main"
    tree |= {"algorithm": shipped["algorithm"], "teachers": {"base": tree["student"]}}
    result = train_here(monkeypatch, models[0], tree)

    model = in_float64(models[0])
    question = user(
        "the tide\nThis is an example for a response to the question:\nat noon\n"
        "Now answer with a response of your own, including the thinking process:"
    )
    loss = 0
    for ids in result.rollouts.response_ids:
        student = distributions(model, rendered(CHAT[:-1]), ids)
        teacher = distributions(model, rendered([*HISTORY, question]), ids).detach()
        loss += forward_kl(student, teacher, None)[3:].sum() / len(ids) / 4
    assert_same_step(result, model, loss)


def both_prompts(tree):
    """Return the student's and the teacher's messages for the first row."""
    prompt = pools_of(tree)["main"].train[0]
    (context,) = make_config(tree).algorithm.teacher_contexts.values()
    return list(prompt.messages), list(in_context(prompt, context).messages)


@pytest.mark.parametrize(
    ("value", "added"),
    [
        # What TRL 1.21's SDFTTrainer adds to the last user turn.
        (" ebb {x}\n", "\n\n ebb {x}\n"),
        (0, "\n\n0"),
        (CHAT[-2:], "\n\nthe tide\nat noon"),
        ([user(""), user([{"type": "text", "text": t} for t in "ab"])], "\n\na b"),
        (["ebb", "flood"], "\n\n['ebb', 'flood']"),
        ({"port": "Oslo"}, "\n\n{'port': 'Oslo'}"),
        ('[{"role": "us', '\n\n[{"role": "us'),
        # TRL loses the first of these, and rejects the second.
        ([{"text": "ebb"}], "\n\n[{'text': 'ebb'}]"),
        (None, ""),
    ],
)
def test_a_privileged_context_follows_the_last_user_turn(tree_with, value, added):
    tree = tree_with(TRL, [{"prompt": CHAT[:-1], "privileged_context": value}])
    assert both_prompts(tree) == (CHAT[:-1], [*HISTORY, user("the tide" + added)])


@pytest.mark.parametrize("name", ["privileged_context", "teacher_prompt"])
def test_an_unused_column_of_trl_or_swift_names_its_setting(tree_with, caplog, name):
    pools_of(tree_with(None, [{"prompt": "the tide", name: "ebb"}]))
    assert "teacher_context" in caplog.text


def test_a_privileged_image_is_rejected_with_its_row(tree_with):
    row = {"prompt": "the tide", "privileged_context": [user([{"type": "image"}])]}
    with pytest.raises(ValueError, match=r"row 1 .*'privileged_context'"):
        pools_of(tree_with(TRL, [row]))


@pytest.mark.parametrize(
    ("name", "fields", "source"),
    [
        ("input", {"input": "ebb"}, {}),
        ("context", {"Context": "ebb"}, {}),
        ("tide table", {"tide table": "ebb"}, {}),
        ("extra_info.hint", {"extra_info": {"hint": "ebb"}}, {}),
        ("solution", {"solution": "ebb"}, {"answer": "solution"}),
        ("answer", {"output": "ebb"}, {}),
    ],
)
def test_any_column_can_be_private(tree_with, caplog, name, fields, source):
    tree = tree_with(TRL | {"text": f"{{{name}}}, {{prompt}}"}, [{"instruction": "when"} | fields])
    tree["data"]["pools"]["main"]["sources"][0] |= source
    assert both_prompts(tree) == ([user("when")], [user("ebb, when")])
    assert not caplog.text


def test_a_template_without_columns_is_a_private_instruction(tree_with):
    _, shown = both_prompts(tree_with(TRL | {"text": "Be brief. {prompt}"}))
    assert shown == [*HISTORY, user("Be brief. the tide")]


@pytest.mark.parametrize("text", ["{question}", "{prompt} {", "{prompt} {}", '{prompt} {"a": 1}'])
def test_a_malformed_template_is_rejected(tree_with, text):
    with pytest.raises(ValueError, match=r"teacher_context.*text: found"):
        make_config(tree_with(TRL | {"text": text}))


@pytest.mark.parametrize(
    ("document", "error"),
    [(None, r"teacher_context.text.*'document'"), ("salt " * 5000, r"template.*'object'")],
    ids=["missing", "overlong"],
)
def test_a_document_is_checked_at_startup(tree_with, document, error):
    tree = tree_with(DOCUMENT, [ROWS[0] | {"document": document}])
    with pytest.raises(ConfigError, match=error):
        check_templates(make_config(tree), STUDENT, pools_of(tree))


def test_rafts_teacher_can_see_a_document(tree_with):
    raft = {"kind": "raft", "pool": "main", "teacher": "big", "teacher_context": DOCUMENT}
    tree = tree_with(None) | {"algorithm": raft}
    algorithm = make_algorithm(make_config(tree), STUDENT, {})
    for prompt in pools_of(tree)["main"].train:
        (span,) = algorithm.teacher_spans([respond(prompt, [70])])
        assert span.token_ids_N.tolist() == [*rendered(teacher_messages(DOCUMENT, prompt.id)), 70]
    with pytest.raises(ValueError, match="context: found none"):
        make_config(tree | {"algorithm": raft | {"context": "none"}})


@pytest.mark.megatron
def test_the_teachers_pass_computes_a_shared_prefix_once(models, tree_with, monkeypatch):
    computed = []
    share_prefixes = packing.share_prefixes

    def record(batch, multiple):
        shared = share_prefixes(batch, multiple)
        computed.append(STUDENT.decode(shared.token_ids_T))
        return shared

    monkeypatch.setattr(packing, "share_prefixes", record)
    train_here(monkeypatch, models[0], tree_with(COLUMN, **FIXED))
    (teachers,) = (text for text in computed if "flood" in text)
    assert (teachers.count("be salty"), teachers.count("at noon")) == (1, 4)


def test_a_run_on_fixed_answers_gives_every_core_to_the_trainer(tree_with):
    config = make_config(tree_with(COLUMN, **FIXED) | {"parallel": {"threads": 0}})
    (node,) = layout(config, 1, 0, cores=range(4)).nodes
    assert [(role.kind, role.threads) for role in node.roles] == [("trainer", 4)]


@pytest.mark.parametrize("system", [False, True])
@pytest.mark.parametrize("tools", [False, True])
def test_the_last_turn_keeps_its_tool_results_and_what_is_asked_for(system, tools):
    prompt = replace(WITH_TOOLS, messages=(*HISTORY, *WITH_TOOLS.messages))
    context = LastTurnContext(system=system, tools=tools)
    shown = TeacherViews(student=STUDENT).prompt("big", prompt, context)
    messages = [SYSTEM] * system + list(WITH_TOOLS.messages)
    assert list(shown.token_ids) == rendered(messages, tools=[TOOL] * tools, enable_thinking=False)


def test_a_fixed_answer_continues_the_teachers_prompt_as_it_does_the_students():
    # Thinking is off, so the generation prompt closes the thought that this answer has.
    prompt = replace(WITH_TOOLS, answer_fields={"reasoning_content": "check Oslo"})
    shown = TeacherViews(student=STUDENT).prompt("big", prompt, LastTurnContext(), is_fixed=True)
    answer = {"role": "assistant", "content": prompt.answer, **prompt.answer_fields}
    whole = STUDENT.apply_chat_template([*prompt.messages, answer], tokenize=False)
    assert whole.startswith(STUDENT.decode(shown.token_ids) + "check Oslo")


@pytest.mark.parametrize("form", ["jsonl", "json text", "parquet"])
def test_a_column_with_a_chat_also_decides_the_tools(tree_with, tmp_path, form):
    values = [{"messages": [user("ebb")], "tools": [TOOL]}, {"messages": [user("ebb")]}]
    cells = map(json.dumps, values) if form == "json text" else values
    rows = [{"messages": CHAT, "teacher": cell} for cell in cells]
    tree = tree_with(COLUMN, rows)
    if form == "parquet":
        pq.write_table(pa.Table.from_pylist(rows), tmp_path / "rows.parquet")
        tree["data"]["pools"]["main"]["sources"][0]["path"] = str(tmp_path / "rows.parquet")
    for read, value in zip(pools_of(tree)["main"].train, values, strict=True):
        prompt = replace(WITH_TOOLS, teacher_prompts=read.teacher_prompts)
        shown = TeacherViews(student=STUDENT).prompt("big", prompt, ColumnContext(name="teacher"))
        assert list(shown.token_ids) == rendered(**value, enable_thinking=False)


def exchange(question, reply):
    return [user(question), {"role": "assistant", "content": reply}]


LOST = exchange("go on", "a long story " * 90)
KEPT = exchange("go on", "the end")
PRIVATE = exchange("an example", "the end")


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        (LOST + KEPT, KEPT),
        (LOST, []),
        (PRIVATE + LOST + KEPT, PRIVATE + KEPT),
        (exchange("go on", "its summary") + KEPT, KEPT),
        (KEPT + KEPT, KEPT),
    ],
)
def test_the_teacher_loses_the_turns_that_the_student_loses(tree_with, given, expected):
    last = user("go on")
    row = {"messages": [SYSTEM, *LOST, *KEPT, last], "teacher": [SYSTEM, *given, last]}
    tree = tree_with(COLUMN, [row])
    assert both_prompts(tree) == ([SYSTEM, *KEPT, last], [SYSTEM, *expected, last])
    # Version 0.5 hashed the whole column, and its runs must still resume.
    (hashed,) = pools_of(tree)["main"].train.hashed_prompts()
    assert hashed.teacher_prompts["teacher"]["messages"] == row["teacher"]


def test_a_column_applies_only_to_the_final_answer(tree_with):
    tree = tree_with(COLUMN, [{"messages": CHAT, "teacher": "ebb"}])
    tree["data"]["pools"]["main"]["turns"] = "all"
    assert [p.teacher_prompts for p in pools_of(tree)["main"].train] == [{}, {"teacher": "ebb"}]


@pytest.mark.parametrize("name", ["teacher_prompt", "system", "input"])
def test_the_column_is_neither_shown_to_the_student_nor_called_unused(tree_with, caplog, name):
    tree = tree_with(COLUMN | {"name": name}, [{"instruction": "the tide", name: "a secret"}])
    for check in _record_checks(make_config(tree)):
        check()
    (prompt,) = pools_of(tree)["main"].train
    assert (prompt.messages, prompt.teacher_prompts) == ((user("the tide"),), {name: "a secret"})
    assert not caplog.text


def test_a_column_that_no_row_has_stops_a_new_run(tree_with):
    tree = tree_with(COLUMN | {"name": "taecher"})
    with pytest.raises(ConfigError, match=r"teacher_context\.name.*'taecher'"):
        check_templates(make_config(tree), STUDENT, pools_of(tree))


@pytest.mark.parametrize(
    "value",
    [
        7,
        ["ebb"],
        CHAT,
        [SYSTEM],
        [{"role": "captain", "content": "ebb"}],
        {"messages": []},
        {"tools": [TOOL]},
        {"messages": [user("ebb")], "tool": [TOOL]},
        {"messages": [user("ebb")], "tools": ["tide"]},
        '{"messages": [{"role": "us',
    ],
)
def test_a_bad_value_is_rejected_with_its_file_and_row(tree_with, value):
    tree = tree_with(COLUMN, [ROWS[0], {"messages": CHAT, "teacher": value}])
    with pytest.raises(ValueError, match=r"prompts.jsonl: row 2 .*'teacher'"):
        next(_record_checks(make_config(tree)))()


@pytest.mark.parametrize("settings", [{}, FIXED])
def test_a_prompt_that_overflows_the_teacher_is_found_at_startup(tree_with, settings):
    tree = tree_with(COLUMN, [ROWS[0] | {"teacher": "salt " * 5000}], **settings)
    with pytest.raises(ConfigError, match=r"teachers.big.*column.*'object'"):
        check_templates(make_config(tree), STUDENT, pools_of(tree))


def test_showing_the_answer_needs_an_answer_that_fits(tree_with):
    rows = [{"prompt": "the tide", "answer": "salt " * count} for count in (1, 5000)]
    tree = tree_with(ANSWER, rows)
    tree["data"]["max_dropped_fraction"] = 0.5
    assert pools_of(tree)["main"].num_dropped == 1
    with pytest.raises(ValueError, match="'bare' has no answer"):
        pools_of(tree_with(ANSWER, [*rows, {"id": "bare", "prompt": "the tide"}]))


@pytest.mark.parametrize("split", ["id", "content"])
def test_a_column_changes_the_fingerprint_only_if_it_is_used(tree_with, split):
    def fingerprint(context, text):
        tree = tree_with(context, [{"prompt": "the tide", "teacher": text}])
        tree["data"]["split"] = split
        return manifest(make_config(tree).data, STUDENT, pools_of(tree))["data.pools.main"]

    assert fingerprint(COLUMN, "ebb") != fingerprint(COLUMN, "flood")
    assert fingerprint(None, "ebb") == fingerprint(None, "flood") == fingerprint(COLUMN, None)


def test_the_column_survives_the_engines_and_a_checkpoint(tree_with, tmp_path):
    prompts = list(pools_of(tree_with(COLUMN))["main"].train)
    assert [prompt_of(note_of(p), np.array(p.token_ids)) for p in prompts] == prompts
    write_rollouts(tmp_path / "pending.parquet", [respond(prompt) for prompt in prompts])
    assert [rollout.prompt for rollout in read_rollouts(tmp_path / "pending.parquet")] == prompts


def test_heldout_texts_use_the_context_of_the_matching_branch(tree_with, tmp_path):
    tree = tree_with(COLUMN) | {"evaluate": {"heldout": {"kl": {"pool": "main", "teacher": "big"}}}}
    config = make_config(tree)
    pools = {name: replace(pool, heldout=pool.train) for name, pool in pools_of(tree).items()}
    views = load_teacher_views(config)

    def sample(teacher, prompts, max_tokens):
        return [respond(prompt, [70]) for prompt in prompts]

    file = tmp_path / "texts.json"
    texts = teacher_texts(config.evaluate.heldout, pools, file, sample, FakeTrainerRank(), views)
    for span, (_, messages) in zip(texts["kl"], COLUMNS.values(), strict=True):
        assert span.token_ids_N.tolist() == [*rendered(CHAT[:-1]), 70]
        assert (span.for_teacher or span).token_ids_N.tolist() == [*rendered(messages), 70]
    assert texts_key(config, pools, views) != texts_key(config, pools)


def test_data_show_prints_what_the_teacher_sees(tree_with, capsys):
    show_data(make_config(tree_with(ANSWER)), None, 1, full=True)
    student, teacher = capsys.readouterr().out.split("branch main")
    assert "at noon" not in student
    assert STUDENT.decode(rendered(teacher_messages(ANSWER, "null"))) in teacher


def test_only_a_branch_with_a_context_stores_the_setting():
    tree = camopd_tree()
    tree["algorithm"]["domain"]["teacher_context"] = LAST_TURN
    algorithm = make_config(tree).algorithm
    assert algorithm.teacher_contexts == {"domain": LastTurnContext()}
    assert "teacher_context" not in algorithm.model_dump()["general"]


@pytest.mark.parametrize(
    "branch", [{"teacher": None, "fixed": {}}, {"tools": ["megadistill.environments.examples:add"]}]
)
def test_a_context_that_cannot_work_is_rejected(tree_with, branch):
    with pytest.raises(ValueError, match="teacher_context"):
        make_config(tree_with(LAST_TURN, branch=branch))
