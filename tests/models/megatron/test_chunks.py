"""A slice of a flattened tensor is divided into boxes, and only the wanted boxes are read."""

import itertools

import numpy as np
import psutil
import pytest
import torch
import torch.distributed.checkpoint as dcp

from megadistill.models.megatron.checkpoint import reading
from megadistill.models.megatron.checkpoint.optimizer_state import boxes

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is")

STORED = torch.arange(2 * 300 * 200.0).view(2, 300, 200)


def region(offsets, shape):
    return tuple(slice(start, start + size) for start, size in zip(offsets, shape, strict=True))


@pytest.mark.parametrize("shape", [(5,), (4, 3), (1, 4), (4, 1), (3, 1, 4), (3, 3, 3)])
def test_a_few_boxes_hold_the_elements_of_any_slice_in_order(shape):
    numbers = np.arange(np.prod(shape)).reshape(shape)
    for start, end in itertools.combinations_with_replacement(range(numbers.size + 1), 2):
        parts = [numbers[region(*box)] for box in boxes(shape, start, end)]
        assert [number for part in parts for number in part.flat] == list(range(start, end))
        assert len(parts) < 2 * len(shape)


@pytest.fixture
def metadata(tmp_path):
    dcp.save({"weight": STORED}, checkpoint_id=tmp_path, no_dist=True)
    return dcp.FileSystemReader(tmp_path).read_metadata()


@pytest.mark.parametrize("read_bytes", [500, reading.READ_BYTES])
def test_any_box_of_a_tensor_that_pytorch_saved_is_read(
    read_bytes, tmp_path, metadata, monkeypatch
):
    monkeypatch.setattr(reading, "READ_BYTES", read_bytes)
    wanted = [((1, 7, 3), (1, 1, 197)), ((1, 8, 0), (1, 9, 200)), ((0, 290, 50), (2, 10, 70))]
    targets = [(offsets, torch.zeros(shape, dtype=torch.float64)) for offsets, shape in wanted]
    reading.read_parts(tmp_path, metadata, {"weight": targets})
    for offsets, target in targets:
        assert torch.equal(target, STORED[region(offsets, target.shape)].double())


def test_the_rest_of_a_chunk_is_not_read(tmp_path, metadata):
    target = torch.zeros(1, 60, 200)
    for _ in range(2):  # The first call may import modules.
        before = psutil.Process().io_counters().read_chars
        reading.read_parts(tmp_path, metadata, {"weight": [((1, 100, 0), target)]})
    assert psutil.Process().io_counters().read_chars - before < STORED.nbytes / 5


def test_a_tensor_with_a_missing_chunk_is_rejected(tmp_path, metadata):
    metadata.state_dict_metadata["weight"].size = torch.Size([3, 300, 200])
    with pytest.raises(ValueError, match="chunks of weight"):
        reading.read_parts(tmp_path, metadata, {"weight": [((2, 0, 0), torch.zeros(1, 1, 1))]})
