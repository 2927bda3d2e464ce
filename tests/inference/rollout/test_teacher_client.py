"""The clients of served teachers, when the server is wrong, slow, stuck or gone."""

import threading
from contextlib import closing

import numpy as np
import pytest

from megadistill.config.teachers import TeacherEndpointConfig
from megadistill.inference.backend.long_tail_checks import sampling_warnings
from megadistill.inference.rollout import wire
from megadistill.inference.rollout.pool.connection import (
    Connection,
    EngineError,
    EngineTimeoutError,
)
from megadistill.inference.rollout.teachers import endpoint as teacher_endpoint
from megadistill.inference.rollout.teachers.client import ServedTeacher, TeacherServers
from megadistill.inference.rollout.teachers.endpoint import TeacherEndpoint
from megadistill.launch.rundir import RunDir
from megadistill.types import TokenSpan
from tests.helpers.tiny import camopd_tree, make_config
from tests.helpers.vocabularies import byte_level
from tests.trainer.teacher_world import endpoint, save, teacher_server

pytestmark = pytest.mark.integration

SPANS = [TokenSpan(token_ids_N=np.arange(n, n + 4, dtype=np.int32), num_scored=2) for n in range(5)]


class NegatingEngine:
    """Gives each token its negated ID, after calling `before`."""

    def __init__(self, before=lambda: None, sign=-1):
        self.before = before
        self.sign = sign
        self.sizes = []

    def score(self, body):
        self.before()
        self.sizes.append(len(body.sequences))
        for index, span in enumerate(body.sequences):
            values = self.sign * span.token_ids_N[-span.num_scored :].astype(np.float32)
            yield wire.SequenceScores(
                id=index, logprobs_R=values, top_ids=span.token_ids_N[:0], top_logprobs=values[:0]
            )


def client(*addresses, token="token", timeout_s=60):
    servers = [
        Connection(index=index, address=address, token=token, role="teachers.big: server")
        for index, address in enumerate(addresses)
    ]
    return closing(ServedTeacher(TeacherServers("big", servers, timeout_s)))


def test_sequences_are_divided_among_the_servers_and_return_in_order():
    engines = NegatingEngine(), NegatingEngine()
    with (
        teacher_server(engines[0], "token") as first,
        teacher_server(engines[1], "token") as second,
        client(first, second) as teacher,
    ):
        scores = teacher.submit(SPANS)()
        assert teacher.submit([])() == []
    assert [one.logprobs_R.tolist() for one in scores] == [[-n - 2, -n - 3] for n in range(5)]
    assert sorted(engine.sizes for engine in engines) == [[2], [3]]


def test_a_server_that_makes_no_progress_is_reported_as_hung():
    release = threading.Event()
    with (
        teacher_server(NegatingEngine(release.wait), "token") as address,
        client(address, timeout_s=0.3) as teacher,
    ):
        wait = teacher.submit(SPANS)
        with pytest.raises(EngineTimeoutError, match=r"teachers\.big: server 0 .*0\.3 s"):
            wait()
        release.set()


@pytest.mark.parametrize(
    ("engine", "token", "message"),
    [
        (NegatingEngine(lambda: 1 / 0), "token", "ZeroDivisionError"),
        (NegatingEngine(), "guess", "token"),
        (NegatingEngine(sign=1), "token", "logits"),
        (NegatingEngine(sign=float("nan")), "token", "nan"),
    ],
)
def test_a_failure_or_an_impossible_score_names_the_teacher(engine, token, message):
    with (
        teacher_server(engine, "token") as address,
        client(address, token=token) as teacher,
        pytest.raises(EngineError, match=rf"teachers\.big.*{message}"),
    ):
        teacher.submit(SPANS)()


def test_an_endpoints_key_and_password_reach_no_message(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(teacher_endpoint, "RETRY_DELAY_S", 0.0)
    monkeypatch.setenv("KEY", "secret\n")
    caplog.set_level("INFO")

    def connect(url, **settings):
        config = TeacherEndpointConfig(base_url=url, model="big", tries=2, **settings)
        return TeacherEndpoint("big", config)

    with endpoint(save(tmp_path, byte_level(), 0), failures=[500]) as url:
        assert len(connect(url, api_key_env="KEY").score(SPANS, 0)) == len(SPANS)
        with pytest.raises(ValueError, match="401") as raised:
            connect(url.replace("//", "//user:secret@")).score(SPANS, 0)
    assert "trying again" in caplog.text
    assert "secret" not in f"{caplog.text} {raised.value}"


def test_an_endpoints_errors_say_which_setting_to_check(tmp_path, monkeypatch):
    monkeypatch.setattr(teacher_endpoint, "RETRY_DELAY_S", 0.0)
    monkeypatch.setenv("KEY", "secret")

    def connect(**changes):
        settings = {"base_url": url, "model": "big", "api_key_env": "KEY", "tries": 2} | changes
        return TeacherEndpoint("big", TeacherEndpointConfig(**settings))

    with endpoint(save(tmp_path, byte_level(), 0), failures=[500, 502]) as url:
        with pytest.raises(EngineError, match=r"teachers\.big\.endpoint.*2 attempts.*502"):
            connect().score(SPANS, 0)
        with pytest.raises(ValueError, match=r"401.*api_key_env"):
            connect(api_key_env=None).score(SPANS, 0)
        with pytest.raises(ValueError, match=r"api_key_env: UNSET_KEY"):
            connect(api_key_env="UNSET_KEY")
        with pytest.raises(ValueError, match=r"model: found 'small'.*big"):
            connect(model="small").max_model_len()
        with pytest.raises(ValueError, match=r"404.*base_url"):
            connect(base_url=url.removesuffix("/v1")).max_model_len()
    with pytest.raises(EngineError, match="ConnectError"):
        connect().score(SPANS, 0)


def run_with(teacher, **changes):
    tree = camopd_tree() | changes
    tree["teachers"]["general"] = {"path": "./large", **teacher}
    tree["rollout"]["timeout_s"] = 1
    return make_config(tree)


def test_the_wait_for_a_server_that_is_busy_forever_ends_with_the_runs_timeout(tmp_path):
    release = threading.Event()

    class BusyEngine:
        def score(self, body):
            while not release.wait(0.05):
                yield wire.Alive()

    config = run_with({"serve": {}}, runs_dir=str(tmp_path))
    run = RunDir.of(config)
    run.create(config)
    with teacher_server(BusyEngine(), run.token()) as address:
        run.teacher_file(0).parent.mkdir(parents=True, exist_ok=True)
        run.teacher_file(0).write_text(address.model_dump_json())
        with (
            closing(ServedTeacher(TeacherServers.connect(run, config, "general"))) as teacher,
            pytest.raises(EngineTimeoutError, match=r"general: .*rollout\.timeout_s \(1 s"),
        ):
            teacher.submit(SPANS)()
        release.set()


BRANCH = {"pool": "general", "teacher": "general"}
MOPD = {"kind": "mopd", "branches": {"general": BRANCH}}
TOP_32 = {"kind": "top_k", "size": 32}


@pytest.mark.parametrize(
    "algorithm",
    [
        MOPD,
        MOPD | {"loss": TOP_32},
        MOPD | {"tokens": {"kind": "accepted", "size": 32}},
        MOPD | {"branches": {"general": BRANCH | {"fixed": {"loss": TOP_32, "share": 0.5}}}},
        {"kind": "raft", "temperature": 1, "top_k": 32, **BRANCH},
    ],
)
def test_top_k_at_an_endpoint_warns_and_divides_the_requests_among_replicas(algorithm):
    settings = {"base_url": "http://127.0.0.1:1/v1", "model": "m"}
    config = run_with({"endpoint": settings}, algorithm=algorithm)
    clients = [TeacherEndpoint.of_replica(config, "general", count) for count in (1, 4, 16)]
    assert [one.concurrency for one in clients] == ([8, 8, 8] if algorithm is MOPD else [8, 2, 1])
    assert clients[0].wait_s == 1
    warnings = list(sampling_warnings(config))
    assert len(warnings) == (algorithm is not MOPD)
    assert all(text.startswith("teachers.general.endpoint") and " 32 " in text for text in warnings)
    assert not list(sampling_warnings(run_with({"serve": {}}, algorithm=algorithm)))
