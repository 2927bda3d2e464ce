"""The settings for long responses, and their checks against the installed vLLM's source."""

import ast
import importlib.util
import json
import logging
import re
from pathlib import Path

import pytest

from megadistill import check_run
from megadistill.config import ConfigError, RunConfig, dump, load
from megadistill.config.vllm_options import why_reserved
from megadistill.inference.backend import vllm_source
from megadistill.inference.backend.long_tail import loop_detection, with_long_tail
from megadistill.inference.backend.long_tail_checks import (
    SET_ON_CPU,
    WITHOUT_EAGLE3,
    draft_problems,
    sampling_warnings,
)
from megadistill.inference.backend.vllm_arguments import IN_PROCESS, EngineSettings, vllm_arguments
from megadistill.launch.rundir import RunDir
from megadistill.models.architectures.families import FAMILIES, parse_spec
from megadistill.models.architectures.standard_config import CLASS_NAMES
from megadistill.trainer.preflight import setting_problems
from tests.helpers.tiny import camopd_tree, make_config

CONFIGS = Path(__file__).parents[3] / "configs"
ON_GPU = {"device": "cuda", "cluster": {"gpus_per_node": 2}}
STUDENT = {
    "model_type": "llama",
    "vocab_size": 512,
    "hidden_size": 128,
    "intermediate_size": 256,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "max_position_embeddings": 256,
}
HEAD = STUDENT | {"architectures": ["LlamaForCausalLMEagle3"], "draft_vocab_size": 100}


def on_gpu(**rollout):
    return make_config(camopd_tree(rollout=rollout, **ON_GPU))


def write_config(directory, settings):
    (directory / "config.json").write_text(json.dumps(settings))
    return str(directory)


def vllms_loop_check():
    """Compile vLLM's own loop detection from its source, because importing vLLM is slow."""
    file = Path(importlib.util.find_spec("vllm").origin).parent / "v1/core/sched/utils.py"
    functions = [
        node for node in ast.parse(file.read_bytes()).body if "repe" in getattr(node, "name", "")
    ]
    names = {"Sequence": list, "RepetitionDetectionParams": object}
    exec(compile(ast.Module(functions, []), file, "exec"), names)
    return names["check_sequence_repetition"]


def test_defaults_change_neither_the_engine_nor_the_stored_config():
    config = on_gpu()
    arguments = {"enable_prefix_caching": False}
    assert with_long_tail(arguments, config) == arguments
    assert loop_detection(config.rollout) is None
    for key in ("loops", "kv_cache_dtype", "speculative", "prefix_caching", "vllm_options"):
        assert key not in dump(config)


@pytest.mark.vllm
def test_vllm_finds_a_loop_of_every_period_but_spares_short_repetitions():
    check = vllms_loop_check()
    detection = type("Params", (), loop_detection(on_gpu(stop_loops=True).rollout))
    for period in range(1, 129):
        assert check([index % period for index in range(8 * 128)], detection), period
        assert not check([index % period for index in range(8 * 64)], detection), period
    assert not check(list(range(129)) * 20, detection)


@pytest.mark.vllm
def test_every_setting_becomes_an_argument_that_vllm_has(tmp_path):
    config = on_gpu(
        kv_cache_dtype="fp8",
        prefix_caching=True,
        speculative={"method": "eagle3", "path": write_config(tmp_path, HEAD), "tokens": 2},
        vllm_options={"compilation_config": {"cudagraph_mode": "PIECEWISE"}},
    )
    ours = {"pass_config": {"fuse_allreduce_rms": False}}
    arguments = with_long_tail({"enable_prefix_caching": False, "compilation_config": ours}, config)
    draft = {"method": "eagle3", "model": str(tmp_path), "num_speculative_tokens": 2}
    assert arguments == {
        "kv_cache_dtype": "fp8",
        "enable_prefix_caching": True,
        "speculative_config": draft,
        "compilation_config": ours | {"cudagraph_mode": "PIECEWISE"},
    }
    assert not vllm_source.argument_problems(arguments)


@pytest.mark.vllm
def test_valid_options_pass():
    options = {
        "max_num_batched_tokens": 16384,
        "attention_backend": "FLASH_ATTN",
        "async_scheduling": None,
        "cpu_offload_gb": 4,
        "cudagraph_capture_sizes": [1, 2],
        "kv_cache_dtype_skip_layers": ["0"],
        "optimization_level": 3,
        "performance_mode": "throughput",
        "compilation_config": {"mode": 3, "pass_config": {"fuse_allreduce_rms": True}},
    }
    assert not setting_problems(on_gpu(vllm_options=options))


@pytest.mark.vllm
@pytest.mark.parametrize(
    ("options", "problem"),
    [
        ({"max-num-batched-tokens": 1}, "max-num-batched-tokens: .* max_num_batched_tokens"),
        ({"max_num_batched_tokens": "16k"}, 'max_num_batched_tokens: found "16k".* int'),
        ({"block_size": True}, "block_size: found true"),
        ({"enforce_eager": 1}, "enforce_eager: found 1"),
        ({"enforce_eager": None}, "enforce_eager: found null"),
        ({"performance_mode": "fast"}, 'performance_mode: found "fast".*"throughput"'),
        ({"attention_backend": "FLASH"}, 'attention_backend: found "FLASH".*"FLASH_ATTN"'),
        ({"cudagraph_capture_sizes": ["a"]}, r'cudagraph_capture_sizes: found \["a"\]'),
        ({"compilation_config": "full"}, 'compilation_config: found "full"'),
        ({"compilation_config": {"mod": 3}}, r"compilation_config\.mod: .* mode"),
    ],
)
def test_a_wrong_name_or_type_is_found_before_submission(options, problem):
    config = on_gpu(placement="split", vllm_options=options)
    with pytest.raises(ConfigError, match=rf"rollout\.vllm_options\.{problem}"):
        check_run(config, models=False)


def test_options_are_left_to_the_job_where_vllm_is_not_installed(monkeypatch):
    monkeypatch.setattr(importlib.util, "find_spec", lambda name: None)
    monkeypatch.setattr(vllm_source, "_statements", vllm_source._statements.__wrapped__)
    assert not setting_problems(on_gpu(vllm_options={"unknown": 1}))


@pytest.mark.parametrize(
    ("rollout", "problem"),
    [
        ({"vllm_options": {"gpu_memory_utilization": 0.9}}, "utilization: .*memory_fraction"),
        ({"vllm_options": {"logprobs_mode": "raw_logits"}}, "vllm_options.logprobs_mode: "),
        ({"vllm_options": {"quantization": "fp8"}}, "vllm_options.quantization: "),
        ({"speculative": {"method": "mtp"}}, "rollout.speculative.method: found mtp"),
        ({"speculative": {"method": "eagle3"}}, "rollout.speculative.path: missing"),
        ({"speculative": {"method": "ngram", "path": "x"}}, "rollout.speculative.path: found 'x'"),
        ({"loops": {"repeats": 1}}, "rollout.loops.repeats: found 1"),
    ],
)
def test_a_setting_that_would_be_wrong_is_rejected_by_name(rollout, problem):
    with pytest.raises(ConfigError, match=problem):
        on_gpu(**rollout)


def test_no_argument_that_megadistill_sets_can_be_overridden(tmp_path):
    write_config(tmp_path, STUDENT)
    for gpu in (True, False):
        settings = EngineSettings(
            model=tmp_path, precision="bf16", max_model_len=64, gpu=gpu, limits=on_gpu().rollout
        )
        free = {name for name in vllm_arguments(settings) | IN_PROCESS if not why_reserved(name)}
        assert free == (set() if gpu else set(SET_ON_CPU))
    on_cpu = make_config(camopd_tree(rollout={"vllm_options": {"enforce_eager": False}}))
    (problem,) = setting_problems(on_cpu)
    assert problem.startswith("rollout.vllm_options.enforce_eager: ")


@pytest.mark.parametrize(
    ("method", "draft", "problem"),
    [
        ("eagle3", HEAD, None),
        ("eagle3", {"speculators_model_type": "eagle3", "transformer_layer_config": STUDENT}, None),
        ("draft_model", STUDENT | {"hidden_size": 64}, None),
        ("eagle3", HEAD | {"hidden_size": 64}, "hidden_size is 64"),
        ("eagle3", STUDENT, "method is eagle3"),
        ("draft_model", HEAD, "method is draft_model"),
        ("draft_model", STUDENT | {"vocab_size": 500}, "vocab_size is 500"),
        ("draft_model", {}, "config.json"),
    ],
)
def test_a_draft_must_fit_the_student(tmp_path, method, draft, problem):
    config = on_gpu(speculative={"method": method, "path": write_config(tmp_path, draft)})
    problems = draft_problems({"student": parse_spec(STUDENT)}, config)
    assert len(problems) == (problem is not None)
    assert all(text.startswith("rollout.speculative.path: ") for text in problems)
    assert all(problem in text for text in problems)


def test_drafts_are_rejected_on_a_cpu():
    rollout = {"speculative": {"method": "ngram"}}
    specs = {"student": parse_spec(STUDENT)}
    assert not draft_problems(specs, on_gpu(**rollout))
    (problem,) = setting_problems(make_config(camopd_tree(rollout=rollout)))
    assert problem.startswith("rollout.speculative: needs a GPU")


@pytest.mark.vllm
def test_eagle3_is_rejected_for_the_families_whose_vllm_class_lacks_it():

    folder = Path(importlib.util.find_spec("vllm").origin).parent / "model_executor/models"
    source = "".join(file.read_text() for file in folder.glob("*.py"))
    bases = dict(re.findall(r"\nclass (\w+)\(([^)]*)\)", source))

    def has_eagle3(name):
        parents = re.findall(r"\w+", bases.get(name, ""))
        return name == "SupportsEagle3" or any(map(has_eagle3, parents))

    classes = {family: CLASS_NAMES[family][0] for family in FAMILIES}
    # The families without a class of their own run in classes that support it.
    lacking = {family for family, name in classes.items() if name in bases and not has_eagle3(name)}
    assert lacking | {"qwen2_moe"} == set(WITHOUT_EAGLE3)  # vLLM 0.36 has it, but 0.32 does not.


def test_a_resumed_run_may_change_only_what_keeps_the_distribution(tmp_path):
    def config(**rollout):
        return make_config(camopd_tree(runs_dir=str(tmp_path), rollout=rollout))

    run = RunDir.of(config())
    run.create(config())
    run.metrics_file.touch()
    for key, value in (("kv_cache_dtype", "fp8"), ("stop_loops", True)):
        with pytest.raises(ValueError, match=f"rollout.{key}"):
            run.create(config(**{key: value}))
    changed = config(
        prefix_caching=True, speculative={"method": "ngram"}, vllm_options={"block_size": 32}
    )
    run.create(changed)
    assert run.load_config().rollout == changed.rollout


def test_fast_opd_samples_only_what_it_learns_from(caplog):
    file = CONFIGS / "mopd" / "fast_opd.yaml"
    config = load(RunConfig, file)
    assert config.rollout.max_tokens == config.algorithm.tokens.tokens
    assert not list(sampling_warnings(config))
    with caplog.at_level(logging.WARNING):
        check_run(file, ["rollout.max_tokens=32768"], models=False)
    (warning,) = caplog.messages
    assert all(part in warning for part in ("rollout.max_tokens", "32768", "2048"))


def test_an_fp8_cache_without_importance_weights_warns():
    file = CONFIGS / "mopd" / "medical.yaml"
    fp8 = "rollout.kv_cache_dtype=fp8"
    assert not list(sampling_warnings(load(RunConfig, file, [fp8])))
    (warning,) = sampling_warnings(load(RunConfig, file, [fp8, "algorithm.importance.kind=none"]))
    assert warning.startswith("rollout.kv_cache_dtype: ")


@pytest.mark.vllm
@pytest.mark.parametrize("budget", [-1, 7, 8, 79, 80])
@pytest.mark.parametrize("chunked", [True, False])
def test_a_token_budget_is_rejected_exactly_if_vllm_rejects_it(budget, chunked):
    from vllm.config import SchedulerConfig

    options = {"max_num_batched_tokens": budget, "enable_chunked_prefill": chunked}
    config = on_gpu(max_tokens=16, max_num_seqs=8, vllm_options=options)
    try:
        SchedulerConfig(max_model_len=80, is_encoder_decoder=False, max_num_seqs=8, **options)
    except ValueError:
        (problem,) = setting_problems(config)
        assert problem.startswith(f"rollout.vllm_options.max_num_batched_tokens: found {budget}")
    else:
        assert not setting_problems(config)


def test_a_definition_of_loops_warns_unless_they_are_stopped():
    (warning,) = sampling_warnings(on_gpu(max_tokens=16, loops={"repeats": 4}))
    assert warning.startswith("rollout.loops: ")
    assert not [*sampling_warnings(on_gpu(max_tokens=16, loops={"repeats": 4}, stop_loops=True))]


def test_a_served_teachers_token_budget_is_checked_too():
    tree = camopd_tree(**ON_GPU)
    serve = {"vllm_options": {"max_num_batched_tokens": 255}}
    tree["teachers"]["general"] = {"path": "./large", "serve": serve}
    (problem,) = setting_problems(make_config(tree))
    assert re.match(r"teachers\.general\.serve\.vllm_options\..*found 255.* 256", problem)
