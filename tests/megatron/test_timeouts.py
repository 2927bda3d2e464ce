"""The ranks wait for each other longer than any one of them may wait for a server."""

from datetime import timedelta
from unittest.mock import Mock

import pytest
import torch.distributed as dist

from megadistill.megatron import engine
from megadistill.megatron.timeouts import group_timeout
from tests.tiny import camopd_tree, make_config, sft_tree

pytestmark = pytest.mark.megatron

ENDPOINT = {"base_url": "http://127.0.0.1:1/v1", "model": "m", "timeout_s": 1200, "tries": 5}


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
        monkeypatch.setattr(engine, name, Mock())
    rollout = {"placement": placement, "start_timeout_s": 3000}
    with pytest.raises(ConnectionError):
        engine.Engine(make_config(camopd_tree(rollout=rollout, parallel={"dp": 2})))
    assert store.call_args.kwargs["timeout"] == timedelta(minutes=minutes)
