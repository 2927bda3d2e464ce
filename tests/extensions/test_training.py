"""Custom losses and algorithms, against the built-in ones and against autograd in transformers."""

import json
import os
from dataclasses import replace

import numpy as np
import pytest
import torch

from megadistill.algorithms import Supervised, make_algorithm
from megadistill.launch.rundir import RunDir
from megadistill.types import Prompt, Rollout, Scored, StepResult, TokenScores
from tests.extensions.helpers import custom, write_examples, write_module
from tests.helpers.tiny import camopd_tree, make_config, make_prompt, make_scored, sft_tree

pytestmark = pytest.mark.usefixtures("project")

MODULE = """
    from dataclasses import dataclass, replace

    import torch

    from megadistill.algorithms import Mopd, Sft

    def sampled(inputs):
        return -inputs.importance_weights * inputs.advantages * inputs.student_logprobs

    def curved(inputs, beta):
        student = inputs.student_logprobs
        ratio = torch.exp(student - inputs.sampler_logprobs)
        gap = inputs.teacher_logprobs - student
        return ratio * gap**2 + beta * (inputs.reference_logprobs - student).sin(), {"gap": gap}

    @dataclass(kw_only=True)
    class Restated(Mopd):
        factor: float

        def advantages(self, branch, group):
            return [self.factor * item.gap_R for item in group]

    class Counting(Mopd):
        def __init__(self, reward, **arguments):
            super().__init__(**arguments)
            self.reward = reward

        def score(self, branch, item):
            return len(item.gap_R)

        def keep(self, branch, scores):
            return [scores.index(max(scores))]

        def advantages(self, branch, group):
            return [self.reward + len(self.custom_state.get("losses", [])) for _ in group]

        def observe(self, result):
            self.custom_state.setdefault("losses", []).append(result.loss)
            return super().observe(result)

    @dataclass(frozen=True, kw_only=True)
    class Scaled(Sft):
        factor: float

        def samples(self, answers):
            selection = super().samples(answers)
            scaled = [replace(s, weights_R=self.factor * s.weights_R) for s in selection.samples]
            return replace(selection, samples=scaled)
"""
BRANCHES = {
    "general": {"pool": "general", "teacher": "general", "scale": 2.0},
    "domain": {"pool": "medical", "teacher": "domain", "role": "preserve"},
}
MOPD = {"kind": "mopd", "branches": BRANCHES}
BETA = 0.3
PREFIX = 4
CURVED = MOPD | {
    "loss": custom("mine:curved", beta=BETA),
    "advantage": {"reference": "domain"},
    "tokens": {"kind": "prefix", "tokens": PREFIX},
}
SIZES = ((3, 5), (9, 12), (4, 1), (6, 30), (2, 7))
"""Prompt and response tokens of each rollout."""


@pytest.fixture(autouse=True)
def _module(project):
    write_module("mine", MODULE)


def algorithm_of(section, state=None):
    return make_algorithm(make_config(camopd_tree(algorithm=section)), None, state or {})


def random_batch(student_logprobs):
    """Return rollouts whose other log-probs scatter around the student's."""
    rng = np.random.default_rng(0)
    batch = []
    for index, (num_prompt, num_response) in enumerate(SIZES):
        ids_N = rng.integers(0, 50, num_prompt + num_response).astype(np.int32)
        student_R = student_logprobs(ids_N, num_response).detach().float().numpy()
        teacher_R, reference_R, sampler_R = (
            student_R + rng.normal(0, 0.5, (3, num_response))
        ).astype(np.float32)
        prompt_ids = tuple(ids_N[:num_prompt].tolist())
        rollout = Rollout(
            prompt=Prompt(id=str(index), pool="p", messages=(), token_ids=prompt_ids),
            response_ids_R=ids_N[num_prompt:],
            logprobs_R=sampler_R,
            policy_version=0,
            finish_reason="stop",
        )
        batch.append(
            Scored(
                rollout=rollout,
                branch="general" if index < 3 else "domain",
                student=TokenScores(logprobs_R=student_R),
                teacher=TokenScores(logprobs_R=teacher_R),
                reference_logprobs_R=reference_R,
            )
        )
    return batch


@pytest.fixture(scope="module")
def reference(tmp_path_factory):
    """A model, a batch, and the loss `curved` on it with its gradient, all from transformers."""
    from megadistill.commands.verify.small_run import make_model, save_model

    torch.manual_seed(0)
    model = make_model("qwen3")
    directory = save_model(model, tmp_path_factory.mktemp("model"))
    model.double()

    def logprobs(ids_N, num_response):
        ids_N = torch.from_numpy(ids_N).long()
        logprobs_NV = model(ids_N[None, :-1]).logits[0].log_softmax(-1)
        return logprobs_NV.gather(1, ids_N[1:, None])[-num_response:, 0]

    batch = random_batch(logprobs)
    loss = 0
    for item in batch:
        span = item.rollout.span
        student_R = logprobs(span.token_ids_N, span.num_scored)
        ratio_R = (student_R - torch.tensor(item.rollout.logprobs_R)).exp()
        gap_R = torch.tensor(item.teacher.logprobs_R) - student_R
        wave_R = (torch.tensor(item.reference_logprobs_R) - student_R).sin()
        # The general branch has the scale 2 and three responses; the domain branch has two.
        factor = 2 / 3 if item.branch == "general" else 1 / 2
        loss += factor * (ratio_R * gap_R**2 + BETA * wave_R)[:PREFIX].sum() / span.num_scored
    loss.backward()
    gradients = {
        name: parameter.grad.float().numpy() for name, parameter in model.named_parameters()
    }
    return directory, batch, loss.item(), gradients


def trainer_results(directory, batch, layout, sections):
    """Return the gradient and the metrics of each algorithm, and the step result of the last."""
    from megadistill.models.megatron.trainer import MegatronTrainer
    from tests.models.megatron.ranks import run_config
    from tests.models.megatron.worlds import renew_world

    trainer = MegatronTrainer(run_config(directory, layout))
    gradients = []
    for section in sections:
        algorithm = algorithm_of(section)
        samples = algorithm.select(batch).samples
        loss = algorithm.loss(None)
        # Arrays, because a tensor cannot be read from another process once that one has exited.
        gradients.append(
            {n: grad.numpy().copy() for n, grad in trainer.whole_batch.gradients(samples, loss)}
        )
    measured = trainer.whole_batch.measure(samples, loss)
    result = trainer.whole_batch.step(samples, loss, learning_rate=1e-3)
    assert measured == pytest.approx(result.metrics, abs=1e-4)
    trainer.close()
    renew_world()
    return gradients, result


def run_layouts(cwd, directory, batch, layouts):
    os.chdir(cwd)
    return [trainer_results(directory, batch, layout, [CURVED]) for layout in layouts]


def assert_matches_reference(results, reference):
    (gradients,), result = results
    _, batch, expected_loss, expected_gradients = reference
    assert result.loss == pytest.approx(expected_loss, rel=1e-4)
    torch.testing.assert_close(gradients, expected_gradients, atol=2e-5, rtol=1e-3)
    assert max(np.abs(grad).max() for grad in gradients.values()) > 0.01
    metrics = algorithm_of(CURVED).observe(result)
    for prefix, items in (("", batch), ("domain/", batch[3:])):
        expected_gap = np.concatenate([item.gap_R for item in items]).mean()
        assert metrics[f"{prefix}custom/gap"] == pytest.approx(expected_gap, abs=1e-4)


@pytest.mark.megatron
def test_a_custom_loss_has_the_value_and_gradient_of_dense_autograd(reference):
    directory, batch, *_ = reference
    assert_matches_reference(trainer_results(directory, batch, {}, [CURVED]), reference)


@pytest.mark.megatron
@pytest.mark.multi
@pytest.mark.integration
def test_a_custom_loss_matches_dense_autograd_in_every_parallel_layout(reference, project):
    from tests.models.megatron.worlds import run_world

    directory, batch, *_ = reference
    layouts = [{"tp": 2}, {"tp": 2, "sequence_parallel": True}, {"pp": 2}, {"dp": 2}, {"cp": 2}]
    for results in run_world(run_layouts, 2, project, directory, batch, layouts):
        assert_matches_reference(results, reference)


@pytest.mark.megatron
def test_restating_the_built_in_loss_or_algorithm_gives_the_same_gradient(reference):
    directory, batch, *_ = reference
    batch = [replace(item, reference_logprobs_R=None) for item in batch]
    loss = {"loss": custom("mine:sampled")}
    # These settings need the student's scoring pass, which the plain ones do without.
    scored = MOPD | {"advantage": {"future": True}, "importance": {"kind": "mis"}}
    doubled = MOPD | {"advantage": {"scale": 2.0}}
    pairs = [
        (MOPD, MOPD | loss),
        (scored, scored | loss),
        (doubled, MOPD | custom("mine:Restated", factor=2.0)),
        (doubled, MOPD | custom("mine:Restated", factor=2.0) | loss),
    ]
    sections = [section for pair in pairs for section in pair]
    gradients, _ = trainer_results(directory, batch, {}, sections)
    for built_in, restated in zip(gradients[::2], gradients[1::2], strict=True):
        torch.testing.assert_close(restated, built_in, atol=1e-5, rtol=1e-4)
    for plain, other in ((0, 2), (0, 4)):
        with pytest.raises(AssertionError):
            torch.testing.assert_close(gradients[plain], gradients[other], atol=1e-5, rtol=1e-4)


def test_the_documented_group_baseline_subtracts_each_prompts_mean(project):
    write_examples(project)
    algorithm = algorithm_of(MOPD | custom("my_algorithms:GroupBaseline"))
    gaps = {"a": (1.0, 3.0), "b": (5.0,)}
    batch = [make_scored([-9.0], [-9.0 + gap], prompt_id=p) for p in gaps for gap in gaps[p]]
    weights = [sample.weights_R.item() for sample in algorithm.select(batch).samples]
    assert weights == pytest.approx([-2 / 3, 2 / 3, 0])


def test_an_algorithm_resumes_with_its_custom_state():
    section = MOPD | custom("mine:Counting", reward=3.0)
    batch = [make_scored([-1.0], [-5.0]), make_scored([-1.0, -1.0], [-1.5, -1.5])]
    algorithm = algorithm_of(section)
    result = StepResult(loss=0.25, grad_norm=1.0, learning_rate=1.0, num_tokens=1)
    algorithm.observe(result)
    state = algorithm.state()
    algorithm.observe(result)  # This must not change the state that was already taken.
    resumed = algorithm_of(section, json.loads(json.dumps(state)))
    selection = resumed.select(batch)
    assert selection.selected == [1]
    assert selection.samples[0].weights_R.tolist() == [4.0, 4.0]  # scale 2 x (3 + 1) / 2 tokens
    assert resumed.without_selection().select(batch).selected == [0, 1]


def test_a_supervised_algorithm_sets_the_weights_of_the_answers():
    config = make_config(
        sft_tree(algorithm=custom("mine:Scaled", factor=3.0) | {"pool": "medical"})
    )
    algorithm = make_algorithm(config, None, {})
    assert isinstance(algorithm, Supervised)
    (sample,) = algorithm.samples([(make_prompt(), [5, 6])]).samples
    assert sample.weights_R.tolist() == [1.5, 1.5]


def test_a_run_cannot_resume_with_other_kwargs():
    def config(beta):
        section = CURVED | {"loss": custom("mine:curved", beta=beta)}
        return make_config(camopd_tree(algorithm=section))

    run = RunDir.of(config(0.1))
    run.create(config(0.1))
    run.metrics_file.write_text('{"step": 0}\n')
    run.create(config(0.1))
    with pytest.raises(ValueError, match=r"algorithm\.loss\.kwargs\.beta: 0\.1 -> 0\.2"):
        run.create(config(0.2))
