"""Finding the rows that a fitted model gets wrong."""

import pytest
import torch
from safetensors.torch import load_file, save_file

from megadistill.commands.verify.hugging_face import read_model
from megadistill.recipes.fit import mistakes
from megadistill.recipes.fit.calibration import Calibration, CalibrationRows
from megadistill.recipes.fit.mistakes import largest_divergences, with_wrong_rows
from megadistill.recipes.fit.ranks import Ranks
from megadistill.recipes.fit.rows import TokenRow, num_distinct_tokens
from tests.recipes.fit.models import DOMAIN_IDS, PREFIX, fine_tuned, random_rows, small_model

RARE = 40


@torch.no_grad()
def largest_by_transformers(teacher, model, rows):
    models = [read_model(teacher), read_model(model)]
    largest = []
    for row in rows:
        ids = torch.tensor([row.token_ids])
        p, q = (one(ids).logits[0, row.prompt_length - 1 :].log_softmax(-1) for one in models)
        largest.append(float((p.exp() * (p - q)).sum(-1).max()))
    return largest


@pytest.mark.parametrize("name", ["qwen3_untied", "granite", "gemma4", "qwen3_5"])
def test_the_largest_divergence_of_each_row_matches_transformers(tmp_path, monkeypatch, name):
    monkeypatch.setattr(mistakes, "HEAD_TOKENS", 16)
    base = small_model(name, tmp_path)
    changed = fine_tuned(base, tmp_path / "changed")
    rows = random_rows(DOMAIN_IDS, 8)
    found = largest_divergences(str(base), changed, rows, Ranks())
    assert found == pytest.approx(largest_by_transformers(base, changed, rows), rel=1e-3, abs=1e-6)


@torch.no_grad()
def test_a_long_answer_is_checked_at_its_start_and_after_its_thought(tmp_path, monkeypatch):
    monkeypatch.setattr("megadistill.recipes.fit.chunks.CHECKED_TOKENS", 2)
    base = small_model("qwen3_untied", tmp_path)
    changed = fine_tuned(base, tmp_path / "changed")
    long_rows = (row for row in random_rows(DOMAIN_IDS, 20) if len(row.token_ids) > 16)
    rows = [TokenRow(row.token_ids, 6, decisions=(7,)) for row in long_rows]
    models = [read_model(base), read_model(changed)]
    expected = []
    for row in rows:
        ids = torch.tensor([row.token_ids])
        p, q = (one(ids).logits[0, [5, 6, 12, 13]].log_softmax(-1) for one in models)
        expected.append(float((p.exp() * (p - q)).sum(-1).max()))
    found = largest_divergences(str(base), changed, rows, Ranks())
    assert found == pytest.approx(expected, rel=1e-3, abs=1e-6)
    assert found != pytest.approx(largest_by_transformers(base, changed, rows), rel=1e-2)


def test_the_worst_wrong_rows_are_added_up_to_the_budget(tmp_path, monkeypatch):
    """The model differs from its teacher only in the embedding of one token."""
    monkeypatch.setattr(mistakes, "WRONG_KL", 1e-4)
    base = small_model("qwen3_untied", tmp_path)
    model = fine_tuned(base, tmp_path / "model", size=0.0)
    tensors = load_file(model / "model.safetensors")
    tensors["model.embed_tokens.weight"][RARE] *= -1
    save_file(tensors, model / "model.safetensors", {"format": "pt"})
    wrong = [TokenRow((*PREFIX, 30 + n, RARE, 11), 6) for n in range(3)]
    checked = (*random_rows(DOMAIN_IDS, 5), *wrong)
    later = (TokenRow((*PREFIX, RARE), 5),)
    teacher = CalibrationRows(path=str(base), rows=(TokenRow(PREFIX, 4),), spare=checked + later)
    sizes = Calibration(teachers=(), tokens=num_distinct_tokens(checked), answer_tokens=8, seed=0)
    divergences = dict(zip(wrong, largest_by_transformers(base, model, wrong), strict=True))
    worst_first = sorted(wrong, key=divergences.get, reverse=True)
    for share, added in ((1.0, worst_first), (0.01, worst_first[:1])):
        monkeypatch.setattr(mistakes, "ADDED_SHARE", share)
        grown, *counts = with_wrong_rows(teacher, model, sizes, Ranks())
        assert counts == [8, 3]
        assert grown.rows == (*teacher.rows, *added)
        assert grown.spare == later
