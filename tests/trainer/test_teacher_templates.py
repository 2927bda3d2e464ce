"""Teachers with another chat template: the warning, the startup checks, and what they read."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from transformers import LlamaConfig, LlamaForCausalLM

from megadistill.algorithms import make_algorithm
from megadistill.config import ConfigError
from megadistill.data.pools import PromptPool
from megadistill.data.tokens.teacher_view import TeacherViews
from megadistill.evaluate.heldout import Heldout, teacher_texts
from megadistill.inference.rollout.store import read_rollouts, write_rollouts
from megadistill.launch.rundir import changed_settings
from megadistill.models.megatron.trainer import MegatronTrainer
from megadistill.models.tokenizers import load_teacher_views
from megadistill.trainer import gradients
from megadistill.trainer.scoring import RolloutScorer
from megadistill.trainer.setup import texts_key
from megadistill.trainer.template_check import check_templates
from megadistill.types import ChatOptions, Prompt
from tests.helpers.chat_templates import chat_tokenizer, make_chat_tokenizer
from tests.helpers.fake_engines import FakeTrainerRank
from tests.helpers.tiny import camopd_tree, make_config, make_rollout

STUDENT = chat_tokenizer("qwen3")
SOURCE = STUDENT.chat_template
TEMPLATES = {
    "student": SOURCE,
    "cosmetic": "{# A comment. #}" + SOURCE,
    "system": "{{- '<|im_start|>system\\nBe salty.<|im_end|>\\n' }}" + SOURCE,
    "tools": "{{- 'FUNCTIONS' if tools }}" + SOURCE,
    "toolless": "{%- set tools = none %}" + SOURCE,
    "thinking": chat_tokenizer("qwen3_forced").chat_template,
    "ending": SOURCE.replace("<|im_end|>", "<|endoftext|>"),
    "picky": "{{- raise_exception('no tools') if tools }}" + SOURCE,
    "wordy": "{{- 'salt ' * 500 }}" + SOURCE,
    "bare": None,
    "channels": SOURCE + "{{- ' to=user<|message|>' if not add_generation_prompt }}",
}
TOOL = {"type": "function", "function": {"name": "tide", "parameters": {"type": "object"}}}
CALL = {"type": "function", "function": {"name": "tide", "arguments": {"port": "Oslo"}}}
HELDOUT = {"heldout": {"kl": {"pool": "medical", "teacher": "general", "max_tokens": 4}}}


def prompt_ids(tokenizer, messages, chat):
    """The oracle: transformers' own generation prompt."""
    return tokenizer.apply_chat_template(
        list(messages),
        tools=list(chat.tools) or None,
        add_generation_prompt=True,
        return_dict=False,
        **chat.variables,
    )


def make_prompt(prompt_id, question, *later, answer="at noon", answer_fields=None, **options):
    messages = ({"role": "user", "content": question}, *later)
    chat = ChatOptions(**options)
    return Prompt(
        id=prompt_id,
        pool="medical",
        messages=messages,
        token_ids=tuple(prompt_ids(STUDENT, messages, chat)),
        answer=answer,
        answer_fields=answer_fields or {},
        chat=chat,
    )


PLAIN = [make_prompt(f"q{n}", "high water" + " is" * (n % 3)) for n in range(20)]
WITH_TOOLS = make_prompt(
    "rare",
    "the tide",
    {"role": "assistant", "content": "", "tool_calls": [CALL]},
    {"role": "tool", "content": "noon"},
    tools=(TOOL,),
    variables={"enable_thinking": False},
)
PROMPTS = [*PLAIN[:2], WITH_TOOLS]


def make_pools(train=(*PLAIN, WITH_TOOLS)):
    pool = PromptPool(name="medical", train=train, heldout=PROMPTS, num_dropped=0, seed=0)
    return {"medical": pool}


def respond(prompt, ids=(70, 71, 72)):
    rollout = make_rollout([-1.0] * len(ids), prompt=prompt)
    return replace(rollout, response_ids_R=np.array(ids, dtype=np.int32))


def tokenizer_with(template):
    tokenizer = make_chat_tokenizer("qwen3")
    tokenizer.chat_template = TEMPLATES[template]
    return tokenizer


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    """A directory per template. Only `student` and `system` have weights."""
    directory = tmp_path_factory.mktemp("templates")
    config = LlamaConfig(
        vocab_size=len(STUDENT),
        hidden_size=16,
        intermediate_size=16,
        num_hidden_layers=1,
        num_attention_heads=2,
        max_position_embeddings=400,
        initializer_range=0.3,
    )
    tokenizer = make_chat_tokenizer("qwen3")
    for seed, (name, template) in enumerate(TEMPLATES.items()):
        tokenizer.chat_template = template
        tokenizer.save_pretrained(directory / name)
        config.save_pretrained(directory / name)
        if name in ("student", "system"):
            torch.manual_seed(seed)
            LlamaForCausalLM(config).save_pretrained(directory / name)
    return directory


def run_config(models, template, setting=None, algorithm=None, **changes):
    """A run whose teacher `general` has the template, and whose teacher `plain` is the student."""
    branches = {"first": {"pool": "medical", "teacher": "general"}}
    tree = camopd_tree(
        student={"path": str(models / "student")},
        teachers={
            "general": {"path": str(models / template), "chat_template": setting},
            "plain": {"path": str(models / "student")},
        },
        algorithm=algorithm or {"kind": "mopd", "branches": branches},
        rollout={"max_tokens": 8},
        precision="fp32",
    )
    tree["data"]["max_prompt_tokens"] = 380
    return make_config(tree | changes)


@pytest.mark.parametrize(
    ("template", "setting", "expected"),
    [
        ("cosmetic", None, []),
        ("system", None, ["Be salty", "`own`"]),
        ("tools", None, ["FUNCTIONS", "'rare'"]),
        ("picky", None, ["no tools", "'rare'"]),
        ("bare", None, ["`student`"]),
        ("system", "student", []),
        ("system", "own", []),
        ("thinking", "own", ["data.enable_thinking"]),
        ("ending", "own", ["<|endoftext|>", "<|im_end|>"]),
        ("toolless", "own", ["tool definitions"]),
        ("channels", "own", ["final answer", "data.enable_thinking"]),
    ],
)
def test_one_warning_shows_what_differs(models, caplog, template, setting, expected):
    check_templates(run_config(models, template, setting), STUDENT, make_pools())
    warnings = [message for message in caplog.messages if "teachers." in message]
    assert len(warnings) == bool(expected)
    for text in expected:
        assert warnings[0].startswith("teachers.general.chat_template")
        assert text in warnings[0]


def test_a_forced_thought_is_shown_as_a_difference_and_as_a_mismatch(models, caplog):
    check_templates(run_config(models, "thinking"), STUDENT, make_pools())
    mismatch, difference = (message for message in caplog.messages if "teachers." in message)
    assert "data.enable_thinking" in mismatch
    assert "<think>" in difference


def test_a_difference_that_no_prompt_meets_is_not_reported(models, caplog):
    check_templates(run_config(models, "tools"), STUDENT, make_pools(PLAIN))
    assert "teachers." not in caplog.text


SFT = {"kind": "sft", "pool": "medical"}
RAFT = {
    "kind": "raft",
    "pool": "medical",
    "teacher": "general",
    "top_k": 3,
    "teacher_prompt_style": "chat",
}
AS_REFERENCE = {
    "kind": "mopd",
    "branches": {"first": {"pool": "medical", "teacher": "plain"}},
    "advantage": {"reference": "general", "scale": 1.25},
}


@pytest.mark.parametrize(
    ("template", "changes", "expected"),
    [
        ("bare", {}, "own.*bare"),
        ("picky", {}, "'rare'.*no tools"),
        ("picky", {"algorithm": AS_REFERENCE}, "'rare'.*no tools"),
        ("wordy", {}, "'q0'.* 392 "),
        ("wordy", {"algorithm": RAFT}, "'q0'.*algorithm.max_tokens"),
        ("wordy", {"algorithm": SFT, "evaluate": HELDOUT}, "'q0'.* 384 .*rollout.max_model_len"),
    ],
)
def test_a_prompt_that_a_teacher_cannot_read_is_found_at_startup(
    models, template, changes, expected
):
    with pytest.raises(ConfigError, match=f"teachers.general.*{expected}"):
        check_templates(run_config(models, template, "own", **changes), STUDENT, make_pools())


def test_a_teacher_without_the_students_channels_is_refused(models):
    with pytest.raises(ConfigError, match=r"teachers.general.path.*Muse Glimmer"):
        check_templates(
            run_config(models, "system", "own"), tokenizer_with("channels"), make_pools()
        )


def test_reasoning_that_overflows_the_teacher_of_raft_is_found_at_startup(models):
    long = make_prompt("long", "the tide", answer_fields={"reasoning_content": "salt " * 500})
    with pytest.raises(ConfigError, match=r"teachers.general.*'long'.* 392 "):
        check_templates(run_config(models, "student", None, RAFT), STUDENT, make_pools([long]))


def test_a_started_run_may_silence_the_warning_but_not_switch_templates(models):
    unset, student, own = (run_config(models, "system", s) for s in (None, "student", "own"))
    assert changed_settings(unset, student) == {}
    assert list(changed_settings(unset, own)) == ["teachers.general.chat_template"]
    assert "chat_template" not in unset.model_dump()["teachers"]["general"]


def dense_logprobs(model, tokenizer, rollout):
    """Log-probs over the vocabulary at each response token, after the tokenizer's own prompt."""
    prompt = prompt_ids(tokenizer, rollout.prompt.messages, rollout.prompt.chat)
    ids = torch.tensor([[*prompt, *rollout.response_ids_R]])
    with torch.no_grad():
        return model(ids).logits[0, len(prompt) - 1 : -1].log_softmax(-1).numpy()


@pytest.mark.megatron
def test_a_teacher_scores_as_transformers_does_in_its_own_template(models, tmp_path):
    algorithm = {
        "kind": "mopd",
        "branches": {
            "first": {"pool": "medical", "teacher": "general"},
            "second": {"pool": "medical", "teacher": "plain"},
        },
        "advantage": {"baseline": True},
    }
    batch = {"size": 4, "share_prefixes": True}
    config = run_config(models, "system", "own", algorithm, evaluate=HELDOUT, batch=batch)
    views = load_teacher_views(config)
    # Restored rollouts, two of them of the same prompt.
    sampled = [respond(p, range(70, 72 + n)) for n, p in enumerate([*PROMPTS, PROMPTS[0]])]
    write_rollouts(tmp_path / "ahead.parquet", sampled)
    rollouts = read_rollouts(tmp_path / "ahead.parquet")

    def sample(teacher, prompts, max_tokens):
        assert [list(p.token_ids) for p in prompts] == [
            prompt_ids(views.tokenizers[teacher], p.messages, p.chat) for p in PROMPTS
        ]
        return [replace(r, prompt=p) for r, p in zip(sampled, prompts, strict=False)]

    trainer = MegatronTrainer(config, trains=False)
    try:
        mopd = make_algorithm(config, STUDENT, {})
        scorer = RolloutScorer(
            algorithm=mopd, trainer=trainer, replica=trainer.whole_batch, views=views
        )
        scored = list(scorer.score_shared({"first": rollouts, "second": rollouts}).values())
        conflicts = gradients._conflicts(scorer.replica, mopd, scored, views, scorer.teachers)
        for sampler in (sample, None):  # The second time, the texts come from the file.
            arguments = config.evaluate.heldout, make_pools(), tmp_path / "texts.json", sampler
            texts = teacher_texts(*arguments, trainer, views)
        heldout = Heldout(texts=texts, teachers={"kl": "general"}).measure(trainer)
    finally:
        trainer.close()

    student, teacher = (LlamaForCausalLM.from_pretrained(models / n) for n in ("student", "system"))
    forward_kls, gaps = [], []
    for rollout, first, second in zip(sampled, scored[:4], scored[4:], strict=True):
        student_RV = dense_logprobs(student, STUDENT, rollout)
        teacher_RV = dense_logprobs(teacher, tokenizer_with("system"), rollout)
        tokens = np.arange(len(student_RV)), rollout.response_ids_R
        reverse_kl_R = (np.exp(student_RV) * (student_RV - teacher_RV)).sum(-1)
        np.testing.assert_allclose(first.student.logprobs_R, student_RV[tokens], atol=2e-5)
        np.testing.assert_allclose(first.teacher.logprobs_R, teacher_RV[tokens], atol=2e-5)
        np.testing.assert_allclose(first.expected_gap_R, -reverse_kl_R, atol=2e-5)
        np.testing.assert_allclose(second.gap_R, 0, atol=2e-5)
        forward_kls.append((np.exp(teacher_RV) * (teacher_RV - student_RV)).sum(-1).mean())
        gaps.extend(abs(teacher_RV[tokens] - student_RV[tokens]))
    assert heldout["heldout/kl/forward_kl"] == pytest.approx(np.mean(forward_kls[:3]), abs=2e-5)
    assert conflicts["probe/general_plain_conflict"] == pytest.approx(np.mean(gaps), abs=2e-5)


def read_by(config, rollout):
    """Score a rollout with a fake trainer, and return the tokens that each model was given."""
    trainer = FakeTrainerRank()
    views = load_teacher_views(config)
    algorithm = make_algorithm(config, STUDENT, {}, views)
    scorer = RolloutScorer(
        algorithm=algorithm, trainer=trainer, replica=trainer.replica, views=views
    )
    scorer.score_shared({branch: [rollout] for branch in algorithm.branches})
    return {model: ids for model, (ids,) in trainer.asked}


def test_a_reference_model_reads_its_own_template(models):
    read = read_by(run_config(models, "system", "own", AS_REFERENCE), respond(WITH_TOOLS))
    own = prompt_ids(tokenizer_with("system"), WITH_TOOLS.messages, WITH_TOOLS.chat)
    assert read["general"] == [*own, 70, 71, 72]
    assert read["plain"] == [*WITH_TOOLS.token_ids, 70, 71, 72]


def test_a_teacher_reads_the_students_tokens_by_default(models):
    read = read_by(run_config(models, "system"), respond(WITH_TOOLS))
    assert read["general"] == [*WITH_TOOLS.token_ids, 70, 71, 72]


@pytest.mark.parametrize(("setting", "template"), [(None, "student"), ("own", "system")])
def test_the_teacher_of_raft_reads_the_whole_record(models, setting, template):
    fields = {"reasoning_content": "check Oslo", "tool_calls": [CALL]}
    prompt = replace(WITH_TOOLS, answer="", answer_fields=fields)
    read = read_by(run_config(models, "system", setting, RAFT), respond(prompt))
    question = (
        "Background reference knowledge: Reasoning: check Oslo\n"
        'Tool call: {"name": "tide", "arguments": {"port": "Oslo"}}\n'
        "Answer the question based on the reference knowledge: the tide"
    )
    messages = [{"role": "user", "content": question}, *prompt.messages[1:]]
    expected = prompt_ids(tokenizer_with(template), messages, prompt.chat)
    assert read["general"] == [*expected, 70, 71, 72]


def test_a_raw_prompt_of_raft_has_the_tools_and_their_results(models):
    config = run_config(models, "student", None, RAFT | {"teacher_prompt_style": "raw"})
    lines = STUDENT.decode(read_by(config, respond(WITH_TOOLS))["general"][:-3]).splitlines()
    assert '"name": "tide"' in lines[0]
    assert lines[1:] == [
        "Background reference knowledge: at noon",
        "Answer the question based on the reference knowledge: the tide",
        'Tool call: {"name": "tide", "arguments": {"port": "Oslo"}}',
        "Tool result: noon",
        "Answer: ",
    ]


def test_a_heldout_text_ends_where_its_teacher_ends_the_turn():
    views = TeacherViews({"general": tokenizer_with("ending")})
    end = STUDENT.convert_tokens_to_ids("<|endoftext|>")
    sampled = respond(views.prompt("general", PLAIN[0]), (70, end, 71))
    span = views.heldout_span("general", PLAIN[0], sampled)
    assert span.token_ids_N.tolist() == [*PLAIN[0].token_ids, 70, end]
    assert span.for_teacher.token_ids_N.tolist() == [*sampled.prompt.token_ids, 70, end]


def test_texts_sampled_in_another_template_are_not_shared(models):
    config = run_config(models, "system", evaluate=HELDOUT)
    views = [TeacherViews({"general": tokenizer_with(name)}) for name in ("system", "tools")]
    assert len({texts_key(config, make_pools(), v) for v in (TeacherViews(), *views)}) == 3
