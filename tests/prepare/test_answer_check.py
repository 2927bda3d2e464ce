"""The check of written answers, with a tiny random DeBERTa. All texts are model-written."""

import pytest
import torch
from sentence_transformers import CrossEncoder
from transformers import BertTokenizer, DebertaV2Config, DebertaV2ForSequenceClassification

from megadistill.prepare.documents.checking import claims_of, supports
from megadistill.prepare.documents.entailment import Claim, EntailmentModel, fetch_checker
from megadistill.prepare.documents.passages import Passage

WORDS = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "the", "dam", "is", "old", "new"]


@pytest.fixture(scope="module")
def checker(tmp_path_factory):
    directory = tmp_path_factory.mktemp("checker")
    config = DebertaV2Config(
        vocab_size=len(WORDS),
        hidden_size=16,
        pooler_hidden_size=16,
        intermediate_size=16,
        num_hidden_layers=1,
        num_attention_heads=2,
        max_position_embeddings=96,
        initializer_range=0.5,
        id2label={0: "NOT_ENTAILMENT", 1: "ENTAILMENT"},
    )
    torch.manual_seed(0)
    DebertaV2ForSequenceClassification(config).half().save_pretrained(directory)
    BertTokenizer(vocab={word: n for n, word in enumerate(WORDS)}).save_pretrained(directory)
    return directory


def test_batched_scores_match_sentence_transformers(checker):
    claims = [Claim("the dam is " + "old " * (7 * n % 20), "the dam is new") for n in range(22)]
    claims.append(Claim("the dam is " + "old " * 200, "the dam is old"))
    reference = CrossEncoder(str(checker), device="cpu", model_kwargs={"dtype": torch.float32})
    expected = reference.predict(list(map(tuple, claims)), batch_size=1, apply_softmax=True)[:, 1]
    assert expected.std() > 1e-3
    model = EntailmentModel(checker, gpu=False)
    assert model.probabilities(claims) == pytest.approx(expected, abs=1e-5)
    groups = [claims[:3], [], [Claim("the dam", "old " * 200)], claims[3:4]]
    best = [max(expected[:3]), None, 0.0, expected[3]]
    assert supports(model, groups) == pytest.approx(best, abs=1e-5)


def test_each_part_of_a_long_sentence_is_read_with_its_subject():
    sentences = ("Orla is a dam.", "It supplies " + "a town, " * 150 + "and Brenn.", "It is old.")
    passage = Passage(document="a", title="Dams", body=" ".join(sentences), sentences=sentences)
    first, last = claims_of("What does Orla supply?", "Brenn.", passage, 1)
    parts = [claim.premise.partition("Dams: Orla is a dam. ")[2] for claim in (first, last)]
    assert "".join(parts) == sentences[1]
    assert last.hypothesis == "What does Orla supply? Brenn."


def test_a_model_that_cannot_check_is_rejected(checker, tmp_path):
    fetch_checker(str(checker))
    with pytest.raises(ValueError, match=r"checker.*hf download no/such-checker.*null"):
        fetch_checker("no/such-checker")
    (tmp_path / "model.safetensors").touch()
    (tmp_path / "config.json").write_text('{"id2label": {"0": "sad", "1": "glad"}}')
    with pytest.raises(ValueError, match=r"checker.*'glad'"):
        fetch_checker(str(tmp_path))
