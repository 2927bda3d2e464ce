"""On GPUs, engines divide a model's prompts, and together get the results of a single engine."""

import zlib
from collections import Counter
from dataclasses import dataclass, field

import pytest

from megadistill.inference.parts import Part, join_parts
from megadistill.inference.requests import BatchResponse
from megadistill.launch.workflow.shards import Upstream
from megadistill.recipes.diagnose.results import read_scores
from megadistill.recipes.pipeline.stages import measuring
from megadistill.recipes.pipeline.stages.prompt_parts import stored_parts
from tests.helpers.chat_templates import chat_tokenizer
from tests.inference.scripted import use_engines
from tests.recipes.pipeline.findings import workspace_in
from tests.recipes.pipeline.plans import planned as plan_of
from tests.recipes.pipeline.simulation import Simulation, StoppedError, make_inputs, on

REPLIES = ("label_1", "label_2", "<think>Hm.</think>label_3", "<think>" + 40 * "Hm. ", "No idea.")


@dataclass
class HashingEngine:
    """An engine whose answer depends on all that is in a request."""

    tokenizer: object
    requests: Counter = field(default_factory=Counter)

    def generate(self, requests, sampling):
        for request in reversed(list(requests)):
            content = repr((request.token_ids, request.seed, request.sampling))
            self.requests[content] += 1
            ids = self.tokenizer.encode(REPLIES[zlib.crc32(content.encode()) % len(REPLIES)])
            limit = request.sampling.max_tokens
            reason = "length" if len(ids) > limit else "stop"
            yield BatchResponse(key=request.key, token_ids=ids[:limit], finish_reason=reason)

    def mean_nll(self, sequences):
        return [float(sum(token_ids)) for token_ids, _ in sequences]

    def close(self):
        return


@pytest.fixture(scope="module")
def planned(tmp_path_factory):
    """The first shard of each stage of a small recovery, and its tokenizer."""
    folder = tmp_path_factory.mktemp("division")
    tokenizer = chat_tokenizer("qwen3")
    settings = make_inputs(folder, tokenizer) | {"output": str(folder / "out")}
    settings |= {"method": "fit", "abilities": ["code"], "probes": 5}
    stages = []
    Simulation(settings, on_stage=stages.append).run()
    return {stage.name: stage.shards[0] for stage in stages}, tokenizer


def read_measurement(shards):
    return join_parts([measuring.read_measurement(one) for one in shards.outputs])


READERS = {
    "lengths": measuring.read_responses,
    "answers": measuring.read_responses,
    "abilities": lambda shards: join_parts([read_scores(one) for one in shards.outputs]),
    "measure": read_measurement,
    "test": read_measurement,
}


@pytest.mark.parametrize("stage", READERS)
def test_the_parts_make_the_same_requests_and_have_the_same_results(
    planned, stage, tmp_path, monkeypatch
):
    shards, tokenizer = planned
    shard = shards[stage]

    def run(count):
        engine = HashingEngine(tokenizer)
        use_engines(monkeypatch, lambda _: engine)
        parts = Upstream(root=tmp_path / str(count), keys=tuple(map(str, range(count))))
        for index, output in enumerate(parts.outputs):
            output.mkdir(parents=True)
            shard.function(output, shard.arguments.model_copy(update={"part": Part(index, count)}))
        return engine.requests, READERS[stage](parts)

    requests, results = run(1)
    assert len(requests) > 20
    assert run(9) == (requests, results)  # The smaller sets have fewer items than that.


def test_stages_fill_four_nodes_and_are_not_repeated_on_one_gpu(simulate_recover):
    settings = {"method": "fit", "probes": 32}
    stages = []
    with pytest.raises(StoppedError):
        simulate_recover(settings | on(4, 8), stop="test", on_stage=stages.append)
    shards = {stage.name: len(stage.folders) for stage in stages}
    assert all(24 <= shards[name] <= 32 for name in ("abilities", "measure"))
    assert shards["measure-models"] > 8  # It has too few rows for more engines.
    assert 16 < shards["test"] <= 24  # The last probes run beside it.
    assert shards["lengths"] > 2
    assert shards["answers"] > 1
    stages.clear()
    simulate_recover(settings | on(1, 1), on_stage=stages.append)
    assert {stage.name: len(stage.folders) for stage in stages} == {"test": 7, "test-abilities": 1}


def test_a_mixture_gets_only_the_engines_that_its_rows_keep_busy(recover_settings, tmp_path):
    sizes = plan_of(recover_settings | on(4, 8) | {"method": "fit"}, tmp_path)[1].mixture
    assert [sizes.engines_for(rows) for rows in (7680, 100_000, 100)] == [15, 32, 1]


def test_a_stage_with_a_finished_undivided_shard_stays_undivided(tmp_path):
    workspace = workspace_in(tmp_path)
    for stage in ("measure", "test"):
        (workspace.root / "stages" / stage / "shards" / "key").mkdir(parents=True)
    (workspace.root / "stages" / "measure" / "shards" / "key" / "done.json").touch()
    assert [stored_parts(workspace, stage, 8) for stage in ("measure", "test")] == [1, 8]
