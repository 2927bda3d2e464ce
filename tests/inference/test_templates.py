"""Template files."""

from pathlib import Path

import pytest

from megadistill.inference import templates
from megadistill.inference.templates import load_template


def test_values_are_substituted_verbatim(tmp_path: Path) -> None:
    file = tmp_path / "t.txt"
    file.write_text("=== system ===\nBe {brief}.\n=== user ===\n{question}: {answer}\n")
    template = load_template(str(file), ("question", "answer"))
    filled = template.fill({"question": "{answer}", "answer": r"\1 {question} %s"})
    assert [turn["content"] for turn in filled] == ["Be {brief}.", r"{answer}: \1 {question} %s"]
    assert [turn["role"] for turn in filled] == ["system", "user"]
    before = template.hash
    file.write_text(file.read_text() + " ")
    assert load_template(str(file), ("question",)).hash != before


def test_invalid_templates_are_reported(tmp_path: Path) -> None:
    file = tmp_path / "t.txt"
    file.write_text("{question}")
    with pytest.raises(ValueError, match=r"t.txt: .*=== user ==="):
        load_template(str(file), ("question",))
    file.write_text("=== user ===\n{question}")
    with pytest.raises(ValueError, match=r"t.txt: .*\{answer\}"):
        load_template(str(file), ("question", "answer"))
    file.write_text("=== System ===\nBe brief.\n=== user ===\n{question}")
    with pytest.raises(ValueError, match=r"t.txt: .*=== System ==="):
        load_template(str(file), ("question",))


def test_a_byte_order_mark_does_not_hide_the_first_turn(tmp_path: Path) -> None:
    file = tmp_path / "t.txt"
    file.write_text("=== system ===\nBe brief.\n=== user ===\n{question}", encoding="utf-8-sig")
    assert len(load_template(str(file), ("question",)).turns) == 2


@pytest.mark.parametrize("name", ["rewrite-v1", "rewrite-maths-v1", "fuse-v1", "judge-v1"])
def test_all_packaged_templates_load(name: str) -> None:
    names = {
        "fuse": ("question", "answer", "rewrite"),
        "judge": ("question", "answer", "candidate"),
    }
    needed = names.get(name.partition("-")[0], ("question", "answer"))
    template = load_template(f"packaged:{name}", needed)
    assert template.name == name
    assert len(template.hash) == 16
    files = (Path(templates.__file__).parent / "templates").glob("*.txt")
    assert name in {file.stem for file in files}
