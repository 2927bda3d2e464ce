"""A startup check that fails for a passing reason leaves the job free to requeue."""

import socket

import numpy as np
import pytest

from megadistill.config import ConfigError
from megadistill.config.teachers import TeacherEndpointConfig
from megadistill.inference.rollout.teachers.endpoint import TeacherEndpoint
from megadistill.launch.runtime.final_errors import is_final, mark_if_final
from megadistill.trainer.startup import check_packing
from megadistill.trainer.teacher_setup import check_endpoint
from tests.helpers.tiny import make_config, make_tokenizer, sft_tree, write_model_config


def final_attempts(error, folder):
    """Return those of the first two attempts in which `error` would end the job."""
    for attempt in range(2):
        mark_if_final(error, folder / f"trainer-0.{attempt}.log", attempt)
    return [attempt for attempt in range(2) if is_final(folder / f"trainer-0.{attempt}.log")]


def test_an_endpoint_that_is_not_listening_yet_gets_another_attempt(tmp_path):
    with socket.socket() as server:
        server.bind(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{server.getsockname()[1]}/v1"
        endpoint = TeacherEndpoint("big", TeacherEndpointConfig(base_url=url, model="m", tries=1))
        with pytest.raises(ConfigError, match="base_url") as raised:
            check_endpoint(endpoint, make_tokenizer([]))
    assert final_attempts(raised.value, tmp_path) == []


def test_a_gpu_that_computes_nan_does_not_end_a_resumed_run(tmp_path):
    config = make_config(sft_tree(student={"path": str(write_model_config(tmp_path / "model"))}))
    with pytest.raises(RuntimeError, match=r"student: .* nan ") as raised:
        check_packing(config, lambda _, spans: [np.full(one.num_scored, np.nan) for one in spans])
    assert final_attempts(raised.value, tmp_path) == [0]
