"""Planned response lengths come from a run, the answers or an assumption, and a limit cuts them."""

import json
import math
import re

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from transformers import AutoTokenizer

from megadistill.config import RunConfig, dump, parse
from megadistill.launch.rundir import RunDir
from megadistill.trainer.planning.lengths import Lengths
from megadistill.trainer.planning.plan import make_job
from megadistill.trainer.rollout_log import SCHEMA
from megadistill.types import FIXED_VERSION
from tests.commands.test_cli import run_cli
from tests.helpers.chat_templates import QWEN3
from tests.helpers.tiny import camopd_tree, write_model

pytestmark = pytest.mark.integration

DRAWS_N = np.random.default_rng(0).lognormal(math.log(300), 0.5, 200_000).round()
ANSWER = " ".join("c" * 35)


@pytest.mark.parametrize("limit", [50, 300, 1000, 10**6])
@pytest.mark.parametrize("observed_limit", [250, 600, math.inf])
def test_another_limit_cuts_the_same_responses(observed_limit, limit):
    observed = Lengths(prompt=0, response=0, longest=observed_limit).with_responses(DRAWS_N)
    lengths = observed.with_limit(limit)
    assert lengths.spread == pytest.approx(0.5)
    assert lengths.response == pytest.approx(np.minimum(DRAWS_N, limit).mean(), rel=0.01)
    assert lengths.cut_fraction == pytest.approx(np.mean(limit <= DRAWS_N), abs=0.01)


@pytest.fixture
def config_with(tmp_path):
    """Builds a CaMOPD run on one GPU, whose two pools have 100 prompts with the given answers."""

    def build(general=None, domain=None, *, thinks=False, switch=None, limit=4096, **changes):
        model = {"path": str(write_model(tmp_path / "model", max_position_embeddings=40960))}
        if thinks:
            tokenizer = AutoTokenizer.from_pretrained(model["path"])
            tokenizer.chat_template = QWEN3
            tokenizer.save_pretrained(model["path"])
        pools = {}
        for name, answer in {"general": general, "medical": domain}.items():
            file = tmp_path / f"{name}.jsonl"
            rows = ({"question": f"a {name} {n}", "answer": answer} for n in range(100))
            file.write_text("\n".join(map(json.dumps, rows)))
            source = {"kind": "file", "path": str(file), "prompt": "question"}
            pools[name] = {"sources": [source | ({"answer": "answer"} if answer else {})]}
        tree = camopd_tree(
            device="auto",
            runs_dir=str(tmp_path / "runs"),
            student=model,
            teachers={"general": model, "domain": model},
            data={"pools": pools, "heldout_fraction": 0, "enable_thinking": switch},
            rollout={"max_tokens": limit, "placement": "colocated", "memory_fraction": 0.5},
            cluster={"gpus_per_node": 1},
        )
        return parse(RunConfig, tree | changes)

    return build


def answer_tokens(config, text):
    """Counts the tokens of an answer and of the end of its turn."""
    return len(AutoTokenizer.from_pretrained(config.student.path).encode(text)) + 1


@pytest.mark.parametrize("limit", [512, 4096, 32768])
@pytest.mark.parametrize("mean", [None, 6000])
def test_a_thinking_models_responses_do_not_depend_on_the_limit(config_with, mean, limit):
    """The default is a mean of 8,192 under a limit of 32,768, which is 8,420 without one."""
    job = make_job(config_with(thinks=True, limit=limit), response_tokens=mean)
    draws_N = np.random.default_rng(0).lognormal(math.log(mean or 8420) - 0.32, 0.8, 200_000)
    assert job.lengths.response == pytest.approx(np.minimum(draws_N, limit).mean(), rel=0.01)
    assert ("given" if mean else "assumed for a model that thinks") in job.origins[1]


def test_pools_count_with_their_answers_and_their_share_of_the_steps(config_with):
    config = config_with("a b " * 80, ANSWER)
    general, domain = (answer_tokens(config, text) for text in ("a b " * 80, ANSWER))
    job = make_job(config)
    assert job.lengths.response == pytest.approx(0.75 * general + 0.25 * domain, abs=1.5)
    assert "assumed" not in " ".join(job.origins)
    partly = make_job(config_with(None, ANSWER))
    assert partly.lengths.response == pytest.approx(0.75 * 512 + 0.25 * domain, rel=0.01)
    assert re.search(r"pool medical, .*assumed", partly.origins[1])


@pytest.mark.parametrize(
    ("answer", "switch", "is_used", "warning"),
    [
        (ANSWER, None, False, None),
        (ANSWER, False, True, None),
        (f"<think>a b</think>{ANSWER}", None, True, None),
        (f"<think>a b</think>{ANSWER}", False, False, "data.enable_thinking is false"),
    ],
)
def test_answers_in_another_thinking_mode_give_no_lengths_and_unused_thoughts_a_warning(
    config_with, answer, switch, is_used, warning
):
    job = make_job(config_with(answer, answer, thinks=True, switch=switch))
    assert (job.lengths.response < 100) == is_used
    assert [warning in text for text in job.data_warnings] == ([True, True] if warning else [])


def test_thoughts_for_a_model_without_a_thinking_mode_give_a_warning(config_with):
    (warning,) = make_job(config_with(ANSWER, f"<think>a b</think>{ANSWER}")).data_warnings
    assert re.search(r"pool medical .*--response-tokens", warning)


@pytest.mark.parametrize(
    ("missing", "named"), [("medical.jsonl", "medical.jsonl"), ("model/tokenizer*", "tokenizer")]
)
def test_the_plan_says_why_it_could_not_read_the_data(config_with, tmp_path, missing, named):
    config = config_with(ANSWER, ANSWER)
    for file in tmp_path.glob(missing):
        file.unlink()
    assert re.search(rf"assumed.*not measured or checked: .*{named}", make_job(config).origins[0])


def test_the_planner_reads_the_pools_with_the_trainers_length_limits(config_with):
    """A pool that is only sampled keeps its long answers, although another pool's are limited."""
    long = "a b " * 80
    branches = {
        "general": {"pool": "general", "teacher": "general"},
        "domain": {"pool": "medical", "fixed": {}},
    }
    algorithm = {"kind": "mopd", "branches": branches, "max_tokens": 64}
    config = config_with(long, "c", algorithm=algorithm, evaluate={"every": 0})
    assert make_job(config).lengths.response == pytest.approx(answer_tokens(config, long), abs=1.5)


def test_labels_say_nothing_about_the_length_of_a_response(config_with):
    job = make_job(config_with("1234", "c"))
    assert job.lengths.response == pytest.approx(512, rel=0.01)
    assert re.search(r"assumed.*--response-tokens", job.origins[1])


def test_generated_answers_are_cut_at_their_own_limit(config_with):
    branch = {"pool": "general", "teacher": "general", "fixed": {"generate": {"max_tokens": 64}}}
    algorithm = {"kind": "mopd", "branches": {"general": branch}, "loss": {"kind": "forward_kl"}}
    lengths = make_job(config_with(algorithm=algorithm, evaluate={"every": 0})).lengths
    assert 60 < lengths.response <= lengths.longest == 64


def test_only_a_pool_that_is_repeated_often_gets_a_warning(config_with):
    assert not make_job(config_with(steps=160)).data_warnings
    (warning,) = make_job(config_with(steps=400)).data_warnings
    assert re.search(r" 12\.0 times .* 100 prompts of pool general", warning)


def run_with(config, lengths_N):
    """Creates the config's run, with a step of these responses and a long fixed answer."""
    run = RunDir.of(config)
    run.create(config)
    rows = [{"policy_version": 0, "response_ids": [1] * int(size)} for size in lengths_N]
    rows.append({"policy_version": FIXED_VERSION, "response_ids": [1] * 5000})
    run.rollout_file(1).parent.mkdir(exist_ok=True)
    table = pa.Table.from_pylist([row | {"branch": "general"} for row in rows], SCHEMA)
    pq.write_table(table, run.rollout_file(1))
    run.rollout_file(2).write_bytes(b"")  # As after a crash.
    return run


def test_an_earlier_run_gives_the_lengths_for_another_limit(config_with, tmp_path, capsys):
    config = config_with("c", "c", limit=400)
    run = run_with(config, np.minimum(DRAWS_N[:2000], 400))
    (tmp_path / "run.yaml").write_text(dump(config))
    for source, limit, how in [(run.path, 4000, "extrapolated"), ("run.yaml", 200, "measured")]:
        changes = [f"rollout.max_tokens={limit}", "batch.size=64"]
        assert run_cli("plan", str(tmp_path / source), *changes) == 0
        found = re.search(rf"average (\d+) tokens.*{how} \w+ run tiny", capsys.readouterr().out)
        assert int(found[1]) == pytest.approx(np.minimum(DRAWS_N, limit).mean(), rel=0.03)


def test_a_run_whose_responses_were_all_cut_says_nothing_about_a_higher_limit(config_with):
    run = run_with(config_with(limit=16), [16] * 8)
    assert make_job(config_with(limit=16), earlier=run).lengths.response == 16
    assert "assumed" in make_job(config_with(limit=4096), earlier=run).origins[1]


def test_a_run_in_another_thinking_mode_is_not_used(config_with):
    run = run_with(config_with(thinks=True, switch=False), DRAWS_N[:50])
    assert "measured" in make_job(config_with(thinks=True, switch=False), earlier=run).origins[1]
    assert "assumed" in make_job(config_with(thinks=True, switch=True), earlier=run).origins[1]
