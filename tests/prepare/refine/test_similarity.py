"""The semantic filter: its boundary, and long texts."""

from pathlib import Path

import numpy as np
import pytest

from megadistill.config.refine import DEFAULT_ENCODER, MULTILINGUAL_ENCODER, FilterConfig
from megadistill.data.records import Record
from megadistill.models.resolve import resolve_model
from megadistill.prepare.refine import pipeline
from megadistill.prepare.refine.similarity import (
    SentenceEncoder,
    can_read,
    chunks,
    embed,
    passes,
    similarities,
)
from tests.prepare.refine.world import WordEncoder, make_world

# Model-written: advice to drink and rest, its paraphrase, and a sentence about a train.
SENTENCES = {
    "Thai": (
        "ผู้ป่วยควรดื่มน้ำให้มากและพักผ่อนให้เพียงพอ",
        "คนไข้ควรพักผ่อนให้พอและดื่มน้ำเยอะๆ",
        "รถไฟออกจากสถานีตอนแปดโมงเช้า",
    ),
    "Korean": (
        "환자는 물을 많이 마시고 충분히 쉬어야 합니다.",
        "환자는 충분한 휴식을 취하고 물을 많이 마셔야 합니다.",
        "기차는 아침 여덟 시에 역을 출발합니다.",
    ),
    "Hindi": (
        "मरीज़ को खूब पानी पीना चाहिए और पर्याप्त आराम करना चाहिए।",
        "रोगी को पूरा आराम करना चाहिए और बहुत पानी पीना चाहिए।",
        "ट्रेन सुबह आठ बजे स्टेशन से निकलती है।",
    ),
    "Chinese": (
        "病人应该多喝水并充分休息。",
        "患者需要好好休息并且多喝水。",
        "火车早上八点从车站出发。",
    ),
}
TELUGU = ("రోగి ఎక్కువ నీరు తాగి విశ్రాంతి తీసుకోవాలి.", "రైలు ఉదయం ఎనిమిది గంటలకు స్టేషన్ నుండి బయలుదేరుతుంది.")


@pytest.mark.parametrize("tau", [0.0, 0.3, 0.5, 0.8, 1.0])
def test_the_similarity_threshold_is_inclusive(tau: float) -> None:
    assert passes(tau, tau)
    assert passes(float(np.nextafter(tau, -1)), tau)
    assert not passes(tau - 1e-4, tau)


def test_equal_texts_reach_a_tau_of_one() -> None:
    texts = ["one two three", "a " * 31]
    assert all(passes(value, 1.0) for value in similarities(texts, texts, WordEncoder()))


def test_cosines_match_hand_computed_values() -> None:
    (found,) = similarities(["x y"], ["x z z"], WordEncoder())
    assert found == pytest.approx(1 / (np.sqrt(2) * np.sqrt(5)))


def test_a_long_text_embedding_is_the_mean_of_normalized_chunk_embeddings() -> None:
    encoder = WordEncoder()
    text = " ".join(["x"] * 8 + ["y"] * 8 + ["z"] * 2)
    (vector,) = embed([text], encoder)
    assert encoder.texts == [" ".join("x" * 8), " ".join("y" * 8), "z z"]
    # Each chunk counts alike, however long it is.
    expected = np.zeros(512)
    expected[[ord("x"), ord("y"), ord("z")]] = 1 / np.sqrt(3)
    np.testing.assert_allclose(vector, expected)


def test_chunks_cover_the_text_and_end_at_word_boundaries() -> None:
    text = "aa bb cc dd"
    halves = [(n, n + 1) for n, letter in enumerate(text) if letter != " "]
    assert chunks(text, halves, 8) == [text]
    assert chunks(text, halves, 5) == ["aa bb", "cc dd"]
    assert chunks("aabbccdd", [(n, n + 2) for n in range(0, 8, 2)], 3) == ["aabbcc", "dd"]


def test_an_empty_list_has_no_similarities() -> None:
    assert similarities([], [], WordEncoder()) == []


def test_the_real_encoder_separates_similar_from_unrelated_texts(small_models: list[Path]) -> None:
    encoder = SentenceEncoder(FilterConfig(encoder=str(small_models[1])), gpu=False)
    answer = "Paracetamol lowers fever and eases mild pain, but too much of it harms the liver."
    same = "Paracetamol reduces fever and relieves mild pain; an overdose damages the liver."
    other = "The council will turn the old tannery into a covered market next year."
    near, far = similarities([answer, answer], [same, other], encoder)
    assert near >= 0.8 > 0.2 > far
    # A text longer than the window: its parts count alike, whatever stands at its end.
    assert encoder.window == 254
    long = " ".join([answer] * 40)
    parts = chunks(long, encoder.offsets(long), encoder.window)
    assert " ".join(parts) == long
    assert all(len(encoder.offsets(part)) <= encoder.window for part in parts)
    vectors = encoder.encode(parts)
    mean = (vectors / np.linalg.norm(vectors, axis=1, keepdims=True)).mean(axis=0)
    np.testing.assert_allclose(
        embed([long], encoder)[0], mean / np.linalg.norm(mean), rtol=0, atol=1e-6
    )


def test_the_english_encoder_is_found_not_to_read_other_scripts(small_models: list[Path]) -> None:
    encoder = SentenceEncoder(FilterConfig(encoder=str(small_models[1])), gpu=False)
    for name, (answer, _, unrelated) in SENTENCES.items():
        assert not can_read(answer, unrelated, encoder), name
    assert can_read("It is in 北京 (Beijing).", "Its place is 北京.", encoder)
    assert not can_read("It is in กรุงเทพ today.", "It is in เชียงใหม่ today.", encoder)


@pytest.mark.integration
def test_the_multilingual_encoder_separates_the_texts_that_it_reads() -> None:
    try:
        path = resolve_model(MULTILINGUAL_ENCODER, download=False)
    except ValueError as error:
        pytest.skip(str(error))
    encoder = SentenceEncoder(FilterConfig(encoder=str(path)), gpu=False)
    for name, (answer, paraphrase, unrelated) in SENTENCES.items():
        near, far = similarities([answer, answer], [paraphrase, unrelated], encoder)
        assert near >= 0.8 > 0.3 > far, name
        assert can_read(answer, paraphrase, encoder), name
        long = (answer + paraphrase + unrelated) * 8
        assert can_read(long, answer, encoder), name
        parts = chunks(long, encoder.offsets(long), encoder.window)
        assert max(len(encoder.offsets(part)) for part in parts) <= encoder.window, name
    assert not can_read(*TELUGU, encoder)


@pytest.mark.parametrize(
    ("answer", "encoder"),
    [("Take 5 \u03bcg.", DEFAULT_ENCODER), (SENTENCES["Thai"][0], MULTILINGUAL_ENCODER)],
)
def test_the_default_encoder_follows_the_script(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, answer: str, encoder: str
) -> None:
    config = make_world(tmp_path, monkeypatch).config(filter={"encoder": None})
    monkeypatch.setattr(pipeline, "resolve_model", lambda *_, **__: tmp_path)
    records = [Record(id=text, prompt="Why?", answer=text) for text in ("Rest.", answer)]
    assert pipeline.Pipeline(config, False).for_answers(records).config.filter.encoder == encoder


@pytest.mark.integration
def test_a_rewrite_that_the_encoder_cannot_read_is_not_used(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, small_models: list[Path]
) -> None:
    answer, _, train = SENTENCES["Thai"]
    world = make_world(tmp_path, monkeypatch, [{"question": "why ?", "answer": answer}])
    monkeypatch.setattr("megadistill.prepare.refine.similarity.SentenceEncoder", SentenceEncoder)
    monkeypatch.setattr("megadistill.prepare.refine.rewriting.response_text", lambda *_: train)
    summary = world.run(filter={"encoder": str(small_models[1])}, shards={"count": 1})
    assert summary["kept_original"] == {"encoder_cannot_read": 1}
    assert world.refined()[0]["answer"] == answer
