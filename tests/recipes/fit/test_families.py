"""The fit of every model family, judged by transformers' whole models."""

import pytest
import torch

from megadistill.commands.verify.hugging_face import read_model
from megadistill.models.architectures.families import FAMILIES, read_spec
from megadistill.models.convert.merging import merge_linear
from megadistill.models.convert.text_model import TextModelReader
from megadistill.recipes.fit.blockwise import BlockwiseModel
from megadistill.recipes.fit.chunks import make_chunks
from megadistill.recipes.fit.supported import architecture_problem
from tests.models.convert.conftest import assert_same, read_all
from tests.models.megatron.oracle import CASES, write_model
from tests.recipes.fit.models import (
    DOMAIN_IDS,
    GENERAL_IDS,
    fine_tuned,
    fit,
    kl,
    logprobs,
    random_rows,
    two_teachers,
)

REFUSED = {"gpt_oss", "deepseek_v3", "glm4_moe_lite", "gemma4_moe", "muse_glimmer", "nemotron_h"}


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    root = tmp_path_factory.mktemp("families")
    return {case.name: write_model(case, root) for case in CASES}


@pytest.fixture(params=[case.name for case in CASES if case.name not in REFUSED])
def base(request, models):
    return models[request.param]


def test_the_cases_cover_every_family(models):
    assert {read_spec(model).family for model in models.values()} == set(FAMILIES)
    assert {name for name in models if architecture_problem(read_spec(models[name]))} == REFUSED


@torch.no_grad()
def test_packed_rows_that_run_block_by_block_get_the_hidden_states_of_transformers(base):
    spec = read_spec(base)
    rows = random_rows(DOMAIN_IDS, 8)
    chunks = make_chunks(rows, spec, chunk_tokens=64)
    model = BlockwiseModel(base, TextModelReader(base).read, torch.device("cpu"), torch.float32)
    states = model.embed(chunks)
    for index in range(spec.num_layers):
        with model.block(index) as block:
            for state in states:
                block.advance(state)
    whole = read_model(base).get_decoder()
    with model.final_norm() as norm:
        for chunk, state in zip(chunks, states, strict=True):
            for number, indices in chunk.answers.items():
                row = rows[number]
                expected = whole(input_ids=torch.tensor([row.token_ids])).last_hidden_state[0]
                found = norm(state.hidden.read().flatten(0, 1)[indices])
                torch.testing.assert_close(
                    found, expected[row.prompt_length - 1 :], atol=1e-4, rtol=0
                )


def test_the_fit_is_closer_to_both_teachers_than_the_average_on_unseen_rows(base, tmp_path):
    specialist = fine_tuned(base, tmp_path / "specialist")
    fallbacks = fit(two_teachers(specialist, base), tmp_path / "fit")
    average = merge_linear([specialist, base], tmp_path / "average")
    for teacher, token_ids in ((specialist, DOMAIN_IDS), (base, GENERAL_IDS)):
        rows = random_rows(token_ids, 12, seed=1)
        wanted = logprobs(teacher, rows)
        before, after = (kl(wanted, logprobs(tmp_path / name, rows)) for name in ("average", "fit"))
        # No linear fit removes the error of a token that a router sends to other experts.
        assert after < (0.9 if read_spec(base).mixture else 0.75) * before
    fitted, averaged = read_all(tmp_path / "fit"), read_all(average)
    unchanged = [
        name
        for name, tensor in fitted.items()
        if tensor.ndim == 2 and ".layers." in name and torch.equal(tensor, averaged[name])
    ]
    assert len([name for name in unchanged if "vision" not in name]) == fallbacks["no tokens"]


def test_equal_models_come_back_unchanged(base, tmp_path):
    fit(two_teachers(base, base, count=4), tmp_path / "fit")
    assert_same(read_all(tmp_path / "fit"), read_all(base))
