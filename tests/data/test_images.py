"""Rows with images: their layouts, their errors, and their tokens against transformers'."""

import base64
import io
import json
import shutil
import struct
import zlib
from dataclasses import replace
from unittest import mock

import datasets
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from PIL import Image
from transformers import AutoProcessor

from megadistill.config import parse
from megadistill.config.data import DataConfig, FileSource, PoolConfig
from megadistill.config.inference import ServedConfig
from megadistill.config.teacher_context import ColumnContext, LastTurnContext
from megadistill.data.images import store
from megadistill.data.images.processing import image_processor, served_image_limit
from megadistill.data.images.store import MARKER, load_image, store_image
from megadistill.data.images.token_ids import decode_around_images, find_images, image_ids
from megadistill.data.pools import make_pools
from megadistill.data.rows.conversion import to_record
from megadistill.data.sources import read_pool, source_records, source_rows
from megadistill.data.tokens.teacher_prompt import in_context
from megadistill.data.tokens.tokenizer import read_tokenizer
from megadistill.evaluate.benchmarks import read_items
from megadistill.inference.openai_format import openai_messages
from megadistill.migrations.files.stored_reading import source_as_begun
from megadistill.migrations.settings.kept_defaults import KEPT_DEFAULTS
from megadistill.models.convert.hf_files import copy_auxiliary_files, limit_images
from tests.helpers.image_models import (
    FAMILIES,
    MAX_TOKENS,
    picture,
    reference_inputs,
    save_image_model,
    write_chats,
)
from tests.helpers.tiny import make_prompt


def encoded(image, kind="PNG", **options):
    stream = io.BytesIO()
    image.save(stream, kind, **options)
    return stream.getvalue()


PNG = encoded(picture(12, 8))
BASE64 = base64.b64encode(PNG).decode()
PAGES = encoded(picture(4, 4), "TIFF", save_all=True, append_images=[picture(4, 4, seed=1)])
DEEP_RGB = PNG[:24] + b"\x10" + PNG[25:29]  # Its header declares 16 bits.
DEEP_RGB += zlib.crc32(DEEP_RGB[12:]).to_bytes(4) + PNG[33:]
FRAMES = encoded(picture(4, 4), "GIF", save_all=True, append_images=[picture(4, 4, 1)], duration=9)
CUT_FRAMES = FRAMES[: FRAMES.rindex(b"!\xf9") + 1]  # It ends inside the second frame's header.
QUESTION = {"type": "text", "text": "What?"}
ROLES = ("user", "assistant") * 2
HINT = {"hint": {"messages": [{"role": "user", "content": "It is red: <image>"}], "tools": []}}


def user(*parts):
    return {"messages": [{"role": "user", "content": list(parts)}]}


def questions(path, **source):
    pool = parse(PoolConfig, {"sources": [{"kind": "file", "path": str(path), **source}]})
    return [record.messages[-1]["content"] for record in read_pool(pool)]


def write_rows(folder, *rows):
    (folder / "a.png").write_bytes(PNG)
    file = folder / "rows.jsonl"
    file.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return file


@pytest.fixture(scope="module", params=FAMILIES)
def family(request):
    return request.param


@pytest.fixture(scope="module")
def model(family, tmp_path_factory):
    return save_image_model(family, tmp_path_factory.mktemp(family))


def pool_of(file, model, **data):
    pools = {"p": {"sources": [{"kind": "file", "path": str(file)}]}}
    tree = {"pools": pools, "heldout_fraction": 0, "max_image_tokens": MAX_TOKENS, **data}
    return make_pools(parse(DataConfig, tree), read_tokenizer(model), 0, ["p"])["p"]


@pytest.mark.parametrize(
    "row",
    [
        {"prompt": "<image>What?", "images": ["a.png"]},
        {"Question": "What?", "Image ": "a.png"},
        {"prompt": "What?", "images": '["a.png"]'},
        {"prompt": "What?", "image": BASE64},
        {"prompt": "What?", "Image_Path": "a.png", "image_id": 7},
        {"prompt": "What?", "file_name": "a.png"},
        {"prompt": "<image>What?", "img": "a.png"},
        user({"type": "image", "image": "a.png"}, QUESTION) | {"images": ["a.png"]},
        {"prompt": "What?", "image": {"bytes": None, "path": "a.png"}},
        {"conversations": [{"from": "human", "value": "<image>What?"}], "image": "a.png"},
        user({"type": "image", "text": None}, QUESTION) | {"images": ["a.png"]},
        user({"type": "image", "image": "a.png"}, QUESTION),
        user(
            {"type": "image_url", "image_url": {"url": f"data:image/png;base64,{BASE64}"}}, QUESTION
        ),
        user({"type": "image", "source": {"type": "base64", "data": BASE64}}, QUESTION),
    ],
)
def test_every_layout_gives_the_same_question(row, tmp_path, caplog):
    assert questions(write_rows(tmp_path, row)) == [f"{store_image(PNG)}What?"]
    assert not caplog.records


@pytest.mark.parametrize("is_list", [False, True])
def test_the_image_feature_is_read_from_parquet_and_from_a_saved_dataset(is_list, tmp_path):
    image = {"bytes": PNG, "path": "gone.png"}
    feature = datasets.List(datasets.Image()) if is_list else datasets.Image()
    rows = datasets.Dataset.from_dict(
        {"prompt": ["What?"], "images": [[image] if is_list else image]}
    )
    rows = rows.cast_column("images", feature)
    rows.to_parquet(tmp_path / "rows.parquet")
    rows.save_to_disk(tmp_path / "saved")
    expected = [f"{store_image(PNG)}What?"]
    assert questions(tmp_path / "rows.parquet") == expected
    assert questions(tmp_path / "saved", kind="dataset") == expected
    rows.rename_column("images", "scan").to_parquet(tmp_path / "renamed.parquet")
    assert questions(tmp_path / "renamed.parquet") == expected


def test_a_source_can_name_the_field_or_leave_the_images_out(tmp_path):
    file = write_rows(tmp_path, {"prompt": "What?", "image": "gone.png", "scan": {"file": "a.png"}})
    assert questions(file, images="scan.file") == [f"{store_image(PNG)}What?"]
    assert questions(file, images=[]) == ["What?"]


def test_work_that_began_without_images_stays_without(tmp_path):
    file = write_rows(tmp_path, {"prompt": "What?", "image": "a.png"})
    (tmp_path / KEPT_DEFAULTS).write_text('{"all_splits": true}')
    (tmp_path / "config.yaml").touch()
    source = source_as_begun(FileSource(path=str(file)), tmp_path)
    assert [record.question for record in source_records(source)] == ["What?"]


def test_commands_that_write_rows_refuse_images_instead_of_dropping_them(tmp_path):
    source = FileSource(path=str(write_rows(tmp_path, {"prompt": "What?", "image": "a.png"})))
    with pytest.raises(ValueError, match="row 1 has images in 'image'"):
        to_record(next(source_rows(source)), source)


def test_a_url_does_not_hide_the_file_in_another_field(tmp_path, caplog):
    row = {"prompt": "What?", "image": "https://a.invalid/a.png", "image_path": "a.png"}
    assert questions(write_rows(tmp_path, row)) == [f"{store_image(PNG)}What?"]
    assert "'image'" in caplog.text


def test_a_csv_file_may_mix_rows_with_and_without_an_image(tmp_path):
    write_rows(tmp_path)
    (tmp_path / "rows.csv").write_text("Prompt;Image\nWhat?; a.png\nWhy?;\n")
    assert questions(tmp_path / "rows.csv") == [f"{store_image(PNG)}What?", "Why?"]


@pytest.mark.parametrize(
    "row",
    [
        {"prompt": "What is <image> in SVG?"},
        {"prompt": "Sum it up.", "file_name": "notes.txt", "source": "scan.png"},
        {"prompt": "Is it safe?", "image": "ubuntu:24.04"},
    ],
)
def test_text_that_only_resembles_an_image_stays_text(row, tmp_path):
    assert questions(write_rows(tmp_path, row)) == [row["prompt"]]


@pytest.mark.parametrize(
    ("row", "content", "reason"),
    [
        ({"prompt": "What?", "image": "b.jpg"}, None, "'b.jpg'.*no such file"),
        ({"prompt": "<image>", "image": "https://a.invalid/b"}, None, "never fetched"),
        ({"prompt": "<image><image>", "images": ["a.png"]}, None, "2 place.*1 image"),
        ({"prompt": "What?", "image": "a.png", "image_2": "a.png"}, None, "each of.*`images`"),
        ({"prompt": "<image>", "images": []}, None, "<image>.*`images`"),
        ({"prompt": "What?", "images": ["a.png", "scan"]}, None, "'scan'.*no such file"),
        ({"prompt": "What?", "image": "b.png"}, DEEP_RGB, "8 bits"),
        ({"prompt": "What?", "image": "b.png"}, PAGES, "several frames"),
        (user({"type": "image"}, QUESTION), None, "1 place.*0 image"),
        ({"prompt": "What?", "image": "b.png"}, b"%!PS-Adobe-3.0", "format is none of"),
        ({"prompt": "What?", "image": "b.png"}, PNG[:-60], "damaged"),
        ({"prompt": "What?", "image": "b.png"}, CUT_FRAMES, "damaged"),
        ({"prompt": "What?", "image": "~$scan.png"}, None, "no such file"),
        ({"prompt": "What?", "image": "b.png"}, encoded(Image.new("I;16", (4, 4))), "8 bits"),
        ({"prompt": "What?", "image": "b.png"}, encoded(Image.new("1", (9000, 9000))), "pixels"),
        ({"prompt": "<video>", "videos": ["a.mp4"]}, None, "video are not supported"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_bad_image_is_reported_with_its_row(row, content, reason, tmp_path):
    if content:
        (tmp_path / "b.png").write_bytes(content)
    with pytest.raises(ValueError, match=f"rows.jsonl: row 2 .*{reason}"):
        questions(write_rows(tmp_path, {"prompt": "Why?"}, row))


def test_a_file_past_the_size_limit_is_refused(tmp_path, monkeypatch):
    monkeypatch.setattr(store, "MAX_BYTES", len(PNG) - 1)
    with pytest.raises(ValueError, match=r"row 1 .*larger than the limit"):
        questions(write_rows(tmp_path, {"prompt": "What?", "image": "a.png"}))


def test_a_photo_is_turned_upright_and_transparency_becomes_white():
    exif = Image.Exif()
    exif[0x0112] = 6
    rotated = MARKER.fullmatch(store_image(encoded(picture(12, 8), "JPEG", exif=exif)))
    assert (rotated[2], rotated[3], load_image(rotated[1]).size) == ("8", "12", (8, 12))
    clear = MARKER.fullmatch(store_image(encoded(Image.new("RGBA", (2, 2)))))
    assert load_image(clear[1]).getpixel((0, 0)) == (255, 255, 255)


def test_a_file_that_changes_after_it_was_read_is_noticed(tmp_path):
    file = tmp_path / "a.png"
    picture(5, 5, seed=91).save(file)
    digest = MARKER.fullmatch(store_image(file))[1]
    picture(5, 5, seed=92).save(file)
    with pytest.raises(ValueError, match=r"a\.png: this image was changed"):
        load_image(digest)


def test_a_photo_whose_other_tags_have_the_wrong_type_is_turned_upright():
    orientation = struct.pack(">HHIHH", 0x0112, 3, 1, 8, 0)
    resolution_as_text = struct.pack(">HHI4s", 0x011B, 2, 4, b"300")
    exif = b"Exif\0\0MM" + struct.pack(">HIH", 42, 8, 2) + orientation + resolution_as_text
    assert store_image(encoded(picture(12, 8), "JPEG", exif=exif + bytes(4))).endswith(" 8x12>")


@pytest.mark.parametrize("intact", range(3))
def test_an_image_is_loaded_while_any_file_that_was_read_is_intact(intact, tmp_path):
    files = [tmp_path / f"{name}.png" for name in "abc"]
    for file in files:
        picture(5, 5, seed=70 + intact).save(file)
        digest = MARKER.fullmatch(store_image(file))[1]
    deleted, changed = (file for file in files if file != files[intact])
    deleted.unlink()
    changed.write_bytes(PNG)
    np.testing.assert_array_equal(load_image(digest), picture(5, 5, seed=70 + intact))


def test_a_file_is_decoded_and_linked_once_however_many_rows_name_it(tmp_path, monkeypatch):
    monkeypatch.setenv("MEGADISTILL_CACHE", str(tmp_path / "cache"))
    picture(5, 5, seed=80).save(tmp_path / "b.png")
    rows = [{"prompt": f"What is part {number}?", "image": "b.png"} for number in range(5)]
    with mock.patch.object(Image, "open", wraps=Image.open) as opened:
        assert len(questions(write_rows(tmp_path, *rows))) == 5
    assert opened.call_count == len(list(tmp_path.glob("cache/images/*/*"))) == 1


def test_an_endpoint_gets_the_pixels_in_their_place():
    (turn,) = openai_messages([{"role": "user", "content": f"A{store_image(PNG)}B"}])
    before, image, after = turn["content"]
    assert (before["text"], after["text"]) == ("A", "B")
    sent = base64.b64decode(image["image_url"]["url"].removeprefix("data:image/png;base64,"))
    np.testing.assert_array_equal(Image.open(io.BytesIO(sent)), picture(12, 8))


@settings(max_examples=30)
@given(st.lists(st.tuples(st.integers(0, 2**120 - 1), st.integers(4, 9), st.integers(0, 2))))
def test_token_ids_give_their_images_back(images):
    digests = [f"{value:030x}" for value, _, _ in images]
    ids = [
        token
        for digest, (_, count, gap) in zip(digests, images, strict=True)
        for token in np.insert(image_ids(digest, count), 2, [7] * gap).tolist()
    ]
    found = [(one.digest, len(one.positions_I)) for one in find_images(ids)]
    assert found == [(digest, one[1]) for digest, one in zip(digests, images, strict=True)]


def test_prompts_have_the_tokens_of_the_models_processor(family, model, tmp_path):
    file, chats = write_chats(tmp_path)
    prompts = pool_of(file, model).train
    image_token = image_processor(model, MAX_TOKENS).token_id
    for prompt, chat in zip(prompts, chats, strict=True):
        expected = reference_inputs(model, family, chat[:1], add_generation_prompt=True)
        ids = [image_token if token < 0 else token for token in prompt.token_ids]
        assert ids == expected["input_ids"][0].tolist()
    assert [len(find_images(prompt.token_ids)) for prompt in prompts] == [2, 2, 2, 0]
    assert prompts[0].token_ids != prompts[1].token_ids


@settings(max_examples=25, deadline=None)
@given(st.integers(8, 150), st.integers(8, 150), st.integers(32, 120))
def test_the_counted_tokens_are_the_processors_and_within_the_limit(model, width, height, limit):
    own = image_processor(model, MAX_TOKENS)
    options = own.family.options(own._processor, limit)
    layout = own.family.layout(own._processor, height, width, options)
    token = own._processor.tokenizer.convert_ids_to_tokens(own.token_id)
    count = own._processor.replace_image_token(layout, 0).count(token)
    inputs = own._processor(text=own.placeholder, images=[[picture(width, height)]], **options)
    assert count == list(inputs["input_ids"][0]).count(own.token_id) <= limit


@pytest.mark.parametrize("has_older_files", [False, True])
def test_an_export_is_served_as_it_was_trained(family, model, has_older_files, tmp_path):
    source = shutil.copytree(model, tmp_path / "source")
    if has_older_files:
        settings = json.loads((source / "processor_config.json").read_text())
        images = settings.pop("image_processor")
        if family == "qwen3_5":
            size = images.pop("size")
            images |= {"min_pixels": size["shortest_edge"], "max_pixels": size["longest_edge"]}
        (source / "processor_config.json").write_text(json.dumps(settings))
        (source / "preprocessor_config.json").write_text(json.dumps(images))
    export, merged = (shutil.copytree(source, tmp_path / name) for name in ("export", "merged"))
    limit_images(export, source, 16)
    copy_auxiliary_files(source, merged, tokenizer=export)  # As for an adapter.
    trained = image_processor(source, 16)
    for directory in (export, merged):
        processor = AutoProcessor.from_pretrained(directory)
        (ids,) = processor(text=trained.placeholder, images=[[picture(90, 70)]])["input_ids"]
        assert list(ids).count(trained.token_id) == trained.expansion(70, 90)[1]
        assert served_image_limit(ServedConfig(path="m"), directory) == 16
    assert served_image_limit(ServedConfig(path="m"), source) == 1024
    assert served_image_limit(ServedConfig(path="m", max_image_tokens=99), export) == 99
    raised, expected = (image_processor(one, 99) for one in (export, source))
    assert raised.expansion(70, 90) == expected.expansion(70, 90)
    # vLLM loads the export's own processor, and passes it these options.
    inputs = processor(text=raised.placeholder, images=[[picture(90, 70)]], **raised.options)
    assert list(inputs["input_ids"][0]).count(raised.token_id) == expected.expansion(70, 90)[1]


def test_one_question_about_many_images_is_split_by_image(tmp_path):
    rows = [{"prompt": "What?", "image": f"{n}.png"} for n in range(20)] * 2
    for number in range(20):
        picture(8, 8, number).save(tmp_path / f"{number}.png")
    model = save_image_model("idefics3", tmp_path / "model")
    pool = pool_of(write_rows(tmp_path, *rows), model, heldout_fraction=0.5)
    train, heldout = ({p.token_ids for p in side} for side in (pool.train, pool.heldout))
    assert len(train) + len(heldout) == 20
    assert min(len(train), len(heldout)) > 3


def test_a_limit_that_is_unset_or_too_low_is_named(model, tmp_path):
    file = write_rows(tmp_path, {"prompt": "What?", "image": "a.png"})
    with pytest.raises(ValueError, match=r"'rows-1'.*set data\.max_image_tokens"):
        pool_of(file, model, max_image_tokens=None)
    with pytest.raises(ValueError, match="Raise max_image_tokens"):
        image_processor(model, 3).expansion(8, 8)


@pytest.mark.parametrize("images", [[], ["a.png"]])
def test_a_placeholder_in_an_answer_is_trained_as_text(images, model, tmp_path):
    answer = "![Figure 2](<image>)"
    file = write_rows(tmp_path, {"prompt": "Copy it.", "answer": answer, "images": images})
    pools = {"p": {"sources": [{"kind": "file", "path": str(file)}]}}
    data = parse(
        DataConfig, {"pools": pools, "heldout_fraction": 0, "max_image_tokens": MAX_TOKENS}
    )
    tokenizer = read_tokenizer(model)
    pool = make_pools(data, tokenizer, 0, ["p"], max_answered=999, answered=["p"], supervised=["p"])
    (prompt,) = pool["p"].train
    assert image_processor(model, MAX_TOKENS).token_id not in prompt.target.token_ids
    assert answer in decode_around_images(tokenizer.decode, prompt.target.token_ids)


def test_a_long_chat_is_dropped_rather_than_trained_without_its_image(model, tmp_path):
    texts = ["<image>" + "the end " * 60, "Yes.", "Color?", "Red."]
    turns = [{"role": role, "content": text} for role, text in zip(ROLES, texts, strict=True)]
    rows = {"messages": turns, "images": ["a.png"]}, {"messages": turns[2:]}
    pool = pool_of(write_rows(tmp_path, *rows), model, max_prompt_tokens=100)
    assert ([prompt.id for prompt in pool.train], pool.num_dropped) == (["rows-2"], 1)


@pytest.mark.parametrize(
    ("context", "expected"),
    [(LastTurnContext(), "{}Color?"), (ColumnContext(name="hint"), "It is red: {}")],
)
def test_a_teacher_with_another_prompt_still_sees_the_images(context, expected):
    marker = store_image(PNG)
    texts = [f"{marker}What?", "A ball.", "Color?"]
    messages = [{"role": role, "content": text} for role, text in zip(ROLES, texts, strict=False)]
    prompt = replace(make_prompt(), messages=tuple(messages), teacher_prompts=HINT)
    assert [turn["content"] for turn in in_context(prompt, context).messages] == [
        expected.format(marker)
    ]


def test_a_benchmark_that_writes_its_own_prompt_shows_the_rows_images(tmp_path):
    options = {"A": "A ball", "B": "A box"}
    row = {"id": "q", "question": "What?", "options": options, "label": "A", "images": ["a.png"]}
    (item,) = read_items("medxpertqa", str(write_rows(tmp_path, row)))
    assert [marker[0] for marker in store.images_in(item.messages)] == [store_image(PNG)]
