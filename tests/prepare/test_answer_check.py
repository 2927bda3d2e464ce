"""The check of written answers, with a tiny random DeBERTa. All texts are model-written."""

import pytest
import torch
from sentence_transformers import CrossEncoder
from transformers import BertTokenizer, DebertaV2Config, DebertaV2ForSequenceClassification

from megadistill.config.documents import DocumentSettings
from megadistill.prepare.documents.checking import Written, claims_of, supports
from megadistill.prepare.documents.entailment import Claim, EntailmentModel, fetch_checker
from megadistill.prepare.documents.passages import Passage
from megadistill.prepare.documents.pieces import Fact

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
    numbered = [{claim: n for n, claim in enumerate(group)} for group in groups]
    scores, sentences = zip(*supports(model, numbered), strict=True)
    assert scores == pytest.approx(best, abs=1e-5)
    assert sentences == (expected[:3].argmax(), None, 0, 0)


def claims_about(facts, question, answer, intended=0, evidence=0):
    sentences = tuple(map(str, facts))
    facts = tuple(fact for fact in facts if isinstance(fact, Fact))
    passage = Passage(
        document="a", title="Dams", body=" ".join(sentences), sentences=sentences, facts=facts
    )
    row = Written(question, answer, passage, intended, evidence)
    return list(claims_of(row, DocumentSettings().min_overlap))


def test_each_part_of_a_long_sentence_is_read_alone_and_with_its_subject():
    sentences = ("Orla is a dam.", "It supplies " + "a town, " * 150 + "and Brenn.", "It is old.")
    claims = claims_about(sentences, "What does Orla supply?", "Brenn.", 1, 1)
    for context, pair in (("Dams: ", claims[:2]), ("Dams: Orla is a dam. ", claims[2:])):
        assert "".join(claim.premise.partition(context)[2] for claim in pair) == sentences[1]
    assert {claim.hypothesis for claim in claims} == {"What does Orla supply? Brenn."}


@pytest.mark.parametrize(
    ("sentence", "question", "right", "wrong"),
    [
        ("Orla holds 4.5 million liters.", "What does Orla hold?", "4.50 million", "5 million"),
        ("Orla fasst 4,5 Millionen Liter.", "Was fasst Orla?", "4.5 Millionen", "5 Millionen"),
        ("Orla is 1,200 meters long.", "How long is Orla?", "1200 meters", "200 meters"),
        ("Orla has three gates.", "How many gates does Orla have?", "It has 3.", "It has four."),
        ("Keel built Orla.", "Who built Orla?", "It was built by Keel.", "I do not know."),
        ("Keel built Orla.", "Who built Orla in 1950?", "Keel.", "Keel built it in 1950."),
        ("Orla is closed.", "Is Orla open?", "No, it isn't.", "No, it collapsed."),
        ("Orla ist gesperrt.", "Ist Orla offen?", "Nein.", "Das weiß ich nicht."),
        ("Плотина стоит в Самаре.", "Где стоит плотина?", "Самара.", "Казань."),
        ("大坝位于青禾县。", "大坝在哪里?", "大坝在青禾县。", "我不知道。"),
        ("댐은 누리건설이 지었다.", "댐은 누가 지었나요?", "누리건설입니다.", "모르겠습니다."),
    ],
)
def test_only_an_answer_from_the_sentence_reaches_the_checker(sentence, question, right, wrong):
    assert claims_about([sentence], question, right)
    assert not claims_about([sentence], question, wrong)


def test_an_answer_may_come_from_the_previous_sentence_only_through_a_pronoun():
    asked = ("Who built Orla?", "Keel.", 1, 1)
    assert claims_about(["Keel was a mason.", "He built Orla."], *asked)
    assert not claims_about(["Keel was a mason.", "Brandt built Orla."], *asked)


def test_the_intended_sentence_may_support_an_answer_but_the_intended_cell_may_not():
    asked = ("How high is Orla?", "80 meters.", 0, 1)
    (claim,) = claims_about(["The wall rises 80 meters.", "Orla lies high up."], *asked)
    assert claim.premise == "Dams: The wall rises 80 meters."
    cells = [Fact("80 meters", row="Dam: Tarn"), Fact("60 meters", row="Dam: Orla")]
    assert not claims_about(cells, *asked)


def test_a_model_that_cannot_check_is_rejected(checker, tmp_path):
    fetch_checker(str(checker))
    with pytest.raises(ValueError, match=r"checker.*hf download no/such-checker.*checker=rules"):
        fetch_checker("no/such-checker")
    (tmp_path / "model.safetensors").touch()
    (tmp_path / "config.json").write_text('{"id2label": {"0": "sad", "1": "glad"}}')
    with pytest.raises(ValueError, match=r"checker.*'glad'"):
        fetch_checker(str(tmp_path))
