"""The shipped training configs agree with their comments and their data."""

from pathlib import Path

import pytest

from megadistill.config import RunConfig, load
from megadistill.config.algorithm import RaftConfig
from megadistill.data.sources import read_pool

CONFIGS = Path(__file__).parents[2] / "configs"


@pytest.mark.parametrize("name", ["llama32_3b", "phi4_mini", "smollm3_3b"])
def test_a_raft_backbone_needs_only_its_own_refinement(name):
    pools = load(RunConfig, CONFIGS / "raft" / f"{name}.yaml").data.pools
    sources = [source for pool in pools.values() for source in pool.sources]
    assert len({source.path for source in sources if source.kind == "file"}) == 1


@pytest.mark.parametrize(
    "name", ["llama32_3b", "phi4_mini", "smollm3_3b", "on_policy", "other_answer"]
)
def test_a_run_of_the_raft_paper_has_its_prompt_and_balance(name):
    algorithm = load(RunConfig, CONFIGS / "raft" / f"{name}.yaml").algorithm
    assert (algorithm.teacher_prompt_style, algorithm.balance) == ("chat", "ema")


def test_the_readmes_raft_job_has_the_default_prompt_and_balance():
    algorithm = load(RunConfig, CONFIGS / "raft" / "medical.yaml").algorithm
    assert algorithm == RaftConfig(pool="refined", teacher="original")


@pytest.mark.parametrize(
    ("file", "epochs"),
    [
        ("sft/sdft.yaml", 2),
        ("quickstart/specialist.yaml", 3),
        ("embedded/quickstart_specialist.yaml", 2),
    ],
)
def test_a_run_on_packaged_rows_trains_for_the_epochs_that_it_states(file, epochs):
    config = load(RunConfig, CONFIGS / file)
    (name,) = config.algorithm.pools.values()
    num_rows = len(list(read_pool(config.data.pools[name], name)))
    num_trained = num_rows * (1 - config.data.heldout_fraction)
    assert config.steps * config.batch.size / num_trained == pytest.approx(epochs, rel=0.1)
