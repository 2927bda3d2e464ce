"""Real steps on scripted trajectories, against a dense float64 computation with transformers."""

from dataclasses import replace
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from transformers import AutoModelForCausalLM

from megadistill.algorithms import Mopd, make_algorithm
from megadistill.data.tokens.teacher_view import TeacherViews
from megadistill.trainer import gradients
from megadistill.trainer.teachers import Teachers
from megadistill.types import EpisodeSummary, TokenSpan
from tests.helpers.tiny import camopd_tree, make_config
from tests.helpers.vocabularies import byte_level
from tests.trainer import teacher_world
from tests.trainer.teacher_world import ScriptedEngine, run_tree, save, train_here

pytestmark = pytest.mark.megatron

HINT = [7, 8, 9]
K = 8


class MaskingEngine(ScriptedEngine):
    """Passes off some tokens as the environment's, with log-probs that would spoil any sum."""

    def scored(self, rollout, index):
        own = np.arange(len(rollout.logprobs_R)) % (3 + index) < 2
        logprobs_R = np.where(own, super().scored(rollout, index).logprobs_R, np.float32("nan"))
        episode = EpisodeSummary(num_turns=1, end_reason="done")
        return replace(rollout, sampled_R=own, logprobs_R=logprobs_R, episode=episode)


class Hinted(Mopd):
    """A custom algorithm that was written for single turns."""

    def teacher_spans(self, rollouts):
        return [
            TokenSpan(
                token_ids_N=np.array([*HINT, *r.prompt.token_ids, *r.response_ids_R], np.int32),
                num_scored=len(r.response_ids_R),
            )
            for r in rollouts
        ]


def reverse_kl(student, teacher, ids):
    return (student.exp() * (student - teacher)).sum(1)


def top_k(student, teacher, ids):
    top = teacher.topk(K).indices
    return reverse_kl(*(rows.gather(1, top).log_softmax(1) for rows in (student, teacher)), ids)


def sampled(student, teacher, ids):
    return (-(teacher - student).detach() * student).gather(1, ids)[:, 0]


def with_baseline(student, teacher, ids):
    return sampled(student, teacher + reverse_kl(student, teacher, ids)[:, None], ids)


TOP_K = {"loss": {"kind": "top_k", "size": K}}
CASES = {
    "without a scoring pass": (sampled, {}),
    "selected": (sampled, {"branch": {"mass": 0.6}, "normalise": "token"}),
    "baseline": (with_baseline, {"advantage": {"baseline": True}}),
    "full vocabulary": (reverse_kl, {"loss": {"kind": "reverse_kl"}}),
    "top k": (top_k, TOP_K),
    "served": (top_k, TOP_K),
    "hinted": (sampled, {"kind": "custom", "import_path": f"{__name__}:Hinted"}),
}


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    root = tmp_path_factory.mktemp("trajectories")
    return [save(root / str(seed), byte_level(), seed) for seed in (0, 1)]


def own_distributions(model, row, hint=()):
    logits = model(torch.tensor([[*hint, *row.prompt_ids, *row.response_ids]])).logits[0, :-1]
    return logits[-len(row.sampled) :][row.sampled.tolist()].log_softmax(1)


@pytest.mark.parametrize("case", CASES)
def test_only_the_models_own_tokens_count(case, models, tmp_path, monkeypatch):
    token_loss, settings = CASES[case]
    placement = {"serve": {}} if case == "served" else {}
    tree = run_tree(tmp_path, {"path": str(models[1]), **placement}, **settings) | {"steps": 1}
    tree["batch"]["share_prefixes"] = True
    monkeypatch.setattr(teacher_world, "ScriptedEngine", MaskingEngine)
    result = train_here(monkeypatch, models[0], tree)

    student, teacher = (AutoModelForCausalLM.from_pretrained(path).double() for path in models)
    losses, gaps = [], []
    for row in result.rollouts.itertuples():
        ids = torch.tensor(row.response_ids[row.sampled]).long()[:, None]
        ours = own_distributions(student, row)
        theirs = own_distributions(teacher, row, HINT if case == "hinted" else ()).detach()
        losses.append(token_loss(ours, theirs, ids))
        gaps.append((theirs - ours).gather(1, ids)[:, 0].detach().numpy())
        logged = row.teacher_logprobs - row.student_logprobs
        np.testing.assert_allclose(logged[row.sampled], gaps[-1], atol=1e-4)
    scores = np.array([np.abs(gap).mean() for gap in gaps])
    if "branch" in settings:
        order = np.argsort(-scores)
        count = np.searchsorted(scores[order].cumsum(), 0.6 * scores.sum()) + 1
        losses = [losses[index] for index in order[:count]]
    if "normalise" not in settings:
        losses = [values.mean()[None] for values in losses]
    loss = torch.cat(losses).mean()
    loss.backward()
    norm = torch.cat([parameter.grad.flatten() for parameter in student.parameters()]).norm()

    metrics = result.rows[1]
    np.testing.assert_allclose(result.curve, [(loss.item(), norm.item())], rtol=1e-4)
    np.testing.assert_allclose(result.rollouts.score, scores, rtol=1e-4)
    assert metrics["main/gap"] == pytest.approx(np.concatenate(gaps).mean(), abs=1e-5)
    assert metrics["main/response_tokens"] == np.mean(list(map(len, gaps)))
    assert metrics["main/log_ratio_absolute"] < 1e-5


def test_a_probe_does_not_give_trajectories_to_a_teacher_with_another_template():
    tree = camopd_tree()
    tree["algorithm"]["general"]["tools"] = ["megadistill.environments.examples:add"]
    tree["teachers"]["domain"]["chat_template"] = "own"
    algorithm = make_algorithm(make_config(tree), tokenizer=None, state={})
    replica = Mock()
    views = TeacherViews({"domain": byte_level()})
    assert gradients._conflicts(replica, algorithm, [], views, Teachers()) == {}
    replica.score.assert_not_called()
