"""The ranks wait for each other longer than for any server, but not forever."""

import time
from datetime import timedelta
from functools import partial
from unittest.mock import Mock, patch

import pytest
import torch
import torch.distributed as dist

from megadistill.commands.verify.ranks import run_ranks
from megadistill.commands.verify.small_run import make_model
from megadistill.common.utils import rendezvous
from megadistill.launch.runtime.node_context import free_port
from megadistill.models.megatron import timeouts
from megadistill.models.megatron.timeouts import group_timeout
from megadistill.models.megatron.trainer import MegatronTrainer
from megadistill.recipes.fit import ranks as fit_ranks
from tests.helpers.tiny import camopd_tree, make_config, sft_tree
from tests.models.megatron.ranks import run_config
from tests.models.megatron.worlds import FORKED

pytestmark = pytest.mark.megatron

ENDPOINT = {"base_url": "http://127.0.0.1:1/v1", "model": "m", "timeout_s": 1200, "tries": 5}
SHORT = timedelta(seconds=0.2)


@pytest.mark.parametrize(
    ("rollout", "teacher", "minutes"),
    [
        ({}, {}, 60),
        ({"max_staleness": 1}, {}, 2 * 60),
        ({"start_timeout_s": 7200}, {}, 120),
        ({}, {"serve": {"start_timeout_s": 7200}}, 15 + 120),
        ({}, {"serve": {"timeout_s": 7200}}, 120),
        ({}, {"endpoint": ENDPOINT}, 15 + 5 * 20),
    ],
)
def test_the_groups_outlast_the_longest_wait_by_half_an_hour(rollout, teacher, minutes):
    tree = camopd_tree(rollout=rollout)
    tree["teachers"] = tree["teachers"] | {"general": tree["teachers"]["general"] | teacher}
    assert group_timeout(make_config(tree)) == timedelta(minutes=minutes + 30)


def test_a_run_without_servers_waits_half_an_hour():
    assert group_timeout(make_config(sft_tree())) == timedelta(minutes=30)


def test_the_groups_outlast_the_wait_for_another_runs_texts():
    tree = camopd_tree(rollout={"timeout_s": 60}, evaluate={"texts": "texts"})
    assert group_timeout(make_config(tree)) == timedelta(minutes=60 + 30)


@pytest.mark.parametrize(("placement", "minutes"), [("split", 20), ("colocated", 20 + 50)])
def test_ranks_wait_to_join_while_rank_0_waits_for_its_engines(placement, minutes, monkeypatch):
    place = {"RANK": "1", "WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "1"}
    for name, value in place.items():
        monkeypatch.setenv(name, value)
    store = Mock(side_effect=ConnectionError)
    monkeypatch.setattr(dist, "TCPStore", store)
    for name in ("checked_specs", "num_shared_ids"):
        monkeypatch.setattr(f"{MegatronTrainer.__module__}.{name}", Mock())
    rollout = {"placement": placement, "start_timeout_s": 3000}
    with pytest.raises(ConnectionError):
        MegatronTrainer(make_config(camopd_tree(rollout=rollout, parallel={"dp": 2})))
    assert store.call_args.kwargs["timeout"] == timedelta(minutes=minutes)


def test_rank_0_gives_up_on_a_rank_that_never_joins(monkeypatch):
    monkeypatch.setenv("MASTER_ADDR", "127.0.0.1")
    monkeypatch.setenv("MASTER_PORT", str(free_port()))
    monkeypatch.setattr(rendezvous, "JOIN_TIMEOUT", timedelta(seconds=1))
    with pytest.raises(dist.DistError, match=r"(?i)timed out|timeout"):
        rendezvous.open_store(0, 2, timedelta(hours=1))


def wait_for(file):
    while not file.exists():
        time.sleep(0.05)


def shorten_collectives(expected):
    """Check the group's timeout, and lower it only now that the ranks have connected."""
    dist.barrier()
    assert dist.group.WORLD._get_backend(torch.device("cpu")).options._timeout == expected
    dist.distributed_c10d._set_pg_timeout(SHORT)


def save_slowly(directory):
    trainer = MegatronTrainer(run_config(directory / "model", {"dp": 2}))
    trainer.save(directory / "checkpoint", {}, lambda _: wait_for(directory / "gave up"))
    shorten_collectives(timeouts.SLACK)
    trainer.await_save(wait=True)
    if trainer.rank == 1:
        store = dist.distributed_c10d._get_default_store()
        assert store.timeout == timeouts.SLACK
        store.set_timeout(SHORT)
        with pytest.raises(dist.DistStoreError, match="200ms"):
            rendezvous.await_first("save")  # On GPUs, a barrier begins with this.
        with pytest.raises(
            RuntimeError, match=r"(?s)Timed out.*MegatronTrainer.barrier on .*rank 1"
        ):
            trainer.barrier()
        (directory / "gave up").touch()


@pytest.mark.multi
def test_a_trainer_gives_up_on_a_stalled_save_both_on_the_host_and_in_a_collective(tmp_path):
    make_model(num_hidden_layers=1).save_pretrained(tmp_path / "model")
    run_ranks(save_slowly, 2, tmp_path, timeout_s=240, start_method=FORKED)
    assert (tmp_path / "gave up").exists()


def stall_fit(directory, ranks):
    shorten_collectives(fit_ranks.COLLECTIVE_TIMEOUT["gloo"])
    if ranks.is_first:
        wait_for(directory / "gave up")
        return
    with (
        patch.object(fit_ranks, "TIMEOUT", 2 * SHORT),
        pytest.raises(dist.DistStoreError, match="400ms"),
    ):
        ranks.of_first(0)
    with pytest.raises(RuntimeError, match="200ms"):
        ranks.barrier()
    (directory / "gave up").touch()


@pytest.mark.multi
def test_a_fit_gives_up_on_rank_0_and_on_a_collective_after_their_own_timeouts(tmp_path):
    work = partial(stall_fit, tmp_path)
    run_ranks(fit_ranks.on_all_ranks, 2, work, 0, timeout_s=240, start_method=FORKED)
    assert (tmp_path / "gave up").exists()
