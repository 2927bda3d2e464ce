"""Read a pool's records from packaged sets, generated tasks, files, datasets or user code."""

from collections import Counter, deque
from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Mapping
from dataclasses import replace
from functools import partial
from itertools import chain, islice
from pathlib import Path
from typing import Any

from megadistill.common.utils.extensions import ExtensionError, load_function, under_key, user_code
from megadistill.common.utils.hashing import content_hash, fingerprint, hash_of
from megadistill.common.utils.imports import explained_imports
from megadistill.config.data import (
    CustomSource,
    DatasetSource,
    FileSource,
    PackagedSource,
    PoolConfig,
    ReasoningGymSource,
    RowsSource,
    Source,
    SourceConfig,
)
from megadistill.config.rows import RowConfig, SidecarConfig, Split, field_names
from megadistill.data.images.store import images_in
from megadistill.data.readers.class_labels import class_names, with_class_names
from megadistill.data.readers.files import Row, files_of, read_all, read_split
from megadistill.data.readers.header import repeats_header
from megadistill.data.readers.limits import checked
from megadistill.data.readers.splits import SplitFilter, selects_split, split_named
from megadistill.data.records import Record
from megadistill.data.row_filters import matching_rows
from megadistill.data.rows.cells import Cells, json_value
from megadistill.data.rows.conversion import extra_columns, to_record
from megadistill.data.rows.document_rows import SAMPLE_ROWS, may_be_document, warn_of_documents
from megadistill.data.rows.field_names import standard_values
from megadistill.data.rows.images import image_fields
from megadistill.data.rows.markup import LITERAL
from megadistill.data.rows.teacher_columns import hidden_from_student, read_teacher_prompts
from megadistill.data.rows.unused import UnusedFields

COMPOSITE = "composite"
"""The reasoning-gym task that mixes other tasks. It needs a config, so it is not a default."""
OPTIONS = "answer_options"
"""The column with a multiple-choice question's options, by letter."""
TASK = "reasoning_gym"
"""The column with what it takes to generate a reasoning-gym entry again."""
NUM_REPEATED = 100
"""Records of a custom source that are read twice, to check that it is deterministic."""


def read_pool(  # noqa: PLR0913 - all but one are optional
    config: PoolConfig,
    key: str = "data.pools",
    *,
    columns: bool = False,
    teacher_columns: Collection[str] = (),
    needs_answers: bool = False,
    keeps_unfinished: bool = False,
    reads_images: bool = True,
) -> Generator[Record]:
    """Yield all records of a pool as chats, source by source, in a deterministic order.

    A repeated ID gets the suffix `~2`, `~3` and so on. Raises `ValueError` with the file and row of
    a bad record. Each source warns once, under `key`, of the fields that it does not use. With
    `columns`, the records also keep those fields and their options, and a row's ground truth is its
    answer unless the run `needs_answers` to train on. `teacher_columns` names the fields that hold
    their `teacher_prompts`. The last two are passed to `to_record`.
    """
    counts: Counter[str] = Counter()
    is_medical = config.template == "medical"
    for index, source in enumerate(pool_sources(config)):
        source_key = f"{key}.sources[{index}]"
        with under_key(source_key):
            if isinstance(source, RowsSource):
                records = source_records(
                    source,
                    source_key,
                    medical=is_medical,
                    columns=columns,
                    teacher_columns=teacher_columns,
                    for_rewards=columns and not needs_answers,
                    keeps_unfinished=keeps_unfinished,
                    reads_images=reads_images,
                )
            elif isinstance(source, PackagedSource):
                records = _read_packaged(source)
            else:
                records = _read_reasoning_gym(source, columns=columns)
            for record in map(_with_options, records) if columns else records:
                name = unique_id(record.id, counts)
                turns = record.medical_messages if is_medical else record.messages
                is_final = name == record.id and turns is record.prompt
                yield record if is_final else replace(record, id=name, prompt=turns, options=None)


def for_split[AnySource: SourceConfig](source: AnySource, split: Split) -> AnySource:
    """Make a source read this split of its files and rows, unless it chooses for itself."""
    if isinstance(source, RowsSource) and not source.all_splits:
        return source.for_purpose(split)
    return source


def pool_sources(config: PoolConfig) -> list[Source]:
    """List a pool's sources. Those of a held-out pool read their validation split."""
    return [for_split(one, "validation") if config.heldout else one for one in config.sources]


def source_files(source: SourceConfig) -> list[Path]:
    """List the files that a source's rows depend on, whose names may decide which are read."""
    split = source.split if isinstance(source, FileSource) else None
    return files_of(source.location, split=split or "train")


def _with_options(record: Record) -> Record:
    """Copy a record's options, which `read_pool` merges into the prompt, to its columns."""
    if not record.options:
        return record
    return replace(record, columns={**record.columns, OPTIONS: dict(record.options)})


def unique_id(name: str, counts: Counter[str]) -> str:
    """Count an ID in `counts`, and return it with a suffix if it was seen before."""
    counts[name] += 1
    return name if counts[name] == 1 else unique_id(f"{name}~{counts[name]}", counts)


def source_rows(source: RowsSource) -> Iterator[Row]:
    """Yield the raw rows of a file, dataset or custom source, after `where` and `limit`."""
    rows = _all_rows(source)
    if source.where:
        origin = getattr(source, "path", None) or getattr(source, "import_path", "")
        rows = matching_rows(rows, partial(_all_rows, source), source.where, str(origin))
    return islice(rows, source.limit)


def _all_rows(source: RowsSource) -> Iterable[Row]:
    """Yield the rows of the source's split. A `where` on a `split` column overrides that."""
    all_splits = source.all_splits or bool(source.row and source.row.all_splits)
    by_column = not all_splits and not selects_split(source.where)
    if isinstance(source, FileSource):
        return read_split(
            source.path,
            source.purpose,
            all_splits=all_splits,
            by_column=by_column,
            is_lenient=source.is_lenient,
        )
    if isinstance(source, DatasetSource):
        by_column &= _may_mix_splits(source)
        read = partial(_dataset_rows, source)
    else:
        assert isinstance(source, CustomSource)
        read = partial(_custom_rows, source)
    return filter(SplitFilter(read, source.purpose).keeps, read()) if by_column else read()


def _may_mix_splits(source: DatasetSource) -> bool:
    return not source.all_splits and split_named(source.split)[0] in ("train", None)


def check_pool(
    config: PoolConfig,
    name: str,
    *,
    columns: bool = False,
    teacher_columns: Collection[str] = (),
    keeps_unfinished: bool = False,
) -> None:
    """Read a whole pool. Raises `ValueError` as `read_pool` does, and if the pool is empty."""
    key = f"data.pools.{name}"
    records = read_pool(
        config,
        key,
        columns=columns,
        teacher_columns=teacher_columns,
        keeps_unfinished=keeps_unfinished,
    )
    if not deque(records, maxlen=1):
        raise ValueError(f"{key}: its sources have no records")


def pool_fingerprints(config: PoolConfig, name: str) -> tuple[str, ...]:
    """Hash the inputs of a pool: each file, and the records of each custom source."""
    hashes: list[str] = []
    for index, source in enumerate(pool_sources(config)):
        hashes += map(fingerprint, source_files(source))
        if isinstance(source, CustomSource):
            with under_key(f"data.pools.{name}.sources[{index}]"):
                hashes.append(
                    hash_of(map(_record_bytes, source_records(source, reads_images=True)))
                )
    return tuple(hashes)


def _record_bytes(record: Record) -> bytes:
    """Describe a record. Stored shard keys depend on this text, so it must not change."""
    text = (
        f"Record(id={record.id!r}, prompt={record.prompt!r}, options={record.options!r}, "
        f"answer={record.answer!r}, part='', index=0, problem=None)"
    )
    others = extra_columns(record)
    others.pop(LITERAL, None)
    return (f"{text}{others!r}" if others else text).encode()


def load_source(source: CustomSource) -> Callable[[], Any]:
    """Import the function of a custom source and bind its `kwargs`, without calling it."""
    return load_function(source)


def _read_packaged(source: PackagedSource) -> Iterator[Record]:
    for row in read_all(files_of(source.location)):
        values = row.values
        name = values["id"]
        if source.name == "general":
            yield Record(id=name, prompt=values["prompt"], split_key=name)
            continue
        letter = values["answer"]
        options = values["options"]
        answer = f"{values['explanation']}\n\nFinal answer: {letter}. {options[letter]}"
        yield Record(
            id=name, prompt=values["question"], options=options, answer=answer, split_key=name
        )


def _read_reasoning_gym(source: ReasoningGymSource, *, columns: bool) -> Iterator[Record]:
    import reasoning_gym  # noqa: PLC0415 - optional, and slow to import
    from reasoning_gym.factory import DATASETS  # noqa: PLC0415

    tasks = source.tasks or sorted(DATASETS.keys() - {COMPOSITE})
    unknown = [task for task in tasks if task not in DATASETS]
    if unknown:
        raise ValueError(f"tasks: found {unknown}, which reasoning-gym does not provide")
    per_task = -(-source.size // len(tasks))
    for task in tasks:
        settings = {**source.kwargs, "size": per_task, "seed": source.seed}
        try:
            data = reasoning_gym.create_dataset(task, **settings)
        except (TypeError, AssertionError) as error:  # Tasks validate their settings with assert.
            raise ExtensionError(f"kwargs: task {task} rejects {source.kwargs}: {error}") from None
        for index in range(per_task):
            entry = data[index]
            answer = entry["answer"]
            name = f"{task}-{source.seed}-{index}"
            yield Record(
                id=name,
                split_key=name,
                prompt=entry["question"],
                answer=None if answer is None else str(answer),
                columns={TASK: [task, settings, index]} if columns else {},
            )


def source_records(  # noqa: PLR0913 - all but one are optional
    source: RowsSource,
    key: str = "",
    *,
    medical: bool = False,
    columns: bool = False,
    unused: UnusedFields | None = None,
    teacher_columns: Collection[str] = (),
    for_rewards: bool = False,
    keeps_unfinished: bool = False,
    reads_images: bool = False,
) -> Iterator[Record]:
    """Yield a source's records. Given its `key`, warn of the fields that they do not use.

    With `columns`, the records keep all fields but the prompt and those in `ignore`. `unused`
    replaces the default collector of that warning. The last three are passed to `to_record`.
    """
    if unused is None and key:
        unused = UnusedFields(key, known=source.where, passed_on=columns)
    read = partial(
        _to_records,
        medical=medical,
        columns=columns,
        teacher_columns=teacher_columns,
        for_rewards=for_rewards,
        keeps_unfinished=keeps_unfinished,
        reads_images=reads_images,
    )
    records = read(source, unused)
    if isinstance(source, CustomSource):
        # The function is called again at every start, and must give the same rows.
        expected = list(islice(read(source, None), NUM_REPEATED))
        if list(islice(records, NUM_REPEATED)) != expected:
            raise ExtensionError(
                f"import_path: {source.import_path} yielded different rows when it was called "
                "again. It must be deterministic; use a generator with a fixed seed, such as "
                "random.Random(0)."
            )
        records = chain(expected, records)
    try:
        yield from records
    finally:  # If the caller stops at a record without an answer, an unused field may be why.
        if unused is not None:
            unused.warn()


def _to_records(  # noqa: PLR0913 - those of `source_records`
    source: RowsSource,
    unused: UnusedFields | None,
    *,
    medical: bool,
    columns: bool,
    teacher_columns: Collection[str],
    for_rewards: bool,
    keeps_unfinished: bool,
    reads_images: bool,
) -> Iterator[Record]:
    fields: RowConfig | RowsSource = source
    named = field_names(source.answer, source.options)
    if source.row is not None:
        shared = source.model_dump(include=set(SidecarConfig.model_fields))  # Only if they are set.
        row_format = source.row.as_lenient() if source.is_lenient else source.row
        fields = row_format.model_copy(update=shared)
        named = () if isinstance(source.row.options, str) else source.row.options
    unseen = set(field_names(named, fields.context))
    student_fields = hidden_from_student(fields, teacher_columns)
    row = None
    for index, row in enumerate(source_rows(source)):
        if index == 0 and unused is not None and not columns and may_be_document(source, row):
            warn_of_documents(source, list(islice(source_rows(source), SAMPLE_ROWS)))
        record = to_record(
            row,
            student_fields,
            medical=medical,
            for_rewards=for_rewards,
            keeps_unfinished=keeps_unfinished,
            reads_images=reads_images,
            unused=unused,
        )
        if teacher_columns:
            record = replace(record, teacher_prompts=read_teacher_prompts(row, teacher_columns))
        if unseen:
            cells = Cells(standard_values(row, fields))
            unseen = {name for name in unseen - cells.values.keys() if cells.peek(name) is None}
        if columns:
            omitted = [source.prompt, *fields.ignore]
            omitted += image_fields(row.values, fields) if images_in(record.messages) else ()
            others = {k: v for k, v in row.values.items() if k not in omitted}
            record = replace(record, columns=json_value(others, is_padded=False))
        yield record
    if unseen and row is not None:  # Some rows may lack a field, but if all do, it is a typo.
        raise ValueError(
            f"{row.source}: no row has a field {min(unseen)!r}; the last row's fields are "
            f"{sorted(map(str, row.values))}"
        )


def _dataset_rows(source: DatasetSource) -> Iterator[Row]:
    name = "/".join(part for part in (source.path, source.subset, source.split) if part)
    (directory,) = files_of(source.location)
    dataset = _with_encoded_images(_load_dataset(source, directory))
    names = class_names(dataset.features.arrow_schema)
    rows = (with_class_names(values, names) for values in dataset)
    return (
        Row(
            source=f"dataset {name}",
            stem=name,
            number=number,
            content=checked(values),
            directory=directory,
        )
        for number, values in enumerate(rows, start=1)
        if not repeats_header(values)
    )


def _with_encoded_images(dataset: Any) -> Any:  # `datasets` has no type annotations
    """Keep `datasets` from opening images itself, which would fetch those that are URLs."""
    from datasets import Image  # noqa: PLC0415 - slow to import, rarely needed

    features = list(dataset.info.features.values())
    for feature in features:  # It grows by the nested ones.
        if isinstance(feature, Image):
            feature.decode = False
        features += feature.values() if isinstance(feature, dict) else ()
        features += [feature.feature] if hasattr(feature, "feature") else ()
    return dataset


def _custom_rows(source: CustomSource) -> Iterator[Row]:
    function = load_source(source)
    # Default IDs depend on the kwargs, so that one function can serve several sources of a pool.
    stem = f"{source.import_path.partition(':')[2]}-{content_hash(source.kwargs)[:8]}"
    with user_code(source.import_path):
        rows = function()
        if not isinstance(rows, Iterable) or isinstance(rows, str | Mapping):
            raise ExtensionError(
                f"import_path: {source.import_path} returned {type(rows).__name__}, expected an "
                "iterable with one dict per row."
            )
        for number, values in enumerate(rows, start=1):
            content = dict(values) if isinstance(values, Mapping) else values
            yield Row(source=source.import_path, stem=stem, number=number, content=checked(content))


def _load_dataset(
    source: DatasetSource, directory: Path
) -> Any:  # `datasets` has no type annotations
    import datasets  # noqa: PLC0415 - slow to import, rarely needed

    from megadistill.data.readers import dataset_files  # noqa: PLC0415 - imports NumPy

    is_saved = any((directory / name).is_file() for name in ("state.json", "dataset_dict.json"))
    try:
        with explained_imports():
            if not is_saved:
                builder = datasets.load_dataset_builder(str(directory), source.subset)
                dataset_files.check_files(builder, source.prompt)
                if source.purpose == "train" and _may_mix_splits(source):
                    dataset_files.check_no_test_files(builder, source.split, directory)
                builder.download_and_prepare()
                return builder.as_dataset(split=source.split)
            saved = datasets.load_from_disk(str(directory))
    except Exception as error:  # `datasets` passes on the errors of all the parsers that it uses.
        cause = f": {error.__cause__}" if error.__cause__ else ""
        if isinstance(error, datasets.exceptions.DatasetsError):
            cause += ". For files of your own, try `kind: file`, which reads more formats."
        raise ValueError(f"dataset {source.path}: cannot be read: {error}{cause}") from error
    splits = saved if isinstance(saved, datasets.DatasetDict) else {"train": saved}
    if source.subset is not None or source.split not in splits:
        raise ValueError(
            f"dataset {source.path}: found subset {source.subset} and split {source.split!r}, "
            f"expected no subset and one of {sorted(splits)}"
        )
    return splits[source.split]
