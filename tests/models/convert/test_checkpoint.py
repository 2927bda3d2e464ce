import os
import pickle
from pathlib import Path

import pytest
import torch
from torch.distributed.checkpoint.filesystem import FileSystemReader
from torch.distributed.checkpoint.metadata import Metadata, TensorStorageMetadata
from torch.distributed.checkpoint.planner import WriteItemType

from megadistill.models.architectures.families import read_spec
from megadistill.models.convert.checkpoint import CheckpointReader, write_checkpoint
from megadistill.models.convert.hf_files import SafetensorsReader
from megadistill.models.convert.mapping import entries, merged
from megadistill.models.convert.safe_metadata import SafeFileSystemReader


def write(model_dir: Path, directory: Path, max_file_bytes: float = 5e9) -> Path:
    directory.mkdir()
    reader = SafetensorsReader(model_dir)
    write_checkpoint(directory, read_spec(model_dir), reader, max_file_bytes=max_file_bytes)
    return directory


def test_every_parameter_round_trips(model_dir: Path, tmp_path: Path) -> None:
    spec, hf = read_spec(model_dir), SafetensorsReader(model_dir)
    reader = CheckpointReader(write(model_dir, tmp_path / "checkpoint"))
    for entry in entries(spec):
        found = reader.read(entry.megatron)
        assert found.dtype == reader.dtype(entry.megatron) == torch.bfloat16
        assert torch.equal(found, merged(spec, entry, hf))


def test_layers_are_stacked_under_the_keys_of_megatron(
    models: dict[str, Path], tmp_path: Path
) -> None:
    directory = write(models["qwen2-untied"], tmp_path / "checkpoint")
    described = FileSystemReader(directory).read_metadata().state_dict_metadata
    tensors = {
        k: tuple(t.size) for k, t in described.items() if isinstance(t, TensorStorageMetadata)
    }
    assert tensors == {
        "embedding.word_embeddings.weight": (51, 32),
        "decoder.layers.self_attention.linear_qkv.layer_norm_weight": (4, 32),
        "decoder.layers.self_attention.linear_qkv.weight": (4, 64, 32),
        "decoder.layers.self_attention.linear_qkv.bias": (4, 64),
        "decoder.layers.self_attention.linear_proj.weight": (4, 32, 32),
        "decoder.layers.mlp.linear_fc1.layer_norm_weight": (4, 32),
        "decoder.layers.mlp.linear_fc1.weight": (4, 96, 32),
        "decoder.layers.mlp.linear_fc2.weight": (4, 32, 48),
        "decoder.final_layernorm.weight": (32,),
        "output_layer.weight": (51, 32),
    }


def test_checkpoint_files_respect_the_size_limit(models: dict[str, Path], tmp_path: Path) -> None:
    directory = write(models["llama-tied"], tmp_path / "checkpoint", max_file_bytes=20_000)
    sizes = [file.stat().st_size for file in directory.glob("*.distcp")]
    assert len(sizes) > 3
    assert max(sizes) < 60_000  # a tensor has some 1.2 kB of overhead, a state is nothing else
    for entry in entries(read_spec(models["llama-tied"])):
        CheckpointReader(directory).read(entry.megatron)


def test_missing_parameters_and_checkpoints_are_reported(
    models: dict[str, Path], tmp_path: Path
) -> None:
    with pytest.raises(ValueError, match=r"no \.metadata"):
        CheckpointReader(tmp_path)
    reader = CheckpointReader(write(models["llama-tied"], tmp_path / "checkpoint"))
    for name in ("output_layer.weight", "decoder.layers.4.mlp.linear_fc2.weight"):
        with pytest.raises(ValueError, match=f"no parameter {name} among"):
            reader.read(name)


def test_a_checkpoint_with_a_missing_chunk_is_rejected(
    models: dict[str, Path], tmp_path: Path
) -> None:
    directory = write(models["llama-tied"], tmp_path / "checkpoint")
    metadata = FileSystemReader(directory).read_metadata()
    stack = metadata.state_dict_metadata["decoder.layers.mlp.linear_fc2.weight"]
    assert isinstance(stack, TensorStorageMetadata)
    del stack.chunks[2]
    (directory / ".metadata").write_bytes(pickle.dumps(metadata))
    reader = CheckpointReader(directory)
    reader.read("decoder.layers.1.mlp.linear_fc2.weight")
    with pytest.raises(ValueError, match="found 0 elements, expected 1536"):
        reader.read("decoder.layers.2.mlp.linear_fc2.weight")


class _Command:
    """Runs a command when it is unpickled."""

    def __init__(self, command: str) -> None:
        self._command = command

    def __reduce__(self) -> tuple[object, tuple[str]]:
        return os.system, (self._command,)


def test_metadata_cannot_run_code(tmp_path: Path) -> None:
    trace = tmp_path / "it-ran"
    attack = Metadata(state_dict_metadata={}, planner_data=_Command(f"touch {trace}"))
    (tmp_path / ".metadata").write_bytes(pickle.dumps(attack))
    with pytest.raises(ValueError, match=r"refusing to load posix\.system"):
        CheckpointReader(tmp_path)
    assert not trace.exists()


class _Attribute:
    """Is unpickled as an attribute of something, as members of enumerations by Python 3.11.2."""

    def __init__(self, owner: object, name: str) -> None:
        self._found = owner, name

    def __reduce__(self) -> tuple[object, tuple[object, str]]:
        return getattr, self._found


def test_metadata_may_use_getattr_only_for_enum_members(tmp_path: Path) -> None:
    file = tmp_path / ".metadata"
    member = _Attribute(WriteItemType, "TENSOR")
    file.write_bytes(pickle.dumps(Metadata({}, planner_data=member, storage_data={})))
    found = SafeFileSystemReader(tmp_path).read_metadata()
    assert found.planner_data is WriteItemType.TENSOR
    other = _Attribute(Metadata, "__init__")
    file.write_bytes(pickle.dumps(Metadata({}, planner_data=other)))
    with pytest.raises(ValueError, match=r"refusing to load .*Metadata.*__init__"):
        SafeFileSystemReader(tmp_path).read_metadata()


def test_metadata_with_a_path_from_python_3_13_is_read(tmp_path):
    stored = Metadata({}, planner_data=Path("step-2"), storage_data={})
    pickled = pickle.dumps(stored, protocol=2).replace(b"cpathlib\n", b"cpathlib._local\n")
    (tmp_path / ".metadata").write_bytes(pickled)
    assert str(SafeFileSystemReader(tmp_path).read_metadata().planner_data) == "step-2"


def test_written_metadata_has_nothing_that_depends_on_the_python_version(models, tmp_path):
    pickled = (write(models["llama-tied"], tmp_path / "checkpoint") / ".metadata").read_bytes()
    assert b"pathlib" not in pickled
    assert b"getattr" not in pickled


def test_metadata_paths_cannot_escape_the_directory(
    models: dict[str, Path], tmp_path: Path
) -> None:
    directory = write(models["llama-tied"], tmp_path / "checkpoint")
    metadata = FileSystemReader(directory).read_metadata()
    next(iter(metadata.storage_data.values())).relative_path = "../elsewhere"
    (directory / ".metadata").write_bytes(pickle.dumps(metadata))
    with pytest.raises(ValueError, match=r"\.metadata: .*'\.\./"):
        CheckpointReader(directory)
