"""A pool has the rows and turns that are meant for training, with the right answers."""

import json
import zipfile

import datasets
import openpyxl
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from megadistill.config.data import DataConfig, DatasetSource, FileSource, PoolConfig
from megadistill.config.refine import InputConfig
from megadistill.config.rows import RowConfig
from megadistill.data.pools import make_pools
from megadistill.data.readers import columnar
from megadistill.data.readers.files import BadRowError, read_rows
from megadistill.data.rows.conversion import to_record
from megadistill.data.sources import for_split, read_pool
from megadistill.launch.rundir import RunDir
from megadistill.migrations.files.migration import migrate
from megadistill.migrations.files.stored_reading import source_as_begun
from megadistill.trainer.pools import read_pools
from tests.data.test_layouts import ASK, HELLO, HI, HIGH, turn, write
from tests.helpers.chat_templates import chat_tokenizer
from tests.helpers.tiny import camopd_tree, make_config


def prompts(source, **pool):
    return [record.question for record in read_pool(PoolConfig(sources=[source], **pool))]


def folder(tmp_path, names):
    """Write files whose one prompt is their name."""
    for name in names.split():
        file = tmp_path / "rows" / f"{name}.jsonl"
        file.parent.mkdir(parents=True, exist_ok=True)
        write(file, {"prompt": name})
    return tmp_path / "rows"


@pytest.mark.parametrize(
    ("names", "trained", "tested"),
    [
        ("train test validation", "train", "test"),
        ("train dev", "train", "dev"),
        ("latest contest Test_Set", "contest latest", "Test_Set"),
        ("qa qa.val", "qa", "qa.val"),
        ("qa held-out", "qa", "held-out"),
        ("medqaTrain medqaTest", "medqaTrain", "medqaTest"),
        ("qa_training qa_testing", "qa_training", "qa_testing"),
        ("blood_test_train blood_test_eval", "blood_test_train", "blood_test_eval"),
        ("train-00000-of-00001 testset2", "train-00000-of-00001", "testset2"),
        ("train/blood_test test/a", "train/blood_test", "test/a"),
        ("blood_tests imaging", "blood_tests imaging", "blood_tests imaging"),
        ("train exam", "exam train", "exam"),
        ("train notes qa_testing", "notes train", "qa_testing"),
        ("training_questions evaluation_prompts", "training_questions", "evaluation_prompts"),
        ("train-0-of-1-a1f3 evaluation-0-of-1-c9d", "train-0-of-1-a1f3", "evaluation-0-of-1-c9d"),
        ("训练集 测试集", "训练集", "测试集"),
        ("arm_training diet eye_tests", *["arm_training diet eye_tests"] * 2),
    ],
)
def test_training_and_evaluation_read_their_own_files(tmp_path, names, trained, tested):
    path = folder(tmp_path, names)
    source = FileSource(path=f"{path}/*/*" if "/" in names else str(path))
    assert prompts(source) == trained.split()
    assert prompts(for_split(source, "test")) == tested.split()


def test_a_heldout_pool_prefers_the_validation_file(tmp_path):
    source = FileSource(path=str(folder(tmp_path, "train valid test")))
    assert prompts(source, heldout=True) == ["valid"]


@pytest.mark.parametrize("path", ["test.jsonl", "test*", "*/test.jsonl"])
def test_a_test_file_that_is_named_is_read(tmp_path, path):
    rows = folder(tmp_path, "train test")
    base = tmp_path if "/" in path else rows
    assert prompts(FileSource(path=f"{base}/{path}")) == ["test"]


@pytest.mark.parametrize("names", ["test", "dev test", "blood_test imaging leg_training"])
def test_a_folder_without_clear_training_files_is_an_error(tmp_path, names):
    path = str(folder(tmp_path, names))
    with pytest.raises(ValueError, match="all_splits"):
        prompts(FileSource(path=path))
    assert prompts(FileSource(path=path, all_splits=True)) == names.split()


@pytest.mark.parametrize(
    "mark",
    [
        lambda value: {"split": value},
        lambda value: {"Data Split": value.upper()},
        lambda value: {"set": value},
        lambda value: {"extra_info": {"split": value}},
    ],
)
def test_rows_that_a_column_marks_as_another_split_are_left_out(tmp_path, mark):
    def source(*values):
        rows = ({"prompt": value, **mark(value)} for value in values)
        return FileSource(path=write(tmp_path / "rows.jsonl", *rows))

    mixed = source("test", "train", "dev", "chat")
    assert prompts(mixed) == ["train", "chat"]
    assert prompts(for_split(mixed, "test")) == ["test"]
    assert prompts(mixed, heldout=True) == ["dev"]
    assert prompts(source("test", "test")) == ["test", "test"]
    with pytest.raises(ValueError, match="where"):
        prompts(source("test", "dev"))


def test_columns_that_name_topics_drop_nothing(tmp_path):
    topics = ["blood test", "web development", "latest", ""]
    rows = ({"prompt": f"On {name}", "subset": name, "category": "test"} for name in topics)
    assert len(prompts(FileSource(path=write(tmp_path / "rows.jsonl", *rows)))) == 4


@pytest.mark.parametrize(
    ("values", "kept"),
    [("development marketing testing", 3), ("training other testing", 2), ("math test", 1)],
)
def test_an_everyday_word_among_topics_is_no_split(tmp_path, values, kept):
    rows = ({"prompt": value, "subset": value} for value in values.split())
    assert prompts(FileSource(path=write(tmp_path / "rows.jsonl", *rows))) == values.split()[:kept]


def test_choosing_a_topic_still_leaves_out_its_test_rows(tmp_path):
    rows = ({"prompt": split, "subset": "math", "split": split} for split in ("test", "train"))
    source = FileSource(path=write(tmp_path / "rows.jsonl", *rows), where={"subset": "math"})
    assert prompts(source) == ["train"]


@pytest.mark.parametrize(("no", "yes"), [("False", "True"), ("0", "1"), ("", "yes")])
def test_a_row_that_is_flagged_as_test_data_is_not_trained_on(tmp_path, no, yes):
    (tmp_path / "rows.csv").write_text(f"prompt,Is Test\nexam,{yes}\nlesson,{no}\n")
    assert prompts(FileSource(path=str(tmp_path / "rows.csv"))) == ["lesson"]


def test_a_dataset_with_a_split_column_is_not_evaluated_on_its_training_rows(tmp_path):
    rows = [{"prompt": split, "split": split} for split in ("train", "dev", "test")]
    datasets.Dataset.from_list(rows).save_to_disk(tmp_path)
    source = DatasetSource(path=str(tmp_path))
    assert prompts(for_split(source, "test")) == ["test"]
    assert prompts(source, heldout=True) == ["dev"]
    assert prompts(source) == ["train"]


def test_a_dataset_with_usual_split_names_gives_the_split_that_is_asked_for(tmp_path):
    path = str(folder(tmp_path, "train test"))
    assert prompts(DatasetSource(path=path)) == ["train"]
    assert prompts(DatasetSource(path=path, split="test")) == ["test"]


def test_where_selects_a_split_and_prepared_rows_are_all_kept(tmp_path):
    rows = ({"prompt": name, "split": name, "part": "a"} for name in ("train", "heldout", "test"))
    path = write(tmp_path / "rows.jsonl", *rows)
    assert prompts(FileSource(path=path)) == ["train", "heldout"]
    assert prompts(FileSource(path=path, where={"split": "test"})) == ["test"]


def test_a_saved_dataset_with_only_a_test_split_is_not_trained_on(tmp_path):
    test = datasets.Dataset.from_list([{"prompt": "a"}])
    datasets.DatasetDict(test=test).save_to_disk(tmp_path / "exam")
    with pytest.raises(ValueError, match="all_splits"):
        prompts(FileSource(path=str(tmp_path / "exam")))
    assert prompts(FileSource(path=str(tmp_path / "exam" / "test"))) == ["a"]


@pytest.mark.parametrize("is_archive", [False, True])
def test_a_dataset_that_hides_a_test_file_in_its_train_split_is_an_error(tmp_path, is_archive):
    path = folder(tmp_path, "qa holdout")
    if is_archive:
        with zipfile.ZipFile(path / "all.zip", "w") as archive:
            for file in sorted(path.glob("*.jsonl")):
                archive.write(file, file.name)
                file.unlink()
    with pytest.raises(ValueError, match=r"holdout\.jsonl"):
        prompts(DatasetSource(path=str(path)))


def test_a_workbooks_test_sheet_is_not_chosen_over_its_train_sheet(tmp_path):
    book = openpyxl.Workbook()
    for title, header in (("Train", "Frage"), ("Test", "prompt")):
        sheet = book.create_sheet(title)
        sheet.append([header])
        sheet.append(["Why?"])
    book.save(tmp_path / "rows.xlsx")
    with pytest.raises(ValueError, match="'Train', 'Test'"):
        prompts(FileSource(path=str(tmp_path / "rows.xlsx")))


@pytest.mark.parametrize(("number", "expected"), [(7, ["test", "train"]), (8, ["train"])])
def test_work_that_version_0_7_began_keeps_its_rows(tmp_path, number, expected):
    source = FileSource(path=str(folder(tmp_path, "train test")))
    (tmp_path / "config.yaml").touch()
    (tmp_path / "FORMAT").write_text(f"{number}\n")
    migrate(tmp_path)
    assert prompts(source_as_begun(source, tmp_path)) == expected


@pytest.mark.parametrize(("step", "expected"), [(0, ["train"]), (2, ["test", "train"])])
def test_only_a_run_that_has_trained_on_a_test_file_keeps_it(
    tmp_path, monkeypatch, caplog, step, expected
):
    monkeypatch.chdir(tmp_path)
    pool = {"sources": [{"kind": "file", "path": str(folder(tmp_path, "train test"))}]}
    data = {"pools": {"general": pool, "medical": pool}, "heldout_fraction": 0}
    config = make_config(camopd_tree() | {"data": data})
    run = RunDir.of(config)
    run.create(config)
    run.write_progress({"step": step})
    (run.path / "FORMAT").write_text("7\n")
    pool = read_pools(config, chat_tokenizer("qwen3"))["general"]
    assert [prompt.messages[0]["content"] for prompt in pool.train] == expected
    assert ("still trains" in caplog.text) == bool(step)


CALL = turn("assistant", "", tool_calls=[{"function": {"name": "gauge", "arguments": {}}}])
CHAT = [HI, HELLO, ASK, CALL, turn("tool", "7.1"), HIGH]


def pool_of(tmp_path, chats, family="qwen3", turns=None, heldout=0, **options):
    path = write(tmp_path / "chats.jsonl", *({"messages": chat} for chat in chats))
    pools = {"p": PoolConfig(sources=[FileSource(path=path)], turns=turns)}
    config = DataConfig(pools=pools, heldout_fraction=heldout)
    return make_pools(config, chat_tokenizer(family), 0, pools, max_answered=9999, **options)["p"]


@pytest.mark.parametrize(
    ("turns", "answered", "lengths"),
    [(None, ["p"], [1, 3, 5]), (None, [], [5]), ("last_unless_weighted", ["p"], [5])],
)
def test_every_turn_is_used_wherever_answers_are_trained(tmp_path, turns, answered, lengths):
    pool = pool_of(tmp_path, [CHAT], turns=turns, answered=answered)
    assert [len(prompt.messages) for prompt in pool.train] == lengths


def test_a_chat_is_held_out_whole_and_as_with_its_last_turn(tmp_path):
    chats = [[turn("user", f"Hi {number}"), *CHAT[1:]] for number in range(20)]
    every, last = (
        pool_of(tmp_path, chats, turns=turns, heldout=0.5, answered=["p"])
        for turns in (None, "last")
    )
    for side in ("train", "heldout"):
        names = [prompt.id.partition("::")[0] for prompt in getattr(every, side)]
        assert names == [prompt.id for prompt in getattr(last, side) for _ in range(3)] != []


def test_tool_calls_that_the_template_omits_stop_the_default(tmp_path):
    with pytest.raises(ValueError, match=r"data\.pools\.p\.turns=all"):
        pool_of(tmp_path, [CHAT], "gemma", answered=["p"])
    (prompt,) = pool_of(tmp_path, [CHAT], "gemma", "all", answered=["p"]).train
    assert prompt.answer == HELLO["content"]
    assert len(pool_of(tmp_path, [CHAT], "gemma").train) == 1  # Nothing is trained on here.


def test_a_turn_with_a_masked_part_is_not_trained_on(tmp_path):
    parts = [{"type": "text", "text": "Quoted.", "loss": False}, {"type": "text", "text": "Own."}]
    pool = pool_of(tmp_path, [[HI, turn("assistant", parts), ASK, HIGH]], answered=["p"])
    assert [prompt.answer for prompt in pool.train] == [HIGH["content"]]


def test_a_failed_rollout_is_not_trained_on(tmp_path):
    rollout = {"responses_create_params": {"input": [ASK]}, "response": {"output": [HIGH]}}
    path = write(tmp_path / "rows.jsonl", rollout | {"reward": 1}, rollout | {"reward": 0})
    records = read_pool(PoolConfig(sources=[FileSource(path=path)]))
    assert [record.answer for record in records] == [HIGH["content"], None]


def as_tags(text):
    return "".join(chr(0xE0000 + ord(letter)) for letter in text)


@pytest.mark.parametrize(
    ("text", "is_kept"),
    [
        (as_tags("Take 500 mg."), False),
        ("\u200b\u200c\u200c\u200b" * 4, False),
        ("\U000e0141\U000e0152\U000e0163", False),
        ("\u0645\u06cc\u200c\u0631\u0648\u0645", True),  # Persian
        ("\u0dc1\u0dca\u200d\u0dbb\u0dd3", True),  # Sinhala
        ("\u1781\u17d2\u1789\u17bb\u17c6\u200b\u1791\u17c5", True),  # Khmer
        ("\u845b\U000e0100", True),  # A variant of a kanji
        ("\u2764\ufe0f\u200d\U0001f525", True),  # A heart on fire
        (f"\U0001f3f4{as_tags('gbsct')}\U000e007f", True),  # The flag of Scotland
    ],
)
def test_invisible_messages_are_removed_but_joiners_stay(tmp_path, text, is_kept):
    row = {"prompt": f"Dose?{text}", "response": f"5 mg.{text}"}
    source = FileSource(path=write(tmp_path / "rows.jsonl", row))
    (record,) = read_pool(PoolConfig(sources=[source]))
    assert (record.question, record.answer) == (f"Dose?{text * is_kept}", f"5 mg.{text * is_kept}")


@pytest.mark.parametrize(("value", "prefill"), [("Sure,", "Sure,"), (True, ""), (12.5, "")])
def test_only_text_in_a_prefill_column_is_a_prefill(tmp_path, value, prefill):
    source = FileSource(path=write(tmp_path / "rows.jsonl", {"prompt": "Hi", "prefill": value}))
    (record,) = read_pool(PoolConfig(sources=[source]))
    assert record.prefill == prefill


def choice_rows(tmp_path, kind, numbers):
    options = {"opa": "w", "opb": "x", "opc": "y", "opd": "z"}
    rows = (
        {"question": "Which?", **options, "cop": number}
        if kind == "medmcqa"
        else {"question": "Which?", "options": list(options.values()), "answer": str(number)}
        for number in numbers
    )
    write(tmp_path / "rows.jsonl", *rows)
    return list(read_rows(tmp_path / "rows.jsonl"))


@pytest.mark.parametrize("kind", ["medmcqa", "choices"])
@pytest.mark.parametrize(
    ("numbers", "settings", "needed"),
    [
        ([1, 2, 3, 4], {}, 1),
        ([1, 2, 3, 4], {"unlabeled": (4,)}, 1),
        ([1, 2, 3, 0], {"letters_from": 1}, 0),
        ([1, *[0] * 20, *[4] * 10], {}, 1),
    ],
)
def test_answers_that_are_shifted_stop_at_the_first_row(tmp_path, kind, numbers, settings, needed):
    first, *_ = choice_rows(tmp_path, kind, numbers)
    with pytest.raises(ValueError, match=f"letters_from: {needed}") as error:
        to_record(first, RowConfig(format=kind, numbered=kind == "choices", **settings))
    assert not isinstance(error.value, BadRowError)  # `prepare` and `refine` would skip the row.


def test_refinement_and_ground_truths_check_the_numbering_too(tmp_path):
    first, _ = choice_rows(tmp_path, "medmcqa", [1, 4])
    with pytest.raises(ValueError, match="letters_from: 1"):
        to_record(first, InputConfig(path=first.source, format="medmcqa"))
    row = {"prompt": "Which?", "reward_model": {"ground_truth": 2, "choices": ["x", "y"]}}
    with pytest.raises(ValueError, match=r"reward_model\.choices"):
        prompts(FileSource(path=write(tmp_path / "verl.jsonl", row)))


def test_one_stray_answer_is_only_a_bad_row(tmp_path):
    first, *_, last = choice_rows(tmp_path, "medmcqa", [1, 0, 0, 4])
    assert to_record(first, RowConfig(format="medmcqa")).answer == "B. x"
    with pytest.raises(BadRowError):
        to_record(last, RowConfig(format="medmcqa"))


def test_a_large_row_group_is_read_in_few_batches(tmp_path, monkeypatch):
    texts = [json.dumps(number) for number in range(20_000)]
    pq.write_table(pa.table({"prompt": texts}), tmp_path / "rows.parquet")
    batches = []
    read = pq.ParquetFile.iter_batches

    def counted(*arguments, **options):
        batches.extend(read(*arguments, **options))
        return batches

    monkeypatch.setattr(pq.ParquetFile, "iter_batches", counted)
    rows = read_rows(tmp_path / "rows.parquet", wanted={1, 1251, 20_000})
    assert [row.values["prompt"] for row in rows] == ["0", "1250", "19999"]
    assert len(batches) <= columnar.MAX_BATCHES
