"""Programs written against version 0.1's API: `python known_values.py OUTPUT.json`.

`regenerate.py` records their results under 0.1 itself, and the tests run them unchanged.
"""

import dataclasses
import json
import sys
from pathlib import Path

import numpy as np
import torch

from megadistill import algorithms, config, head, losses
from megadistill.algorithms.mopd import make_camopd, make_mopd
from megadistill.config.algorithm import BranchConfig, ImportanceConfig, SelectiveBranchConfig
from megadistill.launch import fanout
from megadistill.types import MicroBatch, Prompt, Rollout, Sample, Scored, StepResult, TopK

NUM_ROWS = 4
VOCABULARY = 7
WEIGHTS = torch.tensor([0.5, 0.25, 1.0, 2.0])


def pattern(*shape, offset):
    """Return fixed, irregular values that depend on no random number generator."""
    return torch.sin(offset + torch.arange(np.prod(shape)) ** 2 * 0.37).reshape(shape)


def model(offset):
    weight = pattern(VOCABULARY, 3, offset=offset).requires_grad_()
    hidden = pattern(NUM_ROWS, 3, offset=offset + 1).requires_grad_()
    return head.VocabularyHead(
        weight_VD=weight, vocab_size=VOCABULARY, reduce_hidden_gradient=True
    ), hidden


def with_gradients(compute):
    """Return a loss's outputs and the gradient of the student's hidden states."""
    student = model(0)
    loss, rest = compute(student, model(5))
    loss.backward()
    return {"loss": loss, "rest": rest, "gradient": student[1].grad}


def micro_batch(**fields):
    rows = torch.arange(NUM_ROWS)
    return MicroBatch(
        token_ids_T=rows,
        position_ids_T=rows,
        cu_seqlens=torch.tensor([0, NUM_ROWS], dtype=torch.int32),
        rows_W=rows,
        targets_W=rows + 1,
        weights_W=WEIGHTS,
        sample_ids=(0,),
        **fields,
    )


def head_values():
    student = model(0)
    ids = torch.tensor([[0, 3]] * NUM_ROWS)
    both = head.divergences(*student, *model(5))
    return {
        "forward_kl": with_gradients(lambda s, t: head.forward_kl(*s, *t, WEIGHTS, temperature=2)),
        "reverse_kl": with_gradients(lambda s, t: head.reverse_kl(*s, *t, WEIGHTS)),
        "jsd": with_gradients(lambda s, t: head.jsd(*s, *t, WEIGHTS, beta=0.3)),
        "weighted_nll": with_gradients(lambda s, _: head.weighted_nll(*s, ids[:, 1], WEIGHTS)),
        "mass": head.mass(*student, ids, temperature=1.5),
        "score": head.score(*student, ids, temperature=1.5, top_k=2, with_entropy=True),
        "divergences": head.Divergences(
            forward_kl_T=both.forward_kl_T, reverse_kl_T=both.reverse_kl_T
        ),
    }


def loss_values():
    teacher = losses.teacher_top_k(*model(5), 3, temperature=1.5)
    ids = teacher.ids_WK.clone()
    ids[:2] = -1  # The first two rows are answer tokens.
    raft_batch = micro_batch(top_ids_WK=ids, top_logprobs_WK=teacher.logprobs_WK)
    computations = {
        "forward_kl_loss": lambda s, t: losses.forward_kl_loss(s, t, WEIGHTS),
        "reverse_kl_loss": lambda s, t: losses.reverse_kl_loss(s, t, WEIGHTS, temperature=2),
        "gkd_loss_0": lambda s, t: losses.gkd_loss(s, t, WEIGHTS, beta=0.0),
        "gkd_loss_0.9": lambda s, t: losses.gkd_loss(s, t, WEIGHTS, beta=0.9),
        "gkd_loss_1": lambda s, t: losses.gkd_loss(s, t, WEIGHTS, beta=1.0),
        "cross_entropy": lambda s, _: losses.cross_entropy(*s, micro_batch()),
        "policy_gradient": lambda s, _: losses.policy_gradient(*s, micro_batch()),
        "top_k": lambda s, _: losses.topk_temperature_kl(*s, teacher, WEIGHTS),
        "top_k_tail": lambda s, _: losses.topk_temperature_kl(
            *s, teacher, WEIGHTS, tail_bucket=True
        ),
        "answer_conditioned": lambda s, _: losses.answer_conditioned(
            *s, raft_batch, balance=3.0, temperature=1.5
        ),
    }
    values = {name: with_gradients(compute) for name, compute in computations.items()}
    return values | {"teacher_top_k": teacher}


def scored(number, branch):
    prompt = Prompt(id=f"p{number}", pool=branch, messages=(), token_ids=(1, 2), answer="a")
    student = -pattern(3, offset=number).abs().numpy()
    rollout = Rollout(
        prompt=prompt,
        response_ids_R=np.array([3, 4, 5], dtype=np.int32),
        logprobs_R=student * 1.9,
        policy_version=0,
        finish_reason="stop",
    )
    return Scored(
        rollout=rollout,
        branch=branch,
        student_logprobs_R=student,
        teacher_logprobs_R=-pattern(3, offset=3 * number + 1).abs().numpy(),
        top_k=TopK(ids_RK=np.ones((3, 1), np.int32), logprobs_RK=np.zeros((3, 1), np.float32)),
    )


def decisions(algorithm, rollouts):
    selection = algorithm.select(rollouts)
    return {
        "draws": [algorithm.draws(step) for step in range(3)],
        "top_k": algorithm.top_k,
        "selected": list(selection.selected),
        "scores": selection.scores,
        "metrics": selection.metrics,
        "weights": [sample.weights_R for sample in selection.samples],
        "components": [sample.component for sample in selection.samples],
    }


def run_config(algorithm):
    return config.parse_config(
        {
            "name": "old",
            "steps": 4,
            "student": {"path": "student"},
            "teachers": {"teacher": {"path": "teacher"}},
            "algorithm": algorithm,
            "data": {"pools": {"pool": {"sources": [{"kind": "packaged", "name": "general"}]}}},
            "batch": {"size": 6},
            "rollout": {"max_tokens": 8},
        }
    )


def algorithm_values():
    names = {"pool": "pool", "teacher": "teacher"}
    rollouts = [scored(number, ("general", "domain")[number % 2]) for number in range(6)]
    importance = ImportanceConfig(low=0.5, high=2.0)
    period = ({"general": 3, "domain": 3}, {"general": 6})
    plain = dict.fromkeys(("general", "domain"), BranchConfig(**names))
    selective = dict.fromkeys(plain, SelectiveBranchConfig(**names, mass=0.6, scale=2.0))

    class Tripled(algorithms.Mopd):
        def scale(self, branch):
            return 3.0

    camopd_config = run_config({"kind": "camopd", "general": names, "domain": names})
    mopd_config = run_config(
        {"kind": "mopd", "general": names, "domain": names, "general_share": 0.75}
    )
    made = algorithms.make_algorithm(camopd_config, None, {})
    raft_config = run_config({"kind": "raft", **names, "sft": False, "balance": "fixed"})
    raft = algorithms.Raft(raft_config.algorithm, raft_config.data, 6, None)
    sums = {"raft/kl": 0.5, "raft/student_mass_sum": 3, "raft/teacher_mass_sum": 2}
    result = StepResult(
        loss=1, grad_norm=1, learning_rate=1, num_tokens=4, metrics=sums | {"raft/kl_rows": 4}
    )
    ema_config = run_config({"kind": "raft", **names})
    ema = algorithms.Raft(ema_config.algorithm, ema_config.data, 6, None)
    ema.loss(lambda _: {"raft/sft": 2.0, "raft/kl": 0.25})
    sft = algorithms.Sft(2).samples([(rollouts[0].rollout.prompt, [3, 4])]).samples[0]
    return {
        "mopd": decisions(algorithms.Mopd(plain, importance, period), rollouts),
        "subclass": decisions(Tripled(plain, importance, period), rollouts),
        "camopd": decisions(
            algorithms.Camopd(branches=selective, importance=importance, period=period), rollouts
        ),
        "made": decisions(made, rollouts),
        "make_camopd": decisions(make_camopd(camopd_config.algorithm, 6), rollouts)["weights"],
        "make_mopd": make_mopd(mopd_config.algorithm, 6).draws(0),
        "classes": [isinstance(made, cls) for cls in (algorithms.Camopd, algorithms.Raft)],
        "raft": decisions(raft, rollouts[1::2]),
        "raft_observed": raft.observe(result),
        "raft_state": raft.state(),
        "raft_balance": ema.balance,
        "sft": [sft.weights_R, sft.component],
        "sample": Sample(span=sft.span, weights_R=sft.weights_R, component="general").component,
        "scored": [rollouts[0].student_logprobs_R, rollouts[0].top_k.ids_RK],
    }


def other_values():
    shard = fanout.Shard(entry="package.module:function", arguments={"part": 1}, label="first")
    return {
        "shard": [shard.key, shard.name],
        "command_shard": fanout.command_shard(["report", "runs/a"], depends=[1]).key,
        "schema_required": config.config_schema()["required"],
    }


PROGRAMS = {
    "head": head_values,
    "losses": loss_values,
    "algorithms": algorithm_values,
    "other": other_values,
}


def flatten(value, path=""):
    """Return path -> number, string or flat list of numbers for every leaf of a result."""
    if dataclasses.is_dataclass(value):
        value = {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    if isinstance(value, list | tuple):
        value = {"length": len(value), **dict(enumerate(value))}
    if isinstance(value, dict):
        return {p: v for key in value for p, v in flatten(value[key], f"{path}/{key}").items()}
    if isinstance(value, torch.Tensor | np.ndarray):
        value = [round(number, 7) for number in value.reshape(-1).tolist()]
    return {path: value}


if __name__ == "__main__":
    sections = []
    for name, program in PROGRAMS.items():
        lines = [f" {json.dumps(k)}: {json.dumps(v)}" for k, v in flatten(program()).items()]
        sections.append(f'"{name}": {{\n' + ",\n".join(lines) + "\n}")
    Path(sys.argv[1]).write_text("{\n" + ",\n".join(sections) + "\n}\n")
