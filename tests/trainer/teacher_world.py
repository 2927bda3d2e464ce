"""Whole runs in this process, with scripted responses and with teachers that transformers serves."""

import threading
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field

import numpy as np
import pandas as pd
import torch
from fastapi import FastAPI, HTTPException, Request
from transformers import AutoModelForCausalLM, AutoTokenizer

from megadistill.commands.verify.small_run import make_model
from megadistill.common.metrics import read_metrics
from megadistill.config import RunConfig, parse
from megadistill.inference.rollout import wire
from megadistill.inference.rollout.pool.fetcher import Fetcher
from megadistill.inference.rollout.server.serve import WebServer
from megadistill.inference.rollout.teacher_server import TeacherServer
from megadistill.launch.rundir import RunDir
from megadistill.trainer import setup
from megadistill.trainer.loop import train
from tests.helpers.fake_engines import FakeRolloutEngine
from tests.helpers.vocabularies import TEXTS

ANSWERS = [*TEXTS, "the other student", "你好 there 🙂", "12 things"]


def save(directory, tokenizer, seed, new_ids=None, padding=0):
    """Save a random model. With `new_ids`, row i of its embeddings moves to row new_ids[i]."""
    shape = {"vocab_size": len(tokenizer) + padding, "eos_token_id": tokenizer.eos_token_id}
    model = make_model("qwen3", seed, num_hidden_layers=1, initializer_range=0.2, **shape)
    for layer in (model.get_input_embeddings(), model.lm_head) if new_ids else ():
        layer.weight.data[new_ids] = layer.weight.data.clone()
    model.save_pretrained(directory)
    tokenizer.save_pretrained(directory)
    return directory


@torch.no_grad()
def distributions(model, token_ids):
    """Return transformers' log-probs of the token after each one but the last."""
    return model(torch.tensor(np.array([token_ids])).long()).logits[0, :-1].log_softmax(-1)


def logprobs(model, token_ids):
    return distributions(model, token_ids)[range(len(token_ids) - 1), list(token_ids[1:])].numpy()


class ScriptedEngine(FakeRolloutEngine):
    """Answers with one of `ANSWERS`, and with the initial student's true log-probs."""

    def __init__(self, student):
        super().__init__()
        self.model = AutoModelForCausalLM.from_pretrained(student)
        self.tokenizer = AutoTokenizer.from_pretrained(student)

    def respond(self, seed, cut):
        ids = [*self.tokenizer.encode(ANSWERS[seed % len(ANSWERS)]), self.tokenizer.eos_token_id]
        return ids, [0.0] * len(ids)

    def scored(self, rollout, index):
        span = rollout.span
        rollout.logprobs_R[:] = logprobs(self.model, span.token_ids_N)[-span.num_scored :]
        return rollout


@dataclass
class ReferenceTeacher:
    """A teacher's engine that computes with transformers."""

    model: object
    requests: list = field(default_factory=list)
    before: object = lambda: None

    def score(self, body):
        self.requests.append(len(body.sequences))
        self.before()
        for index, span in reversed(list(enumerate(body.sequences))):
            top = distributions(self.model, span.token_ids_N)[-span.num_scored :].topk(body.top_k)
            yield wire.SequenceScores(
                id=index,
                logprobs_R=logprobs(self.model, span.token_ids_N)[-span.num_scored :],
                top_ids=top.indices.int().numpy().ravel(),
                top_logprobs=top.values.numpy().ravel(),
            )


@contextmanager
def teacher_server(engine, token):
    """Run a real server around `engine`, and yield its address."""
    server = TeacherServer(engine, token, "127.0.0.1")

    def work():
        with suppress(Exception):
            server.work()

    thread = threading.Thread(target=work, daemon=True)
    thread.start()
    try:
        yield wire.EngineAddress(host="127.0.0.1", port=server.web.port, node="here")
    finally:
        server._jobs.put(None)  # The engine's thread ends on the resulting error.
        thread.join()
        server.web.close()


@contextmanager
def endpoint(directory, *, failures=(), max_model_len=512, key="secret"):
    """Serve a model as `vllm serve` does, after answering with the statuses in `failures`."""
    model = AutoModelForCausalLM.from_pretrained(directory)
    tokenizer = AutoTokenizer.from_pretrained(directory)
    statuses = list(failures)
    app = FastAPI()

    @app.get("/v1/models")
    def models():
        return {"data": [{"id": "big", "max_model_len": max_model_len}]}

    @app.post("/v1/completions")
    async def completions(request: Request):
        if request.headers.get("Authorization") != f"Bearer {key}":
            raise HTTPException(401)
        if statuses:
            raise HTTPException(statuses.pop(0))
        body = await request.json()
        choices = []
        for index, prompt in enumerate(body["prompt"]):
            is_text = isinstance(prompt, str)
            ids = tokenizer.encode(prompt, add_special_tokens=False) if is_text else prompt
            positions = [None]
            for token, row in zip(ids[1:], distributions(model, ids), strict=True):
                listed = [token, *row.topk(body["prompt_logprobs"]).indices.tolist()]
                positions.append({str(i): {"logprob": row[i].item()} for i in listed})
            choices.insert(0, {"index": index, "prompt_logprobs": positions})
        return {"choices": choices}

    with closing(WebServer(app, "127.0.0.1")) as web:
        yield f"http://127.0.0.1:{web.port}/v1"


@dataclass
class Result:
    run: RunDir
    rows: list
    rollouts: pd.DataFrame
    """The rollout log of the first step."""

    @property
    def curve(self):
        return [(row["loss"], row["grad_norm"]) for row in self.rows[1:]]


def run_tree(folder, teacher, name="run", branch=None, **algorithm):
    prompts = folder / "prompts.jsonl"
    prompts.write_text("".join(f'{{"prompt": "ask {n}", "target": {n % 2}}}\n' for n in range(8)))
    branches = {"main": {"pool": "main", "teacher": "big", **(branch or {})}}
    return {
        "name": name,
        "runs_dir": str(folder),
        "steps": 2,
        "device": "cpu",
        "precision": "fp32",
        "teachers": {"big": teacher},
        "algorithm": {"kind": "mopd", "branches": branches, **algorithm},
        "data": {
            "max_prompt_tokens": 64,
            "heldout_fraction": 0,
            "pools": {
                "main": {"turns": "last", "sources": [{"kind": "file", "path": str(prompts)}]}
            },
        },
        "batch": {"size": 3, "responses": 2},
        "optimizer": {"lr": 1e-4},
        "rollout": {"max_tokens": 96},
        "evaluate": {"every": 0},
        "checkpoint": {"export": False},
        "log": {"wandb": "off"},
    }


def train_here(monkeypatch, student, tree):
    """Set up and train a run as the trainer process does, with everything but vLLM."""
    config = parse(RunConfig, tree | {"student": {"path": str(student)}})
    run = RunDir.of(config)
    run.create(config)
    run.begin_attempt()
    pool = ScriptedEngine(student)
    monkeypatch.setattr(setup.EnginePool, "connect", lambda *_: pool)
    monkeypatch.setattr(Fetcher, "connect", lambda *_: pool.fetcher)
    trainers = []
    build = setup.MegatronTrainer
    with monkeypatch.context() as patch, _served(config, run):
        patch.setattr(
            setup,
            "MegatronTrainer",
            lambda config, **kw: trainers.append(build(config, **kw)) or trainers[0],
        )
        try:
            parts, state = setup.assemble(run)
        except Exception:
            for trainer in trainers:
                trainer.close()
            raise
        with closing(parts):
            train(parts, state)
    return Result(run, read_metrics(run.metrics_file), pd.read_parquet(run.rollout_file(1)))


@contextmanager
def _served(config, run):
    if not config.teacher_servers:
        yield
        return
    engine = ReferenceTeacher(AutoModelForCausalLM.from_pretrained(config.teachers["big"].path))
    with teacher_server(engine, run.token()) as address:
        for index in range(len(config.teacher_servers)):
            run.teacher_file(index).write_text(address.model_dump_json())
        yield
