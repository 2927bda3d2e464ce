"""Code, links and formulas survive a rewrite exactly."""

import pytest

from megadistill.prepare.refine.literals import changed_literal

QUERY = "SELECT id FROM orders WHERE paid ORDER BY total DESC"
LOOP = "for x in xs:\n    f(x)\n    g(x)"


def fenced(code, mark="```"):
    return f"{mark}\n{code}\n{mark}"


@pytest.mark.parametrize("is_judged", [False, True])
@pytest.mark.parametrize(
    ("text", "answer", "reason"),
    [
        (fenced(QUERY.replace("DESC", "ASC")), fenced(QUERY), "other_code"),
        (fenced(f"{QUERY} OFFSET n", "~~~"), fenced(QUERY, "~~~"), "other_code"),
        (fenced(LOOP.replace("    g", "g")), fenced(LOOP), "other_code"),
        (f"{fenced('stop')}\n{fenced('go')}", f"{fenced('go')}\n{fenced('stop')}", "other_code"),
        ("Sort the orders.", f"Sort the orders.\n{fenced(QUERY)}", "other_code"),
        ("Run `git push`.", "Run `git pull`.", "other_code"),
        ("Run `make`, or `make clean`.", "Run `make`.", "other_code"),
        ("Call sorted.", "Call `sort`.", "other_code"),
        (f"Use this:\n```sql\n{QUERY}\n```", fenced(QUERY), None),
        ("1. Run:\n   ```\n   " + LOOP.replace("\n", "\n   ") + "\n   ```", fenced(LOOP), None),
        ("You run `make` there.", "Run make there.", None),
        ("See https://a.example/Faq.", "See https://a.example/faq.", "other_link"),
        ("See https://a.example/?q=yes.", "See https://a.example/?q=no.", "other_link"),
        ("See the site.", "See www.site.example.", "other_link"),
        ("Rest. See https://a.example.", "Rest.", "other_link"),
        ("Write to sales@a.example.", "Write to help@a.example.", "other_link"),
        ("See [the guide](setup).", "See [the guide](install).", "other_link"),
        ("Edit /etc/hostname.", "Edit /etc/hosts.", "other_link"),
        ("Edit setup.cfg.", "Edit setup.py.", "other_link"),
        ("请访问https://a.example/b。", "请访问https://a.example/a。", "other_link"),
        ("It is [here](https://a.example/a).", "See https://a.example/a, please.", None),
        ("It is on asked.example.", "It is there.", None),
        ("Rest and/or drink, e.g. tea.", "Rest or drink (in the U.S., tea).", None),
    ],
)
def test_marked_code_and_links_must_be_equal(text, answer, reason, is_judged):
    assert changed_literal(text, answer, "Is it on asked.example?", is_judged=is_judged) == reason


@pytest.mark.parametrize(
    ("text", "answer", "reason"),
    [
        (QUERY.replace("DESC", "ASC"), QUERY, "other_code"),
        (LOOP.replace("    g", "g"), LOOP, "other_code"),
        ("Pass --hard to it.", "Pass --soft to it.", "other_code"),
        ("Raise min_size.", "Raise max_size.", "other_code"),
        ("Take vitamin B6.", "Take vitamin B12.", "other_code"),
        ("Keep those with age < 50.", "Keep those with age >= 50.", "other_code"),
        ("So x = a + b.", "So x = a - b.", "other_code"),
        ("Emily Bronte wrote it.", "Charlotte Bronte wrote it.", "other_name"),
        ("It lies in Slovenia.", "It lies in Slovakia.", "other_name"),
        ("However, Slovakia has it.", "It lies in Slovakia.", None),
        ("Hence x=a+b.", "So x = a + b.", None),
        (fenced(QUERY), QUERY, None),
        ("She sold 48/2 = 24 clips.", "She sold 48/2 = <<48/2=24>>24 clips", None),
        ("## Care\n- **Rest** well\n- Drink *warm* tea", "Get a well-earned rest, and tea.", None),
    ],
)
def test_without_judges_unmarked_code_formulas_and_names_must_be_equal(text, answer, reason):
    assert changed_literal(text, answer, "", is_judged=False) == reason
    assert changed_literal(text, answer, "", is_judged=True) is None
