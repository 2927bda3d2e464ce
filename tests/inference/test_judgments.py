"""Scores and decisions, in the forms in which judges write them."""

import pytest

from megadistill.inference.judgments import read_decision, read_score


@pytest.mark.parametrize(
    "reply",
    [
        "Good.\n<score>0.8</score>",
        "<score>**8/10**</score>",
        "<SCORE> 4 out of 5 </SCORE>",
        "<score>80%</score>",
        "<score>0,8</score>",
        "<score>0.8/1.0</score>",
        "<score>.8",
        "<score>0.1</score> On reflection: <score>0.8</score>",
        "<score>0.8</score>\nScore: 1",
        "Accuracy score: 1\n\n**Final Score:** 0.8\n\nStyle score: 0.5",
        "It omits one dose. Score: **8/10**.",
        "### Score\n\n0.8 (minor omissions)",
        "The score is $\\boxed{0.8}$.",
        '```json\n{"reason": "It omits one dose", "score": 0.8}\n```',
        "It omits one dose.\n\n**8/10**",
        "<unused94>thought\nMaybe <score>1</score>.<unused95>0.8",
    ],
)
def test_a_stated_score_is_read(reply):
    assert read_score(reply) == 0.8


@pytest.mark.parametrize(
    "reply",
    [
        "",
        "<score>your score</score>",
        "<score>8</score>",
        "<score>-0.5</score>",
        "<score>1/0</score>",
        "Score: 0.7-0.8",
        "Score: 1 means perfect",
        "Style score: 1",
        "It has these errors:\n1.",
        "It keeps 1 of the 3 facts, and the dose is 0.5",
        "<think>Probably <score>1</score></think>It is hard to say.",
        "<think>Probably <score>1</score>",
    ],
)
def test_a_number_that_is_not_the_score_is_not_read(reply):
    assert read_score(reply) is None


@pytest.mark.parametrize(
    ("reply", "decision"),
    [
        ("<decision>**Yes**.</decision>", True),
        ("<decision>yes</decision> No, wait. <decision>no</decision>", False),
        ("The doses agree.\n\n**Decision:** Yes", True),
        ("Yes, the drug is right, but the dose is not. Verdict: no.", False),
        ('{"decision": "no"}', False),
        ("Yes", None),
        ("<decision>yes or no</decision>", None),
        ("Verdict: no errors", None),
        ("Yes, the drug is right, but", None),
        ("The response says yes", None),
        ("<think><decision>yes</decision></think>Unclear.", None),
    ],
)
def test_only_a_stated_decision_is_read(reply, decision):
    assert read_decision(reply) is decision
