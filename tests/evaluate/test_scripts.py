"""The matching rules on text in several scripts. All texts are model-written."""

# ruff: noqa: RUF001 - the texts are in many scripts
import sys
import unicodedata

import pytest

from megadistill.config.matching import MatchConfig
from megadistill.evaluate.answers.text import tokenize
from megadistill.evaluate.matching import score_answer


def score(kind, answer, reference):
    return score_answer(MatchConfig(kind=kind), answer, reference)


@pytest.mark.parametrize(
    ("text", "tokens"),
    [
        ("铜，Fe，Zn、Al；Ni：Sn", "铜 fe zn al ni sn"),
        ("DNA（RNA）？ATP！", "dna rna atp"),
        ("3，8和100，200", "3 8 和 100 200"),
        ("１２，５００円、３．５％、１０：３０", "12500 円 3.5 10:30"),
        ("1，000元", "1000 元"),
        ("温度：－５～３", "温 度 -5 3"),
        ("Ｃ＋＋／Ｃ＃", "c++ c#"),
        ("ﾃﾚﾋﾞ･PC､TV｡", "テ レ ビ pc tv"),
        ("서울，부산·대구,인천", "서울 부산 대구 인천"),
        ("\u200fمصر،لبنان؛٣٫٥؟", "مصر لبنان 3.5"),
        ("दिल्ली।मुंबई,१२,३४,५६७", "दिल्ली मुंबई 1234567"),
        ("๒๗ คน", "27 ค น"),
        ("«Да»,нет—Москва–Тверь", "да нет москва тверь"),
        ("said“yes”and didn’t", "said yes and didnt"),
        ("4,9 4~9 4*9 4=-9 4–9 4,900", "4 9 4 9 4 9 4 -9 4-9 4900"),
    ],
)
def test_punctuation_separates_words_but_not_the_parts_of_a_number(text, tokens):
    assert tokenize(text) == tokens.split()


def test_no_punctuation_or_symbol_of_unicode_joins_two_numbers():
    characters = map(chr, range(sys.maxunicode + 1))
    marks = [mark for mark in characters if unicodedata.category(mark)[0] in "PS"]
    assert [mark for mark in marks if tokenize(f"4{mark}9") == ["49"]] == []


@pytest.mark.parametrize("kind", ["exact_match", "token_f1", "numeric"])
def test_the_digits_of_every_script_have_their_value(kind):
    zeros = [code for code in range(0x20000) if unicodedata.decimal(chr(code), None) == 0]
    for text in (chr(zero + 4) + chr(zero + 9) for zero in zeros):
        assert (score(kind, text, "49"), score(kind, text, "94")) == (1, 0)


@pytest.mark.parametrize(
    ("answer", "reference"),
    [
        ("「東京」。", "東京"),
        ("हाँ।", "हाँ"),
        ("«Да».", "да"),
        ("\u202bنعم\u202c", "نعم"),
        ("ﻧﻌﻢ", "نعم"),
    ],
)
def test_exact_match_ignores_the_presentation_of_other_scripts(answer, reference):
    assert score("exact_match", answer, reference) == 1


@pytest.mark.parametrize(
    ("answer", "right", "wrong"),
    [
        ("先得到3，8才是结果", "8", "3.8"),
        ("答案是15，用了3步。", "15", "3"),
        ("答えは１２，５００円です。2回確認しました。", "12500", "2"),
        ("共3.5万元", "35000", "35"),
        ("3千万人", "30000000", "3000"),
        ("1万2,500円", "12500", "2500"),
        ("1억 2천5백만 원", "125000000", "5"),
        ("重3千克", "3", "3000"),
        ("答：3个苹果共15元。", "15", "3"),
        ("解答：3+4=7。\n7*2=14", "14", "7"),
        ("정답은 42입니다. 2번 확인했습니다.", "42", "2"),
        ("الجواب: ١٬٢٥٠٫٥", "1250.5", "5"),
        ("٥٠٪", "0.5", "5"),
        ("उत्तर: ४२। इसमें २ चरण लगे।", "42", "2"),
        ("คำตอบคือ ๔๒ ใช้ ๒ ขั้นตอน", "42", "2"),
        ("Ответ: 3,5 кг. Проверено 2 раза.", "3.5", "2"),
        ("<answer>81</answer> That took 2 steps.", "81", "2"),
    ],
)
def test_numeric_finds_the_result_in_other_scripts(answer, right, wrong):
    assert (score("numeric", answer, right), score("numeric", answer, wrong)) == (1, 0)
