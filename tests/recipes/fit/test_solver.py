"""The solver against a dense float64 solve, and its fallbacks."""

import random
from dataclasses import replace
from typing import get_args

import pytest
import torch
from safetensors.torch import load_file, save_file
from transformers import AutoModelForCausalLM, Gemma3ForCausalLM, Gemma3ForConditionalGeneration

from megadistill.models.convert.merging import merge_linear
from megadistill.recipes.fit import chunks, least_squares, solver
from megadistill.recipes.fit.chunks import FIRST_TOKEN_WEIGHT
from megadistill.recipes.fit.embeddings import PRIOR_COUNT
from megadistill.recipes.fit.estimate import CHUNK_TOKENS
from megadistill.recipes.fit.least_squares import RIDGE, Sums
from megadistill.recipes.fit.ranks import Ranks
from megadistill.recipes.fit.rows import Teacher, TokenRow
from megadistill.recipes.fit.summary import Fallback, fallback_sentences
from tests.helpers.planted import assert_planted, plant
from tests.models.convert.conftest import read_all
from tests.recipes.fit.dense import CONTEXT, dense_fit, record, token_weights
from tests.recipes.fit.models import (
    PREFIX,
    fine_tuned,
    fit,
    kl,
    logprobs,
    small_model,
    two_teachers,
)

ROUNDING = 3e-5
"""The sums are in float32, with condition numbers of up to 4,300. That moves weights by up to 1e-5,
depending on the order in which the CPU adds. A ridge that is off by 1% moves them by 1e-3.
"""


def distinct_rows(seed, count=14):
    """Return rows that part right after the prefix. Some are longer than a sliding window."""
    generator = random.Random(seed)
    rows = []
    for first in range(10, 10 + count):
        tokens = (*PREFIX, first, *generator.choices(range(10, 90), k=generator.randint(4, 24)))
        rows.append(TokenRow(tokens, generator.randint(len(PREFIX) + 1, len(tokens))))
    return tuple(rows)


def in_context(row, length):
    """Insert tokens after the prefix that the teacher does not read."""
    token_ids = (*PREFIX, *CONTEXT[:length], *row.token_ids[len(PREFIX) :])
    prompt = row.token_ids[: row.prompt_length]
    return TokenRow(token_ids, row.prompt_length + length, prompt if length else ())


@pytest.mark.parametrize(
    ("name", "weights", "corrects_stream"),
    [
        ("qwen2_tied", (1.0, 1.0), True),  # biases
        ("qwen3_untied", (0.5, 0.5, 0.3), True),  # two specialists, and an LM head
        ("granite", (1.0, 2.0), True),  # a scaled residual stream
        ("gemma3_tied", (1.0, 1.0), False),  # sandwich norms and sliding windows
    ],
)
@pytest.mark.parametrize("has_contexts", [False, True])
def test_the_weights_match_a_dense_float64_solve(
    tmp_path, monkeypatch, name, weights, corrects_stream, has_contexts
):
    monkeypatch.setitem(CHUNK_TOKENS, "cpu", 128)
    monkeypatch.setattr(chunks, "PACKED_TOKENS", 64)  # Otherwise all rows fit in one chunk.
    monkeypatch.setattr(least_squares, "SOLVED_ROWS", 50)
    base = small_model(name, tmp_path)
    paths = [*(fine_tuned(base, tmp_path / f"s{n}", seed=n) for n in range(len(weights) - 1)), base]
    teachers = [
        Teacher(path=str(path), rows=distinct_rows(seed), weight=weight)
        for seed, (path, weight) in enumerate(zip(paths, weights, strict=True))
    ]
    rows = tuple(in_context(row, n % 4) for n, row in enumerate(teachers[0].rows))
    teachers[0] = replace(teachers[0], rows=rows) if has_contexts else teachers[0]
    assert fit(teachers, tmp_path / "fit") == {}
    expected = dense_fit(
        teachers,
        ridge=least_squares.INEXACT_RIDGE if has_contexts else RIDGE,
        floor=has_contexts * least_squares.INEXACT_FLOOR,
        first_token_weight=FIRST_TOKEN_WEIGHT,
        prior_count=PRIOR_COUNT,
        corrects_stream=corrects_stream,
    ).state_dict()
    average = read_all(merge_linear(paths, tmp_path / "average", weights))
    for key, tensor in read_all(tmp_path / "fit").items():
        assert tensor.shape == expected[key].shape, key
        assert (tensor - expected[key]).abs().max().item() < ROUNDING, key
        if key.endswith(("proj.weight", "lm_head.weight", "embed_tokens.weight")):
            assert (tensor - average[key]).abs().max() > 1e-3


def routed_tokens(model, rows):
    """Return the inputs, chosen experts and gates of the first block's experts."""
    calls = []
    experts = model.model.layers[0].mlp.experts
    with experts.register_forward_pre_hook(lambda _, arguments: calls.append(arguments)):
        record(model, rows)
    return calls[0]


@torch.no_grad()
def test_an_expert_minimizes_its_gated_error_on_the_tokens_that_it_gets(tmp_path):
    base = small_model("qwen3_moe", tmp_path)
    paths = [fine_tuned(base, tmp_path / "specialist"), base]
    rows = distinct_rows(0, count=30)
    fit([Teacher(path=str(path), rows=rows, weight=1.0) for path in paths], tmp_path / "fit")
    fitted, *teachers = map(AutoModelForCausalLM.from_pretrained, [tmp_path / "fit", *paths])
    inputs_NH, chosen_NK, gates_NK = routed_tokens(fitted, rows)
    expert = chosen_NK.flatten().mode().values
    found, *weights = (
        model.model.layers[0].mlp.experts.gate_up_proj[expert].double()
        for model in (fitted, *teachers)
    )
    scales_N1 = token_weights(rows, FIRST_TOKEN_WEIGHT).reshape(-1, 1).sqrt()
    scales_N1 *= (gates_NK * (chosen_NK == expert)).sum(-1, keepdim=True)
    targets = [
        scales_N1 * routed_tokens(teacher, rows)[0] @ weight.T
        for teacher, weight in zip(teachers, weights, strict=True)
    ]
    inputs = (scales_N1 * inputs_NH).repeat(2, 1)
    penalty = torch.diag(RIDGE**0.5 * inputs.norm(dim=0))
    targets.append(penalty @ sum(weights).T / 2)
    expected = torch.linalg.lstsq(torch.cat([inputs, penalty]), torch.cat(targets)).solution
    torch.testing.assert_close(found, expected.T, atol=1e-5, rtol=0)


def test_a_general_weight_of_zero_gives_the_specialists_answers(tmp_path):
    base = small_model("qwen3_untied", tmp_path)
    specialist = fine_tuned(base, tmp_path / "specialist")
    fit(two_teachers(specialist, base, general_weight=0.0), tmp_path / "fit")
    rows = distinct_rows(0)
    assert torch.equal(logprobs(tmp_path / "fit", rows), logprobs(specialist, rows))


def test_the_result_has_the_dtype_of_the_specialist(tmp_path):
    base = small_model("qwen3_untied", tmp_path, torch.bfloat16)
    specialist = fine_tuned(base, tmp_path / "specialist")
    teachers = two_teachers(specialist, base)
    fit(teachers, tmp_path / "fit")
    assert {tensor.dtype for tensor in read_all(tmp_path / "fit").values()} == {torch.bfloat16}
    merge_linear([specialist, base], tmp_path / "average")
    for teacher in teachers:
        wanted = logprobs(teacher.path, teacher.rows)
        before, after = (
            kl(wanted, logprobs(tmp_path / n, teacher.rows)) for n in ("average", "fit")
        )
        assert after < before / 2


@pytest.mark.parametrize("wrapped", ["specialist", "base"])
def test_only_one_of_the_models_needs_a_wrapper(tmp_path, wrapped):
    base = small_model("gemma3_wrapped", tmp_path)
    paths = {"specialist": fine_tuned(base, tmp_path / "specialist"), "base": base}
    fit(two_teachers(*paths.values(), count=12), tmp_path / "both")
    (other,) = paths.keys() - {wrapped}
    paths[other] = text_only(paths[other], tmp_path / "text")
    fit(two_teachers(*paths.values(), count=12), tmp_path / "one")
    rows = distinct_rows(0)
    torch.testing.assert_close(logprobs(tmp_path / "one", rows), logprobs(tmp_path / "both", rows))
    has_encoder = any("vision" in name for name in read_all(tmp_path / "one"))
    assert has_encoder == (wrapped == "specialist")


def text_only(directory, target):
    """Save the text model of a Gemma 3 wrapper, with transformers."""
    whole = Gemma3ForConditionalGeneration.from_pretrained(directory)
    text = Gemma3ForCausalLM(whole.config.text_config)
    text.model.load_state_dict(whole.model.language_model.state_dict())
    text.save_pretrained(target)
    return target


def solved(inputs, errors):
    sums = Sums(torch.ones(errors.shape[1], inputs.shape[1]))
    sums.add_errors(inputs, errors, torch.ones(len(inputs)))
    return sums.solve(Ranks(), torch.float32)


def test_a_feature_that_is_always_zero_keeps_the_average():
    inputs = torch.randn(40, 4, generator=torch.Generator().manual_seed(0))
    inputs[:, 0] = 0
    solution = solved(inputs, inputs[:, 1:2])
    assert solution.fallback is None
    assert solution.weight_OI[0, 0] == 1
    assert solution.weight_OI[0, 1] == pytest.approx(2, abs=2 * RIDGE)


def test_too_few_tokens_stay_closer_to_the_average_than_their_repetition():
    inputs = torch.randn(2, 64, generator=torch.Generator().manual_seed(0))
    few = solved(inputs, torch.ones(2, 3))
    many = solved(inputs.repeat(32, 1), torch.ones(64, 3))
    assert (few.fallback, many.fallback) == ("too few tokens", None)
    assert 0 < (few.weight_OI - 1).norm() < 0.9 * (many.weight_OI - 1).norm()


@pytest.mark.parametrize(
    ("inputs", "errors", "fallback"),
    [
        (torch.ones(0, 4), torch.ones(0, 3), "no tokens"),
        (torch.zeros(8, 4), torch.ones(8, 3), "singular sums"),
        (torch.full((8, 4), 1e30), torch.ones(8, 3), "non-finite sums"),
        (torch.ones(8, 4), torch.full((8, 3), torch.nan), "non-finite sums"),
    ],
)
def test_unusable_sums_give_the_average(inputs, errors, fallback):
    solution = solved(inputs, errors)
    assert solution.fallback == fallback
    assert torch.equal(solution.weight_OI, torch.ones(3, 4))


def test_a_solution_that_overflows_its_dtype_is_solved_with_a_stronger_ridge():
    sums = Sums(torch.zeros(1, 1))
    error = torch.finfo(torch.float16).max * (1 + 2 * RIDGE)
    sums.add_errors(torch.ones(1, 1), torch.tensor([[error]]), torch.ones(1))
    solution = sums.solve(Ranks(), torch.float16)
    assert solution.fallback == "singular sums"
    assert float(solution.weight_OI) == pytest.approx(error / (1 + 10 * RIDGE), rel=1e-3)


def test_every_fallback_has_a_sentence_with_its_count():
    reasons = get_args(Fallback)
    sentences = fallback_sentences(dict.fromkeys(reasons, 1234))
    for sentence, cause in zip(sentences, ("no tokens", "fewer", "singular", "NaN"), strict=True):
        assert sentence.startswith("1,234 ")
        assert cause in sentence


def unchanged_weights(paths, directory):
    fitted, average = read_all(directory / "fit"), read_all(merge_linear(paths, directory / "mean"))
    assert all(tensor.isfinite().all() for tensor in fitted.values())
    return [n for n in fitted if n.endswith("proj.weight") and torch.equal(fitted[n], average[n])]


def test_experts_without_tokens_keep_the_average_and_the_card_says_so(tmp_path):
    base = small_model("qwen3_moe", tmp_path)
    paths = [fine_tuned(base, tmp_path / "specialist"), base]
    teachers = [replace(one, rows=(TokenRow((10,), 1),)) for one in two_teachers(*paths)]
    fallbacks = fit(teachers, tmp_path / "fit")
    unchanged = unchanged_weights(paths, tmp_path)
    assert all(".experts." in name for name in unchanged)
    # In each of two blocks, the token goes to two of four experts, with three matrices each.
    assert 0 < len(unchanged) == fallbacks["no tokens"] <= 12
    card = (tmp_path / "fit/README.md").read_text()
    assert fallback_sentences({"no tokens": len(unchanged)})[0] in card


def test_the_layers_after_an_overflow_keep_the_average_and_the_card_says_so(tmp_path):
    base = small_model("qwen2_tied", tmp_path)
    specialist = fine_tuned(base, tmp_path / "specialist")
    tensors = load_file(specialist / "model.safetensors")
    tensors["model.layers.1.post_attention_layernorm.weight"] *= 1e30
    save_file(tensors, specialist / "model.safetensors", {"format": "pt"})
    assert fit(two_teachers(specialist, base), tmp_path / "fit") == {"non-finite sums": 3}
    unchanged = unchanged_weights([specialist, base], tmp_path)
    assert [name.rsplit(".", 2)[0] for name in unchanged] == ["model.layers.1.mlp"] * 3
    assert "NaN or infinity" in (tmp_path / "fit/README.md").read_text()


def test_dropping_the_saved_blocks_spares_the_users_files(tmp_path):
    base = small_model("qwen2_tied", tmp_path)
    fit(two_teachers(base, base, count=2), tmp_path / "fit")
    (blocks,) = (tmp_path / "work").iterdir()
    plant(blocks, "mine.safetensors", ".1.safetensors.0123abcd.tmp")
    plant(tmp_path / "work", "blocks-mine/0.safetensors", "blocks-notes.txt")
    solver.drop_saved_blocks(tmp_path / "work")
    assert not blocks.exists()
    kept = blocks.with_name(f"{blocks.name}.kept-1")
    assert [file.name for file in kept.iterdir()] == ["mine.safetensors"]
    assert_planted(tmp_path / "work", "blocks-mine/0.safetensors", "blocks-notes.txt")
