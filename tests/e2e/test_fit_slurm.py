"""`sbatch slurm/fit.sh` on two nodes of a local Slurm cluster."""

import sys

import pytest

from megadistill.models.convert.merging import merge_linear
from tests.e2e.local_slurm import ROOT, shared_cluster
from tests.recipes.fit.chat_models import SINGLE_PROMPTS, divergence, questions, write_chat_models

pytestmark = [pytest.mark.vllm, pytest.mark.slurm, pytest.mark.slow, pytest.mark.timeout(900)]


@pytest.mark.extended  # In CI, gpu/test_fit.py and recipes/fit/test_ranks.py fit on two ranks.
def test_two_nodes_fit_one_model_together(tmp_path):
    chat = write_chat_models(tmp_path)
    target = tmp_path / "out/fit"
    script = [str(ROOT / "slurm/fit.sh"), *chat.arguments(target), "--rounds", "2", SINGLE_PROMPTS]
    with shared_cluster(MEGADISTILL_PYTHON=sys.executable, GLOO_SOCKET_IFNAME="lo") as cluster:
        job = cluster.call("sbatch", "--parsable", "--gpus-per-node=0", *script, cwd=tmp_path)
        cluster.wait_for_state(job, "COMPLETED", "FAILED")
        state = cluster.state(job)
    log = (tmp_path / f"fit-{job}.log").read_text()
    assert state == "COMPLETED", log
    assert log.count("Round 2 of 2, on 2 ranks") == log.splitlines().count(str(target)) == 1
    assert list(target.parent.iterdir()) == [target]
    average = merge_linear([chat.specialist, chat.base], tmp_path / "average")
    unseen = questions(220)[200:]
    assert divergence(chat.specialist, target, unseen) < divergence(
        chat.specialist, average, unseen
    )
