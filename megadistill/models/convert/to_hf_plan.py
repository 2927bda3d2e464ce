"""Decides where a conversion to Hugging Face format takes its weights, config and card from."""

import logging
from dataclasses import dataclass, replace
from pathlib import Path

from megadistill.common.utils.hashing import weights_fingerprint
from megadistill.common.utils.model_files import ADAPTER_CONFIG, read_settings
from megadistill.launch.rundir import was_completed
from megadistill.models.architectures.families import read_spec
from megadistill.models.convert.base_record import (
    BaseRecord,
    check_same_model,
    read_base_record,
    saved_config_differences,
)
from megadistill.models.convert.checkpoint import CheckpointReader
from megadistill.models.convert.source_tensors import (
    Tensors,
    checkpoint_adapters,
    checkpoint_tensors,
    exported_adapters,
    merged_tensors,
    model_tensors,
)
from megadistill.models.convert.sources import Source, export_at, exports_of, is_model
from megadistill.models.convert.student_record import (
    StudentRecord,
    find_model,
    find_tokenizer,
    read_record,
)
from megadistill.models.convert.trained_settings import trained_differences
from megadistill.models.resolve import resolve_model

log = logging.getLogger(__name__)

HF_DIR = "hf"
"""Subdirectory of a converted checkpoint with `config.json`, the tokenizer and a model card."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The inputs of one conversion."""

    source: Source
    """Its `checkpoint` is set only if the weights are read from there."""
    tensors: Tensors
    model: str
    """The model that supplies the config, the tokenizer and any untrained tensors."""
    student: StudentRecord | None = None
    imitated: tuple[Path, ...] = ()
    """The teachers whose stop tokens must be added to those of `model`."""
    merges_adapters: bool = False
    """Whether the frozen weights come from `model` too."""


def plan_conversion(source: Source, model: str | None, *, force: bool = False) -> Plan:
    """Plan the conversion of `source`. `model` replaces the model that its run started from.

    Raises `ValueError` if that model is needed and cannot be found, or does not fit the weights.
    Without `force`, it must also compute what the trainer's did.
    """
    reader = CheckpointReader(source.checkpoint) if source.checkpoint else None
    state = reader.run_state() if reader and was_completed(reader.directory) else {}
    source = replace(source, step=state.get("step", source.step))
    if source.run is not None and source.export is None:
        source = replace(source, export=export_at(source.run, source.step))
    student = read_record(source.checkpoint, source.run)
    if reader is None and student is not None and source.export is not None:
        base = read_settings(source.export / ADAPTER_CONFIG).get("base_model_name_or_path", "")
        if base and Path(base).is_dir():  # Unlike the config's path, this one is absolute.
            student = replace(student, path=base)
    start = _Start(source, student, state.get("models", {}).get("student"))
    plan = _choose_inputs(start, reader, model)
    if not force:
        directory = resolve_model(plan.model)
        found = [*trained_differences(reader, read_spec(directory))] if reader else []
        if model is not None:
            found += start.differences(directory, with_weights=plan.merges_adapters)
        check_same_model(source.checkpoint or source.export, plan.model, found)
    return plan


def _choose_inputs(start: _Start, reader: CheckpointReader | None, model: str | None) -> Plan:
    source, student = start.source, start.student
    if reader is not None and not reader.has_adapters:
        if exported := None if model else _model_nearby(source):
            tensors = checkpoint_tensors(reader, read_spec(resolve_model(exported)))
            return Plan(source=source, tensors=tensors, model=exported, student=student)
        name = model or start.required("config and tokenizer")
        return start.plan(checkpoint_tensors(reader, read_spec(resolve_model(name))), name)

    if source.export is not None and is_model(source.export):
        is_mergeable = reader is not None and (model or start.find()) is not None
        if not is_mergeable:
            return Plan(
                source=replace(source, checkpoint=None),
                tensors=model_tensors(source.export),
                model=model or str(source.export),
                student=student,
            )
    return _plan_merge(start, reader, model)


@dataclass(frozen=True, slots=True)
class _Start:
    """The model that a run started from, which may since have moved or changed."""

    source: Source
    student: StudentRecord | None
    fingerprint: str | None

    def find(self) -> str | None:
        if self.student is None:
            return None
        return find_model(self.student.path, self._folders(), self._is_original)

    def differences(self, model: Path, *, with_weights: bool) -> list[str]:
        """Describe how this model differs from `model`, by the best evidence that is left."""
        if self.fingerprint == weights_fingerprint(model):
            return []
        record = self._record()
        nearby = _model_nearby(self.source)
        if record is None and (with_weights or nearby is None) and (original := self.find()):
            record = BaseRecord.of(resolve_model(original), with_weights=with_weights)
        if record is not None:
            return record.differences(model, with_weights=with_weights)
        if with_weights and self.fingerprint:
            return ["other model files, whose weights cannot be compared"]
        return saved_config_differences(self.source.checkpoint, model, nearby)

    def _record(self) -> BaseRecord | None:
        record = read_base_record(self.source.checkpoint) or read_base_record(self.source.export)
        return record if record and self.fingerprint in (None, record.files) else None

    def _is_original(self, model: Path) -> bool:
        if (record := self._record()) is not None and record.weights:
            return not record.differences(model)
        return self.fingerprint in (None, weights_fingerprint(model))

    def required(self, needed: str) -> str:
        if (name := self.find()) is not None:
            return name
        where = self.source.checkpoint or self.source.export
        if self.student is None:
            raise ValueError(
                f"{where}: the checkpoint is outside a run and has no {HF_DIR}/ directory with a "
                "config.json. Pass the Hugging Face model that it was trained from with --model."
            )
        exists = find_model(self.student.path, self._folders()) is not None
        raise ValueError(
            f"{where}: the conversion needs the {needed} of the model that the run started from, "
            f"but {self.student.path!r} {'has changed' if exists else 'cannot be found'}. Pass "
            "that model's directory or Hub name with --model."
        )

    def plan(self, tensors: Tensors, model: str) -> Plan:
        """Complete a plan that takes the config and tokenizer from the initial model."""
        imitated = []
        for name in self.student.imitated if self.student else ():
            if teacher := find_tokenizer(name, self._folders()):
                imitated.append(teacher)
            else:
                log.warning(
                    "The teacher %s cannot be found. If it ends its turns with another token than "
                    "the student, add that token to eos_token_id in generation_config.json.",
                    name,
                )
        return Plan(
            source=self.source,
            tensors=tensors,
            model=model,
            student=self.student,
            imitated=tuple(imitated),
        )

    def _folders(self) -> list[Path]:
        """List the directories that the run's relative paths may start from, even after a move."""
        folders = [self.student.working_directory] if self.student else []
        if (run := self.source.run) is not None:
            folders.append(run.working_directory(run.look_at_config()))
        return folders


def _model_nearby(source: Source) -> str | None:
    """Return a model with the right config and tokenizer that moves along with the checkpoint."""
    if source.checkpoint is not None and (source.checkpoint / HF_DIR).is_dir():
        return str(source.checkpoint / HF_DIR)
    exports = exports_of(source.run) if source.run else []
    return next((str(path) for _, path in exports if is_model(path)), None)


def _plan_merge(start: _Start, reader: CheckpointReader | None, model: str | None) -> Plan:
    """Plan to merge the adapters of a checkpoint, or else of an export, into the frozen model."""
    source = start.source
    lora = start.student.lora if start.student else None
    if lora is None:
        raise ValueError(
            f"{source.checkpoint or source.export}: found only LoRA adapters, whose settings are "
            "in their run's config.yaml. Convert them from inside that run's directory."
        )
    name = model or start.required("frozen weights")
    base = resolve_model(name)
    if reader is not None:
        adapters = checkpoint_adapters(reader, read_spec(base), lora)
    else:
        assert source.export is not None
        adapters = exported_adapters(source.export)
    return replace(start.plan(merged_tensors(base, adapters, lora), name), merges_adapters=True)
