"""Start-up checks: each problem with its key, all at once, and nothing that passes by accident."""

import importlib.util
import json
import logging
import math
import re
import shutil
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import yaml
from tokenizers import Tokenizer
from tokenizers.models import Unigram
from transformers import PreTrainedTokenizerFast

from megadistill.commands.api.checks import check_run
from megadistill.commands.cli.check import problem_of
from megadistill.config import ConfigError, RunConfig
from megadistill.config.distillation import BranchConfig
from megadistill.data.pools import PromptPool
from megadistill.data.pools import make_pools as build_pools
from megadistill.data.tokens.tokenizer_files import read_vocabulary
from megadistill.launch.rundir import RunDir
from megadistill.models.architectures.families import read_spec
from megadistill.trainer.preflight import machine_problems
from megadistill.trainer.startup import (
    check_equal_start,
    check_first_batch,
    check_models,
    check_pools,
    check_vocabularies,
    common_tokenizer,
    describe_run,
)
from megadistill.types import FloatArray, ScoreRequest, TokenScores, TokenSpan, TopK
from tests.emulator.vllm_rules import MAX_BIASED_TOKENS
from tests.helpers.messages import assert_messages
from tests.helpers.tiny import (
    Tree,
    camopd_tree,
    float32,
    make_bpe_tokenizer,
    make_config,
    make_prompt,
    make_tokenizer,
    write_model,
    write_model_config,
)


def tree_on(folder: Path, **changes: Tree | str) -> Tree:
    """A run on two models in `folder`, whose student starts as its domain teacher."""
    teachers = {name: {"path": str(folder / name)} for name in ("general", "domain")}
    return camopd_tree(student=teachers["domain"], teachers=teachers) | changes


@pytest.fixture
def models(tmp_path: Path) -> Path:
    """A folder with two small models."""
    for name in ("general", "domain"):
        write_model(tmp_path / name)
    return tmp_path


def problems(tree: Tree) -> list[str]:
    return machine_problems(make_config(tree))


def test_a_run_that_can_be_started_passes(models: Path) -> None:
    assert not problems(tree_on(models))


def test_top_k_cannot_exceed_the_vocabulary_size(models: Path) -> None:
    size = read_spec(models / "domain").vocab_size
    branches = {
        "general": {"pool": "general", "teacher": "general"},
        "domain": {"pool": "medical", "teacher": "domain"},
    }
    for part, kind in (("loss", "top_k"), ("tokens", "accepted")):
        for asked in (size, size + 1):
            settings = {part: {"kind": kind, "size": asked}}
            tree = tree_on(models, algorithm={"kind": "mopd", "branches": branches} | settings)
            expected = f"algorithm.{part}.size: found {size + 1}, expected at most {size},"
            assert [line.startswith(expected) for line in problems(tree)] == [True] * (asked > size)


def test_an_engine_tp_size_that_does_not_divide_the_heads_is_reported(models: Path) -> None:
    """Four heads and two of keys: keys are there twice on four GPUs, but nothing is in thirds."""
    for tp in (1, 2, 4):
        assert not problems(tree_on(models, rollout={"tp": tp, "max_tokens": 16}))
    lines = problems(tree_on(models, rollout={"tp": 3, "max_tokens": 16}))
    assert_messages(lines, r"^rollout\.tp: \D*3\D+4 attention\D*2 key/value.*\(student\)")


def test_colocated_engines_reject_asynchronous_rollouts(models: Path) -> None:
    rollout: Tree = {"placement": "colocated", "max_staleness": 1, "max_tokens": 16}
    lines = problems(tree_on(models, rollout=rollout))
    assert_messages(lines, r"^rollout\.max_staleness: \D*1\D+0 .*placement colocated")
    file = models / "run.yaml"
    file.write_text(yaml.safe_dump(tree_on(models, rollout=rollout)))
    assert "rollout.placement colocated" in str(problem_of(str(file), with_models=False))


def test_staleness_is_limited_by_the_importance_correction(models: Path) -> None:
    stale: Tree = {"rollout": {"max_staleness": 3, "max_tokens": 16}}
    assert problems(tree_on(models, **stale)) == []
    branches = {
        name: {"pool": pool, "teacher": name}
        for name, pool in (("general", "general"), ("domain", "medical"))
    }
    algorithm = {
        "kind": "mopd",
        "branches": branches,
        "importance": {"kind": "none"},
        "schedule": {"kind": "velocity", "every": 3},
    }
    assert_messages(
        problems(tree_on(models, algorithm=algorithm, **stale)),
        r"^rollout\.max_staleness: \D*3\D+1 .*algorithm\.importance none",
        r"^rollout\.max_staleness: \D*3\D+2 .*algorithm\.schedule\.every 3",
    )


def test_a_model_that_is_not_in_the_cache_of_the_hub_is_reported(models: Path) -> None:
    (line,) = problems(tree_on(models, student={"path": "no-such-org/no-such-model"}))
    assert re.match(r"student\.path: .*'no-such-org/no-such-model'.*cache", line)
    assert "`hf download no-such-org/no-such-model`" in line


def test_a_model_in_the_cache_of_the_hub_is_checked(
    models: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(models / "hub"))
    folder = models / "hub" / "models--Qwen--Qwen3-8B"
    (folder / "refs").mkdir(parents=True)
    (folder / "refs" / "main").write_text("a" * 40)
    shutil.copytree(models / "domain", folder / "snapshots" / ("a" * 40))
    assert not problems(tree_on(models, student={"path": "Qwen/Qwen3-8B"}))
    lines = problems(tree_on(models, student={"path": "Qwen/Qwen3-8B"}, parallel={"pp": 5}))
    assert re.match(r"parallel\.pp: \D*5\D+4 layers.*\(student\)", lines[0])


def test_missing_prompt_files_are_reported(models: Path) -> None:
    tree = tree_on(models)
    pools = tree["data"]["pools"]
    (models / "here.jsonl").touch()
    files = [
        {"kind": "file", "path": path} for path in (f"{models}/here.jsonl", "./data/gone.jsonl")
    ]
    pools["general"] = {"sources": [{"kind": "packaged", "name": "general"}, *files]}
    pools["unused"] = {"sources": [{"kind": "file", "path": "./nowhere.jsonl"}]}
    (line,) = problems(tree)
    assert line.startswith("data.pools.general.sources[2].path: found './data/gone.jsonl'")
    assert "megadistill prepare" in line


def test_missing_datasets_are_reported(models: Path) -> None:
    tree = tree_on(models)
    (models / "here.txt").touch()
    sources = [{"kind": "dataset", "path": path} for path in ("org/name", str(models), "./gone")]
    sources.append({"kind": "file", "path": str(models / "here.txt")})
    tree["data"]["pools"]["general"] = {"sources": sources}
    absent, invalid, unreadable = problems(tree)
    assert absent.startswith("data.pools.general.sources[0].path: found 'org/name', which is")
    assert "hf download --repo-type dataset org/name" in absent
    assert re.match(r"data\.pools\.general\.sources\[2\]\.path: .*'\./gone'.*not exist", invalid)
    assert re.match(r"data\.pools\.general\.sources\[3\]\.path: .*here\.txt", unreadable)
    assert ".jsonl" in unreadable


@pytest.mark.parametrize("path", ["cache:gone", "/nowhere/model", "~/gone", "a/b/c", "gone"])
def test_a_model_that_does_not_exist_is_reported(models: Path, path: str) -> None:
    (line,) = problems(tree_on(models, student={"path": path}))
    assert re.match(r"student\.path: .*not exist", line)


POINTER = "version https://git-lfs.github.com/spec/v1\noid sha256:00\nsize 1\n"


@pytest.mark.parametrize(
    ("name", "content", "expected"),
    [
        ("model.safetensors", None, "only safetensors"),
        ("model.safetensors", POINTER, "LFS pointer.*weights"),
        ("model.safetensors", "cut", "complete safetensors"),
        ("tokenizer.json", None, "found no tokenizer.json"),
        ("tokenizer.json", POINTER, "LFS pointer.*JSON"),
        ("tokenizer.json", '{"model": {', "tokenizer.json: not valid JSON.*download"),
        ("tokenizer.json", "{}", "tokenizer.json: found no vocabulary"),
        ("tokenizer.json", "[1]", r"tokenizer.json: .*'\[1\]'.*object"),
        ("chat_template.jinja", None, "no chat template"),
        ("chat_template.jinja", " \n", "no chat template"),
        ("chat_template.jinja", "{% for m in %}", "chat template .*Expected an expr"),
        ("tokenizer_config.json", None, "no eos_token_id"),
        ("config.json", "[]", r"config.json: .*'\[\]'.*object"),
        ("config.json", None, "config.json: no such file"),
    ],
)
def test_unusable_model_files_are_rejected_before_launch(
    models: Path, name: str, content: str | None, expected: str
) -> None:
    file = models / "domain" / name
    file.unlink()
    (models / "domain" / "pytorch_model.bin").touch()
    if content is not None:
        file.write_text(content)
    (line, *more) = problems(tree_on(models))
    assert re.search(rf"^student\.path: .*{expected}", line)
    # The domain teacher is the same model, but nobody chats with it.
    assert len(more) == (name not in ("chat_template.jinja", "tokenizer_config.json"))


def test_legacy_and_generation_tagged_chat_templates_are_accepted(models: Path) -> None:
    folder = models / "domain"
    (folder / "chat_template.jinja").write_text("{% generation %}a{% endgeneration %}")
    assert not problems(tree_on(models))
    (folder / "chat_template.jinja").unlink()
    named = [{"name": "default", "template": "{% for m in messages %}{% break %}{% endfor %}"}]
    (folder / "tokenizer_config.json").write_text(
        json.dumps({"chat_template": named, "eos_token": "<|end|>"})
    )
    assert not problems(tree_on(models))
    named[0]["template"] = "{% break"
    (folder / "tokenizer_config.json").write_text(
        json.dumps({"chat_template": named, "eos_token": "<|end|>"})
    )
    (line,) = problems(tree_on(models))
    assert re.search("chat template .*not valid", line)


def test_tokenizers_are_compared_before_anything_is_loaded(models: Path) -> None:
    make_tokenizer(["a b"]).save_pretrained(models / "general")
    (line,) = problems(tree_on(models))
    assert line.startswith("teachers.general.path: 1 tokens ")
    assert "'c' (7, unknown)" in line
    make_tokenizer(["a c b d"]).save_pretrained(models / "general")
    assert problems(tree_on(models)) == []
    write_model(models / "general", vocab_size=8)
    make_tokenizer(["a c b d"]).save_pretrained(models / "general")
    assert "teachers.general.path: " in problems(tree_on(models))[0]
    assert re.search(r"\b1 \D* 8 .*embedding", problems(tree_on(models))[0])


@pytest.mark.parametrize(
    ("whose", "file", "changes", "expected"),
    [
        ("general", "tokenizer_config.json", {"eos_token": "<|system|>"}, "eos_token_id is 2"),
        ("general", "special_tokens_map.json", {"eos_token": "<|system|>"}, "eos_token_id is 2"),
        ("domain", "tokenizer_config.json", {"eos_token": None}, "eos_token"),
    ],
)
def test_end_tokens_are_read_from_the_files_as_transformers_reads_them(
    models: Path, whose: str, file: str, changes: Tree, expected: str
) -> None:
    write_model_config(models / whose, eos_token_id=2)
    (models / "general" / "chat_template.jinja").unlink()  # It would supply the end of turn.
    path = models / whose / file
    path.write_text(json.dumps((json.loads(path.read_text()) if path.exists() else {}) | changes))
    assert expected in problems(tree_on(models))[0]
    with pytest.raises(ValueError, match=expected):
        common_tokenizer(make_config(tree_on(models)))


def test_start_up_reports_the_same_model_problems_as_the_check(models: Path) -> None:
    write_model_config(models / "general", intermediate_size=72)
    (line,) = problems(tree_on(models))
    assert re.match(r"teachers\.general\.path: .*gate_proj.*\(64, 32\).*\(72, 32\)", line)
    with pytest.raises(ConfigError) as caught:
        check_models(make_config(tree_on(models)))
    assert str(caught.value) == line


def test_settings_that_the_trainer_would_reject_are_reported(models: Path) -> None:
    write_model(models / "phi", model_type="phi3")
    student = {"path": str(models / "phi"), "lora": {"rank": 2, "alpha": 2}}
    tree = tree_on(models, student=student, head="triton", precision="fp8_current")
    assert_messages(
        problems(tree), "^precision: 'fp8_current'", "^head: 'triton'", r"^student\.lora\.targets"
    )
    (line,) = problems(tree_on(models, student=student, parallel={"tp": 2}))
    assert re.match(r"parallel\.tp: found 2.*lora", line)


def test_a_run_that_began_with_unread_weights_resumes_with_a_warning(
    models: Path, caplog: pytest.LogCaptureFixture
) -> None:
    shutil.copy(models / "general" / "model.safetensors", models / "general" / "old.safetensors")
    tree = tree_on(models, runs_dir=str(models))
    assert "old.safetensors" in problems(tree)[0]
    run = RunDir.of(make_config(tree))
    (run.new_checkpoint(1) / "state").touch()
    run.complete_checkpoint(1, {"state": "0"})
    assert not problems(tree)
    assert "old.safetensors" in caplog.text


def test_a_pool_with_too_few_heldout_prompts_is_found_without_tokenizing(models: Path) -> None:
    def config(prompts: int) -> RunConfig:
        heldout = {"general": {"pool": "general", "teacher": "general", "prompts": prompts}}
        return make_config(tree_on(models, evaluate={"heldout": heldout}, runs_dir=str(models)))

    data = config(1).data.model_copy(update={"max_prompt_tokens": 10_000})
    size = len(build_pools(data, common_tokenizer(config(1)), 0, ["general"])["general"].heldout)
    check_run(config(size))
    with pytest.raises(ConfigError, match=rf"evaluate\.heldout\.general\.prompts: .* {size}\."):
        check_run(config(size + 1))


def test_the_vocabulary_matches_the_tokenizer_library(tmp_path: Path) -> None:
    for tokenizer in (make_tokenizer(["a b c"]), make_bpe_tokenizer(["<|im_end|>"]), unigram()):
        tokenizer.save_pretrained(tmp_path)
        assert read_vocabulary(tmp_path) == tokenizer.get_vocab()


def unigram() -> PreTrainedTokenizerFast:
    model = Unigram([("<unk>", 0.0), ("a", -1.0), ("b", -2.0)], unk_id=0)
    return PreTrainedTokenizerFast(  # type: ignore[no-untyped-call]
        tokenizer_object=Tokenizer(model), eos_token="</s>"
    )


def test_an_lfs_pointer_in_place_of_a_data_file_is_reported(models: Path) -> None:
    rows = models / "rows.jsonl"
    rows.write_text(POINTER)
    pool = {"sources": [{"kind": "file", "path": str(rows)}]}
    tree = tree_on(models)
    tree["data"]["pools"]["general"] = pool
    (line,) = problems(tree)
    assert re.match(f"{re.escape(str(rows))}: .*LFS pointer.*`git lfs pull`", line)


def test_a_model_of_an_unknown_family_is_reported(models: Path) -> None:
    write_model_config(models / "general", model_type="mamba")
    (line,) = problems(tree_on(models))
    assert line.startswith("teachers.general.path:")
    assert "found 'mamba'" in line


def test_a_directory_without_a_model_is_reported(models: Path) -> None:
    (models / "general" / "config.json").unlink()
    (line,) = problems(tree_on(models))
    assert line.startswith("teachers.general.path:")
    assert "no such file" in line


def test_parallel_sizes_must_divide_the_model(models: Path) -> None:
    write_model(models / "general", num_key_value_heads=1, num_attention_heads=3)
    lines = problems(tree_on(models, parallel={"tp": 2, "pp": 5}))
    assert_messages(
        lines,
        r"^parallel\.pp: \D*5\D+4 layers.*\(student\)",
        r"^parallel\.tp: \D*2\D+3 attention.*\(teachers\.general\)",
        r"^parallel\.tp: \D*2\D+1 key/value.*\(teachers\.general\)",
        r"^parallel\.pp: \D*5\D+4 layers.*\(teachers\.general\)",
        r"^parallel\.pp: \D*5\D+4 layers.*\(teachers\.domain\)",
    )


def test_expert_parallelism_requires_a_moe_model(models: Path) -> None:
    tree = tree_on(models, parallel={"dp": 2, "ep": 2})
    (line,) = problems(tree)
    assert line.startswith("parallel.ep: found 2, expected 1")
    write_model(
        models / "general",
        model_type="qwen3_moe",
        num_experts=3,
        num_experts_per_tok=2,
        moe_intermediate_size=8,
    )
    assert_messages(problems(tree), r"^parallel\.ep: \D*2\D+3 experts.*\(teachers\.general\)")


def test_feed_forward_units_must_be_divisible(models: Path) -> None:
    for name in ("general", "domain"):
        write_model(
            models / name, num_key_value_heads=3, num_attention_heads=3, num_hidden_layers=3
        )
    lines = problems(tree_on(models, parallel={"tp": 3}))
    assert {line.split("the ")[1] for line in lines} == {
        "64 feed-forward units (student)",
        "64 feed-forward units (teachers.general)",
        "64 feed-forward units (teachers.domain)",
    }


def test_prompts_and_responses_must_fit_the_models(models: Path) -> None:
    write_model_config(models / "general", max_position_embeddings=79)
    (line,) = problems(tree_on(models))  # 64 prompt tokens and 16 of response
    assert re.match(r"teachers\.general: \D*79\D*80 .*rollout\.max_tokens", line)
    write_model_config(models / "general", max_position_embeddings=80)
    assert not problems(tree_on(models))


def test_prompts_and_responses_must_fit_the_engines(models: Path) -> None:
    (line,) = problems(tree_on(models, rollout={"max_tokens": 16, "max_model_len": 79}))
    assert re.match(r"rollout\.max_model_len: \D*79\D*80 .*rollout\.max_tokens", line)
    assert not problems(tree_on(models, rollout={"max_tokens": 16, "max_model_len": 80}))


def test_a_heldout_teacher_may_differ_in_rows_but_not_have_a_head_that_the_student_lacks(
    models: Path,
) -> None:
    heldout = {name: {"pool": "general", "teacher": name} for name in ("general", "domain")}
    tree = tree_on(models, evaluate={"heldout": heldout})
    write_model(models / "general", vocab_size=101, tie_word_embeddings=True)
    assert not problems(tree)
    write_model(models / "general", vocab_size=101)
    write_model(models / "domain", tie_word_embeddings=True)
    (line,) = problems(tree)
    assert line.startswith(
        "evaluate.heldout.general.teacher: teachers.general has tied_embeddings False (True), "
    )


def test_heldout_teachers_must_have_the_shape_of_the_students_engines(models: Path) -> None:
    write_model(models / "general", num_hidden_layers=6, max_position_embeddings=512)
    assert not problems(tree_on(models))
    heldout = {"general": {"pool": "general", "teacher": "general"}}
    (line,) = problems(tree_on(models, evaluate={"heldout": heldout}))
    assert "teachers.general has num_layers 6 (4), expected" in line


def free_space(monkeypatch: pytest.MonkeyPatch, free: int) -> None:
    monkeypatch.setattr(
        "megadistill.trainer.preflight.shutil.disk_usage", lambda _: SimpleNamespace(free=free)
    )


@pytest.mark.parametrize(("sync", "copies"), [("files", 4), ("broadcast", 1)])
def test_disk_space_must_be_free_for_the_checkpoints_of_this_model(
    models: Path, monkeypatch: pytest.MonkeyPatch, sync: str, copies: int
) -> None:
    """43,552 parameters: 3 checkpoints of 14 bytes each and copies of 2."""
    spec = read_spec(models / "domain")
    assert spec.num_parameters == 43_552
    tree = tree_on(models, runs_dir=str(models / "not" / "yet"))
    tree["rollout"] = tree["rollout"] | {"weight_sync": sync}
    needed = 43_552 * (3 * 14 + copies * 2)
    free_space(monkeypatch, needed)
    assert not problems(tree)
    free_space(monkeypatch, needed - 1)
    (line,) = problems(tree)
    assert re.match(rf"runs_dir: \D*0\.0 GiB .*{re.escape(str(models))}(?!/)", line)


def test_the_disk_estimate_subtracts_existing_run_files(
    models: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tree = tree_on(models, runs_dir=str(models))
    checkpoint = models / "tiny" / "checkpoints" / "step-000001"
    checkpoint.mkdir(parents=True)
    (checkpoint / "weights").write_bytes(bytes(10**6))
    free_space(monkeypatch, 43_552 * (3 * 14 + 2) - 10**6)
    assert not problems(tree)


def test_all_problems_are_reported_at_once(models: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    free_space(monkeypatch, 0)
    write_model(models / "domain", num_hidden_layers=6)
    tree = tree_on(models, parallel={"pp": 7})
    tree["teachers"]["general"] = {"path": "cache:gone"}
    tree |= {"rollout": {"max_model_len": 10, "max_tokens": 16}}
    keys = [line.split(":")[0] for line in problems(tree)]
    assert keys == [
        "teachers.general.path",
        "parallel.pp",
        "parallel.pp",
        "rollout.max_model_len",
        "runs_dir",
    ]


def save_tokenizers(folder: Path, **texts: str) -> RunConfig:
    for name, text in texts.items():
        make_tokenizer([text]).save_pretrained(folder / name)
    return make_config(tree_on(folder))


def test_models_with_one_tokenizer_pass(models: Path) -> None:
    config = save_tokenizers(models, general="a b c", domain="a b c")
    assert common_tokenizer(config).encode("b") == [6]


def test_a_teacher_with_different_token_ids_is_rejected(models: Path) -> None:
    """As many tokens, the same words but one: only the ids tell."""
    config = save_tokenizers(models, general="a b x", domain="a b c")
    with pytest.raises(
        ConfigError, match=r"teachers\.general\.path: 1 tokens .* 'c' \(7, unknown\)"
    ):
        common_tokenizer(config)


def test_a_teacher_with_the_same_words_in_another_order_is_rejected(models: Path) -> None:
    config = save_tokenizers(models, general="a b c", domain="a b c")
    tokenizer = make_tokenizer(["a b c"])
    text = tokenizer.backend_tokenizer.to_str()
    swapped = text.replace('"a":5,"b":6', '"a":6,"b":5')
    assert swapped != text
    (models / "general" / "tokenizer.json").write_text(swapped)
    with pytest.raises(ConfigError, match=r"path: 2 tokens .* 'a' \(5, 6\), 'b' \(6, 5\)"):
        common_tokenizer(config)


def test_a_student_without_a_chat_template_is_rejected(models: Path) -> None:
    config = save_tokenizers(models, general="a", domain="a")
    for file in (models / "domain").glob("*chat_template*"):
        file.unlink()
    with pytest.raises(ConfigError, match=r"student\.path: .*no chat template"):
        common_tokenizer(config)


def test_a_student_without_an_end_token_is_rejected(models: Path) -> None:
    config = save_tokenizers(models, general="a", domain="a")
    tokenizer = make_tokenizer(["a"])
    tokenizer.eos_token = None
    tokenizer.save_pretrained(models / "domain")
    with pytest.raises(ValueError, match="no end token"):
        common_tokenizer(config)


def test_a_template_whose_turn_end_differs_from_eos_is_logged(
    models: Path, caplog: pytest.LogCaptureFixture
) -> None:
    config = save_tokenizers(models, general="a", domain="a")
    common_tokenizer(config)
    assert not caplog.text
    tokenizer = make_tokenizer(["a"])
    tokenizer.eos_token = "<|system|>"  # as a base model's <|endoftext|>
    for name in ("general", "domain"):
        tokenizer.save_pretrained(models / name)
    common_tokenizer(config)
    assert re.search(r"student\.path: .*'<\|end\|>'.*'<\|system\|>'", caplog.text)


def test_a_teacher_with_a_different_eos_token_needs_a_chat_template(
    models: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The same words with the same ids, but what they are for differs."""
    config = save_tokenizers(models, general="a b", domain="a b")
    other = make_tokenizer(["a b"])
    other.eos_token = "<|system|>"
    other.save_pretrained(models / "general")
    assert not problems(tree_on(models))
    assert "general looks pretrained" in caplog.text
    common_tokenizer(config)
    (models / "general" / "chat_template.jinja").unlink()
    with pytest.raises(ConfigError, match=r"teachers\.general\.path: .* eos_token_id is 2"):
        common_tokenizer(config)


@pytest.mark.parametrize("kind", ["bos_token", "pad_token"])
def test_a_teacher_with_different_special_token_settings_is_logged(
    models: Path, kind: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO")
    config = save_tokenizers(models, general="a b", domain="a b")
    other = make_tokenizer(["a b"])
    setattr(other, kind, "<|system|>")
    other.save_pretrained(models / "general")
    common_tokenizer(config)
    assert f"teachers.general: its {kind} is '<|system|>', the student's is None" in caplog.text


def with_added(*tokens: str) -> PreTrainedTokenizerFast:
    tokenizer = make_tokenizer(["a b"])
    tokenizer.add_tokens(list(tokens))
    return tokenizer


@pytest.mark.parametrize(("whose", "folder"), [("student", "domain"), ("teacher", "general")])
def test_an_added_token_that_no_prompt_uses_is_logged(
    models: Path, whose: str, folder: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO")
    config = save_tokenizers(models, general="a b", domain="a b")
    with_added("<|call|>").save_pretrained(models / folder)
    common_tokenizer(config)
    assert f"teachers.general: only the {whose} knows <|call|>" in caplog.text


def test_an_added_token_of_the_template_must_be_known_to_the_teacher(models: Path) -> None:
    config = save_tokenizers(models, general="a b", domain="a b")
    student = with_added("<|call|>")
    student.chat_template = str(student.chat_template) + "{{ '<|call|>' }}"
    student.save_pretrained(models / "domain")
    with pytest.raises(ConfigError, match=r"lacks '<\|call\|>'.*`chat_template: own`"):
        common_tokenizer(config)
    tree = tree_on(models)
    assert "`chat_template: own`" in problems(tree)[0]
    tree["teachers"]["general"]["chat_template"] = "own"
    assert not problems(tree)
    assert common_tokenizer(make_config(tree)).get_vocab() == student.get_vocab()


def test_a_student_whose_end_token_became_the_end_of_turn_is_accepted(models: Path) -> None:
    """LLaMA-Factory does this to a model whose configs stop at both tokens."""
    config = save_tokenizers(models, general="a b", domain="a b")
    original = make_tokenizer(["a b"])
    original.eos_token = "<|system|>"
    original.save_pretrained(models / "general")
    (models / "general" / "generation_config.json").write_text('{"eos_token_id": [2, 1]}')
    assert not problems(tree_on(models))
    assert common_tokenizer(config).eos_token == "<|end|>"


def vocabulary_check(models: Path, logprobs_V: Sequence[float]) -> None:
    """Run the check with models of three ids and a padding row, whose log-probs these are."""
    for name in ("general", "domain"):
        write_model_config(models / name, vocab_size=3)

    def read(_model: str, spans: Sequence[TokenSpan], request: ScoreRequest) -> list[TokenScores]:
        order = np.argsort(-np.asarray(logprobs_V))[None, : request.top_k]
        top = TopK(ids_RK=order.astype(np.int32), logprobs_RK=float32(logprobs_V)[order])
        return [TokenScores(logprobs_R=top.logprobs_RK[:, 0], top_k=top)]

    check_vocabularies(make_config(tree_on(models)), make_pools(), read)


def test_the_vocabulary_check_passes_when_probabilities_sum_to_one(models: Path) -> None:
    vocabulary_check(models, np.log([0.5, 0.3, 0.2, 1e-30]).tolist())


@pytest.mark.parametrize("padding", [0.1, 0.25])  # the least, and not the least likely
def test_probability_mass_on_padding_ids_is_rejected(models: Path, padding: float) -> None:
    share = 1 - padding
    with pytest.raises(RuntimeError, match=r"student: padded vocabulary rows"):
        vocabulary_check(models, np.log([0.5 * share, 0.3 * share, 0.2 * share, padding]).tolist())


def make_pools(num_heldout: int = 3) -> dict[str, PromptPool]:
    prompts = [make_prompt(f"m{index}", pool="medical") for index in range(6)]
    return {
        "medical": PromptPool(
            name="medical",
            train=prompts[num_heldout:],
            heldout=prompts[:num_heldout],
            num_dropped=1,
            seed=0,
        )
    }


DOMAIN = BranchConfig(pool="medical", teacher="domain")


def equal_start(config: RunConfig, differences: Sequence[float]) -> list[str]:
    """Run the check with a teacher that differs by so much on each span; the models asked."""
    Path(config.teachers["domain"].path).mkdir(exist_ok=True)
    asked: list[str] = []

    def score(model: str, spans: Sequence[TokenSpan]) -> list[FloatArray]:
        asked.append(model)
        extra = differences if model == "domain" else [0.0] * len(spans)
        return [
            np.full(span.num_scored, -1.0 + more, dtype=np.float32)
            for span, more in zip(spans, extra, strict=True)
        ]

    check_equal_start(config, DOMAIN, make_pools(), score)
    return asked


def test_identical_models_with_equal_scores_pass(tmp_path: Path) -> None:
    assert equal_start(make_config(tree_on(tmp_path)), [0.0, 0.0]) == ["student", "domain"]


@pytest.mark.parametrize("differences", [[0.0, 1e-6], [-1e-6, 0.0], [0.0, math.nan]])
def test_any_score_difference_between_identical_models_is_rejected(
    tmp_path: Path, differences: list[float]
) -> None:
    with pytest.raises(RuntimeError, match=r"differ .* \(0 allowed\)"):
        equal_start(make_config(tree_on(tmp_path)), differences)


def test_a_student_with_different_initial_weights_skips_the_equality_check(tmp_path: Path) -> None:
    (tmp_path / "other").mkdir()
    config = make_config(tree_on(tmp_path, student={"path": str(tmp_path / "other")}))
    assert equal_start(config, [0.5, 0.5]) == []


def test_two_paths_to_one_directory_count_as_identical_models(tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to("domain")
    for path in (tmp_path / "link", tmp_path / "general" / ".." / "domain"):
        (tmp_path / "general").mkdir(exist_ok=True)
        config = make_config(tree_on(tmp_path, student={"path": str(path)}))
        with pytest.raises(RuntimeError, match=r"differ .*allowed"):
            equal_start(config, [0.0, 1e-3])


def test_models_of_two_precisions_are_not_compared(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    tree = tree_on(tmp_path)
    tree["teachers"]["domain"] = tree["teachers"]["domain"] | {"precision": "fp8_current"}
    with caplog.at_level(logging.INFO):
        assert equal_start(make_config(tree), [0.5, 0.5]) == []
    assert re.search("student .*bf16.*teacher .*fp8_current", caplog.text)


LIMITS = make_config(
    camopd_tree(precision="bf16", checks={"max_mean_log_ratio": 0.02, "max_masked_fraction": 0.005})
)
GOOD = {"general/log_ratio_absolute": 0.02, "general/masked_fraction": 0.005, "loss": 99.0}


def test_a_first_batch_within_the_limits_passes() -> None:
    check_first_batch(GOOD, LIMITS)


@pytest.mark.parametrize(
    ("quantity", "key"),
    [
        ("log_ratio_absolute", "max_mean_log_ratio"),
        ("masked_fraction", "max_masked_fraction"),
    ],
)
@pytest.mark.parametrize("value", [0.021, math.nan, math.inf])
def test_a_first_batch_beyond_a_limit_is_rejected(quantity: str, key: str, value: float) -> None:
    with pytest.raises(RuntimeError, match=rf"branch 'general'. {quantity} is .* checks\.{key}"):
        check_first_batch(GOOD | {f"general/{quantity}": value}, LIMITS)


def test_every_branch_of_the_first_batch_is_checked() -> None:
    with pytest.raises(RuntimeError, match="branch 'domain'"):
        check_first_batch(GOOD | {"domain/masked_fraction": 0.5}, LIMITS)


def heldout_tree(prompts: int) -> Tree:
    measurement = {"pool": "medical", "teacher": "domain", "prompts": prompts}
    return camopd_tree(evaluate={"heldout": {"medical": measurement}})


def test_enough_heldout_prompts_pass() -> None:
    check_pools(make_pools(num_heldout=3), make_config(heldout_tree(3)))


def test_too_few_heldout_prompts_are_rejected() -> None:
    message = r"evaluate\.heldout\.medical\.prompts: \D*4\D*'medical'\D*3\b"
    with pytest.raises(ConfigError, match=message):
        check_pools(make_pools(num_heldout=3), make_config(heldout_tree(4)))


def test_a_run_is_described_by_its_pools(tmp_path: Path) -> None:
    pool = make_pools(num_heldout=3)["medical"]
    longer = replace(pool.train[0], token_ids=tuple(range(9)))
    pools = {"medical": replace(pool, train=[longer, *pool.train[1:]])}
    assert_messages(
        describe_run(RunDir(tmp_path), pools),
        f"{re.escape(str(tmp_path))}$",
        r"medical: 3 prompts\D*3 held out\D*1 too long\D*5 tokens\D*9\D*$",
    )


def test_an_export_that_another_run_made_is_rejected(models: Path) -> None:
    (models / "old").mkdir()
    tree = tree_on(models, checkpoint={"export_dir": str(models / "old")})
    [problem] = problems(tree)
    assert re.match(r"checkpoint\.export_dir: found .* another run", problem)


PLACES = [{}, {"serve": {}}, {"endpoint": {"base_url": "http://127.0.0.1:1/v1", "model": "m"}}]


def with_smaller_teacher(folder: Path, lacking: int, teacher: Tree) -> Tree:
    write_model(folder / "domain", vocab_size=100 + lacking)
    tree = tree_on(folder, device="cuda", cluster={"gpus_per_node": 4})
    tree["teachers"]["general"] |= teacher
    return tree


@pytest.mark.vllm
@pytest.mark.parametrize("place", PLACES)
def test_a_teacher_may_lack_as_many_ids_as_vllm_can_ban(models: Path, place: Tree) -> None:
    package = Path(importlib.util.find_spec("vllm").origin).parent
    source = (package / "v1/worker/gpu/sample/logit_bias.py").read_text()
    assert f"MAX_NUM_LOGIT_BIAS_TOKENS = {MAX_BIASED_TOKENS}\n" in source
    assert not problems(with_smaller_teacher(models, MAX_BIASED_TOKENS, place))
    (problem,) = problems(with_smaller_teacher(models, MAX_BIASED_TOKENS + 1, place))
    assert problem.startswith("teachers.general.path: found 100 ")


@pytest.mark.parametrize("place", PLACES)
def test_drafts_are_rejected_exactly_if_engines_ban_ids(models: Path, place: Tree) -> None:
    tree = with_smaller_teacher(models, 64, place)
    tree["rollout"]["speculative"] = {"method": "ngram"}
    (problem,) = problems(tree)
    assert problem.startswith("rollout.speculative: teachers.general has 100 ")
    tree["teachers"]["general"]["tokenizer"] = "own"
    assert not problems(tree)
