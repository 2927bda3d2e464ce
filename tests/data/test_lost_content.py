"""Rows whose images or markup would be lost, and the folders from which a row may read images."""

import base64
import json

import datasets
import pytest

from megadistill.config import ConfigError, EvaluateConfig, parse
from megadistill.config.data import FileSource
from megadistill.config.refine import InputConfig
from megadistill.config.rows import RowConfig
from megadistill.data.images.store import store_image
from megadistill.data.readers.raw_rows import BadRowError, Row
from megadistill.data.rows.conversion import extra_columns
from megadistill.data.rows.unused import UnusedFields
from megadistill.data.sources import source_records
from megadistill.evaluate.requirements import check
from megadistill.prepare.cleaning import read_record
from megadistill.prepare.refine.records import read_records
from tests.data.test_images import PNG, encoded, questions, write_rows
from tests.helpers.image_models import picture

JPEG = encoded(picture(9, 7, seed=3), "JPEG")
ASKED = {"question": "What?", "answer": "Red."}


def chat(question, answer="Red."):
    turns = [{"role": "user", "content": question}, {"role": "assistant", "content": answer}]
    return {"messages": turns}


@pytest.fixture
def folder(tmp_path):
    folder = tmp_path / "data"
    (folder / "scans").mkdir(parents=True)
    (tmp_path / "private").mkdir()
    for name in ("data/b.jfif", "data/scans/0001", "private/b.jpg"):
        (tmp_path / name).write_bytes(JPEG)
    (folder / "talk.wav").touch()
    (folder / "notes").write_text("BMI: 22")
    return folder


@pytest.mark.parametrize(
    "field", [{"figure": "b.jfif"}, {"path": "scans/0001"}, {"image": ["scans/0001"]}]
)
def test_the_only_field_that_names_an_image_is_read_whatever_it_is_called(field, folder):
    assert questions(write_rows(folder, ASKED | field)) == [f"{store_image(JPEG)}What?"]


@pytest.mark.parametrize(
    ("fields", "name"),
    [
        ({"url": "https://a.invalid/b.JPG?w=9"}, "url"),
        ({"image_url": "https://a.invalid/7"}, "image_url"),
        ({"link": "s3://scans/7.png"}, "link"),
        ({"link": "https://a.invalid/media/7?format=jpg"}, "link"),
        ({"Figure_path": "elsewhere.jpg"}, "Figure_path"),
        ({"meta": {"views": [{"file": "scans/0001"}]}}, "meta.views.file"),
        ({"meta": '{"view": "b.jfif"}'}, "meta.view"),
        ({"blob": base64.b64encode(encoded(picture(9, 9), "WEBP")).decode()}, "blob"),
        ({"blob": ["data:image/svg+xml,<svg/>"]}, "blob"),
        ({"image": "a.png", "lateral": "b.jfif"}, "lateral"),
        ({"clip": "talk.wav"}, "clip"),
        ({"messages": [{"role": "user", "content": "?", "images": ["a.png"]}]}, "messages.images"),
        ({"messages": [{"from": "human", "value": "?", "view": "a.png"}]}, "messages.view"),
        ({"messages": '[{"role": "user", "content": "?", "view": "a.png"}]'}, "messages.view"),
        ({"messages": [{"human": "?", "assistant": "!", "view": "a.png"}]}, "messages.view"),
        ({"views": "a.png, b.jfif"}, "views"),
    ],
)
def test_an_unread_image_stops_the_command_unless_it_is_ignored(fields, name, folder):
    file = write_rows(folder, ASKED, ASKED | fields)
    with pytest.raises(ValueError, match=rf"rows.jsonl: row 2 .*`ignore: \[{name}\]`"):
        questions(file)
    assert len(questions(file, ignore=[name])) == len(questions(file, images=[])) == 2
    lenient = FileSource(path=str(file)).as_lenient()
    assert len(list(source_records(lenient, "key", reads_images=True))) == 2


@pytest.mark.parametrize("value", [JPEG, {"pages": [{"bytes": JPEG}]}, "https://a.invalid/b.jpg"])
def test_a_command_that_reads_no_images_refuses_them_in_any_field(value):
    row = Row(source="rows.parquet", stem="rows", number=1, content=ASKED | {"extra": value})
    with pytest.raises(BadRowError, match=r"'extra.*[Oo]nly training"):
        read_record(row, RowConfig(), "", answered=True, unused=UnusedFields("key"))


@pytest.mark.parametrize(
    "fields",
    [
        {"url": "https://a.invalid/buoys.html", "image_id": 7, "doc": "notes", "dir": "scans"},
        {"url": "https://a.invalid/wiki/File:Buoy.jpg", "image_license": "https://a.invalid/by"},
        {"hint": "Save the plot as plot.png", "hash": "ab12" * 16, "note": "data: none"},
        {"scores": {f"image_{'1' * 40}_v2": "v1.0"}},
        {"question": "Rename logo.png.", "files": ["logo.png"]},
        {"image": "a.png", "origin": {"path": "./a.png", "url": "https://a.invalid/a.jpg"}},
    ],
)
def test_metadata_passes(fields, folder):
    assert len(questions(write_rows(folder, ASKED | fields))) == 1


@pytest.mark.parametrize(
    ("row", "tag"),
    [
        (chat("<image>\nWhat is this HTML element?"), "<image>"),
        (chat("What does <image> show?"), "<image>"),
        (chat("What does the price tag in <image> say?"), "<image>"),
        (chat("Which element is shown in <image>?"), "<image>"),
        (chat("<image>\nReply in <answer></answer> tags."), "<image>"),
        (chat("(<image>./</image>)\nWhat?"), "<image>"),
        (chat("<video> what is he doing?"), "<video>"),
        (chat("Find it, in JSON format.", '[{"box": <bbox>}]'), "<bbox>"),
        (chat("Is <image 2> darker?"), "<image 2>"),
        (chat("<|image|>What?") | {"image": "a.png"}, "<|image|>"),
        (chat("<|vision_start|><|image_pad|><|vision_end|>What?"), "<|vision_start|>"),
        (chat("Picture 1: <img>https://a.invalid/b.jpg</img>\nWhat?"), "<img>"),
        (chat("What happens in <video>?"), "<video>"),
        (chat("Does <video> have a browser in it?") | {"video_id": "v7"}, "<video>"),
        (chat("Transcribe this: <audio>"), "<audio>"),
        (chat("![scan](a.png) What?"), "![scan](a.png)"),
        (chat("![](figures/missing.png)\nFind the angle."), "![](figures/missing.png)"),
        (chat("Find the angle. ![](https://a.invalid/b.png)"), "![](https://a.invalid/b.png)"),
        (chat('<img src="a.png"> What?'), '<img src="a.png"'),
        (chat("Where is the buoy?", "At <bbox>."), "<bbox>"),
        (chat("Find the element <ref-object>.") | {"objects": {"ref": ["OK"]}}, "<ref-object>"),
        (chat("Where is it?", "At <point>.") | {"points": [[3, 4]]}, "<point>"),
        (chat("Sum up {passage} briefly.") | {"passage": "The tide is high."}, "{passage}"),
    ],
)
def test_unfilled_markup_stops_the_command_unless_placeholders_settle_it(row, tag, folder):
    file = write_rows(folder, row)
    with pytest.raises(ValueError, match=r"rows\.jsonl: row 1 .*`placeholders`") as error:
        questions(file)
    assert f"has {tag} " in str(error.value)
    if "vision" not in tag:
        assert len(questions(file, placeholders={tag: tag})) == 1
    lenient = FileSource(path=str(file)).as_lenient()
    assert len(list(source_records(lenient, "key", reads_images=True))) == 1


@pytest.mark.parametrize(
    "row",
    [
        chat("What does the <video> tag do?") | {"video_id": "v7"},
        chat("Why does <video> stall on my phone?"),
        chat("<audio> has no sound. Why?"),
        chat("What is the difference between <audio> and <video>?"),
        chat("How do I sort a List<Image>?"),
        chat("What does <bbox> mean?"),
        chat('Why does print(f"a {part}") fail?') | {"part": "code"},
        chat("Fix this:\n```html\n<video>\n```"),
        chat("Fix this:\n<div>\n<img>\n</div>"),
        chat("<video>\n<source src='a.mp4'>\n</video>\nIs that right?"),
        chat("What is `<image>` for?") | {"image": None},
        chat("In LLaVA's prompts, what does <image> mean?"),
        chat("How do I start a container?", "Use docker run <image>."),
        chat("Which SVG element embeds a bitmap?", "<image>"),
        chat("Reply as <bbox>x, y</bbox>.", "<bbox>1, 2</bbox>"),
        chat("End with:\n<answer>") | {"extra_info": {"answer": [1, 2]}},
        chat("Name it as <title> by <author>.") | {"title": "Tides", "author": "Ada"},
        chat("How do I center an <img>?"),
        chat("Why is <Image> blurry in Next.js?"),
        chat("Why does std::vector<image> v; not compile?"),
        chat('Why does print(f"Hello {name}") fail?') | {"name": "Ada Lovelace"},
        chat("Why does import { source } from 'x' fail?") | {"source": "Stack Overflow"},
        chat("Why is <h1>Hi {{ title }}</h1> empty?") | {"title": "Empty heading"},
        chat("How do I run git push <tag> again?") | {"tags": ["git", "cli"]},
        chat("Why does <video> stall?") | {"has_video": False},
        chat(r"Set \begin{table} in bold.") | {"table": "A"},
    ],
)
def test_text_that_mentions_markup_passes(row, folder):
    assert questions(write_rows(folder, row)) == [row["messages"][0]["content"]]


@pytest.mark.parametrize("fields", [{"view": "a.png"}, {"question": "<image>\nWhat?"}])
def test_refinement_stops_instead_of_skipping_the_row(fields, folder):
    config = InputConfig(
        path=str(write_rows(folder, {"question": "Why?", "answer": "So."}, ASKED | fields))
    )
    with pytest.raises(ValueError, match=r"rows\.jsonl: row 2"):
        read_records(config)
    assert len(read_records(config.as_lenient())[0]) == 2


def test_a_numbered_tag_in_code_is_not_an_image_reference(folder):
    row = chat("Why does `<Image1>` fail?") | {"image": "a.png"}
    assert questions(write_rows(folder, row)) == [f"{store_image(PNG)}Why does `<Image1>` fail?"]


def test_a_mentioned_placeholder_is_no_place_for_an_image(folder):
    row = chat("<image>What is `<image>`?", "![Figure](<image>)") | {"image": "a.png"}
    assert questions(write_rows(folder, row)) == [f"{store_image(PNG)}What is `<image>`?"]


def test_markup_that_was_accepted_is_accepted_in_the_rows_that_we_write(folder):
    file = write_rows(folder, chat("<video>"))
    (record,) = source_records(FileSource(path=str(file), placeholders={"<video>": "<video>"}), "k")
    written = {"messages": record.conversation, **extra_columns(record)}
    assert questions(write_rows(folder, written)) == ["<video>"]


def test_the_images_of_all_named_fields_are_shown_in_order(folder):
    images = {"left": "a.png", "middle": None, "right": "b.jfif"}
    choice = {"question": "Is <image 3> redder?", "options": ["Yes", "No, <image 1> is"]}
    first, second = store_image(PNG), store_image(JPEG)
    file = write_rows(folder, ASKED | images)
    assert questions(file, images=list(images)) == [f"{first}{second}What?"]
    file = write_rows(folder, choice | images)
    (numbered,) = questions(file, images=list(images), options="options")
    assert numbered.startswith(f"image 1: {first}\nimage 3: {second}\nIs image 3 redder?")
    assert "B. No, image 1 is" in numbered
    with pytest.raises(ValueError, match=r"refers to image 3.*`images`"):
        questions(file, images=["left", "right"])


@pytest.mark.parametrize(
    "path",
    [
        "../private/b.jpg",
        "~/private/b.jpg",
        "{}/private/b.jpg",
        "private/b.jpg",
        "file://{}/private/b.jpg",
        "link.jpg",
        "linked/b.jpg",
        "linked/../private/b.jpg",
    ],
)
def test_a_row_reads_outside_its_folder_only_below_a_named_root(path, folder, monkeypatch):
    home = folder.parent
    monkeypatch.setenv("HOME", str(home))
    monkeypatch.chdir(home)
    (folder / "link.jpg").symlink_to(home / "private/b.jpg")
    (folder / "linked").symlink_to(home / "private")
    file = write_rows(folder, ASKED | {"image": path.format(home)})
    with pytest.raises(ValueError, match=r"row 1 .*not below.*`image_root`"):
        questions(file)
    expected = [f"{store_image(JPEG)}What?"]
    assert questions(file, image_root="~/private") == expected
    lenient = FileSource(path=str(file), row=RowConfig()).as_lenient()
    assert [one.question for one in source_records(lenient, reads_images=True)] == expected


def test_paths_start_at_the_image_root(folder):
    file = write_rows(folder, ASKED | {"image": "b.jpg"})
    with pytest.raises(ValueError, match=r"no such file.*`image_root`"):
        questions(file)
    roots = [str(folder / "scans"), str(folder.parent / "private")]
    assert questions(file, image_root=roots) == [f"{store_image(JPEG)}What?"]


@pytest.mark.parametrize("store", ["hub/datasets--org--name/blobs", "hub/blobs/ab", "private"])
def test_a_snapshot_may_link_only_to_the_blobs_of_its_cache(store, tmp_path):
    snapshot = tmp_path / "hub/datasets--org--name/snapshots/abc"
    for one in (tmp_path / store, snapshot / "data", snapshot / "images"):
        one.mkdir(parents=True)
    (tmp_path / store / "ab12").write_bytes(JPEG)
    (snapshot / "images/b.jpg").symlink_to(tmp_path / store / "ab12")
    file = write_rows(snapshot / "data", ASKED | {"image": "images/b.jpg"})
    if store == "private":
        with pytest.raises(ValueError, match="not below"):
            questions(file)
    else:
        assert questions(file) == [f"{store_image(JPEG)}What?"]


def test_a_dataset_reads_the_images_in_its_directory(folder, monkeypatch):
    monkeypatch.setattr(datasets.config, "HF_DATASETS_CACHE", folder.parent / "cache")
    for number in range(3):
        (folder / f"scans/{number}.png").write_bytes(PNG)
    (folder / "scans/0001").unlink()
    rows = (json.dumps(ASKED | {"file_name": f"{number}.png"}) for number in range(3))
    (folder / "scans/metadata.jsonl").write_text("\n".join(rows))
    assert questions(folder / "scans", kind="dataset") == [f"{store_image(PNG)}What?"] * 3


@pytest.mark.parametrize("kind", ["token_f1", "medqa"])
@pytest.mark.parametrize(
    ("fields", "setting"),
    [
        ({"image": "../private/b.jpg"}, "image_root"),
        ({"view": "https://a.invalid/b.jpg"}, "ignore"),
        ({"question": "<image>\nWhat?"}, "placeholders"),
    ],
)
def test_an_evaluation_stops_too(kind, fields, setting, folder):
    file = write_rows(folder, ASKED | {"options": ["Red.", "Blue."], "label": "A"} | fields)
    system = {"kind": "endpoint", "base_url": "http://127.0.0.1:9/v1", "model": "m"}
    tree = {"name": "e", "systems": {"one": system}, "benchmarks": {kind: {"path": str(file)}}}
    with pytest.raises(ConfigError, match=f"row 1 .*`{setting}"):
        check(parse(EvaluateConfig, tree | {"runs_dir": str(folder)}))
