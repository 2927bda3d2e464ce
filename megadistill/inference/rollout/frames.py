"""Binary framing of pydantic messages that hold NumPy arrays.

A frame is the byte lengths of its two parts, a JSON document, and the raw little-endian bytes of
the arrays. In the document, each array is replaced by its shape and its offset among those bytes.
"""

import math
import struct
from collections.abc import Iterable, Iterator
from typing import Annotated, Any

import numpy as np
import numpy.typing as npt
from pydantic import (
    BaseModel,
    NonNegativeInt,
    PlainSerializer,
    PlainValidator,
    SerializationInfo,
    TypeAdapter,
    ValidationInfo,
)

MEDIA_TYPE = "application/x-megadistill-frames"
LENGTHS = struct.Struct("<IQ")
"""The start of a frame: the number of bytes in the document and in the arrays."""
MAX_DOCUMENT_BYTES = 256 << 20
"""A limit on the document's size, so that text is not mistaken for a huge frame."""

_LOCATION: TypeAdapter[tuple[NonNegativeInt, tuple[NonNegativeInt, ...]]] = TypeAdapter(
    tuple[NonNegativeInt, tuple[NonNegativeInt, ...]]
)
"""An array's offset and shape."""


class FrameError(ValueError):
    """The bytes are not a sequence of complete frames."""


def _validator(dtype: str, ndim: int) -> PlainValidator:
    """Build the validator of an array field, which takes an array or its location in a frame."""
    stored = np.dtype(dtype)

    def validate(value: object, info: ValidationInfo) -> npt.NDArray[Any]:
        if info.mode == "json":
            assert isinstance(info.context, bytearray), "arrays can only be read from a frame"
            value = _read_array(value, stored, info.context)
        if not isinstance(value, np.ndarray) or (value.dtype, value.ndim) != (stored, ndim):
            found = f"{value.dtype} {value.shape}" if isinstance(value, np.ndarray) else type(value)
            raise ValueError(f"found {found}, expected a {ndim}-dimensional {stored} array")
        return value

    return PlainValidator(validate)


def _read_array(location: object, dtype: np.dtype[Any], data: bytearray) -> npt.NDArray[Any]:
    offset, shape = _LOCATION.validate_python(location)
    count = math.prod(shape)
    end = offset + count * dtype.itemsize
    if end > len(data):
        raise ValueError(f"the array ends at byte {end}, but the frame has only {len(data)}")
    # The copy is aligned and writable, and does not keep the whole frame in memory.
    return np.frombuffer(data, dtype, count, offset).reshape(shape).copy()


def _write_array(array: npt.NDArray[Any], info: SerializationInfo) -> tuple[int, tuple[int, ...]]:
    data = info.context
    assert isinstance(data, bytearray), "a message with arrays can only be sent as a frame"
    offset = len(data)
    data.extend(array.tobytes())
    return offset, array.shape


_SERIALIZER = PlainSerializer(_write_array, when_used="json")
BoolVector = Annotated[npt.NDArray[np.bool_], _validator("?", 1), _SERIALIZER]
Int32Vector = Annotated[npt.NDArray[np.int32], _validator("<i4", 1), _SERIALIZER]
Float32Vector = Annotated[npt.NDArray[np.float32], _validator("<f4", 1), _SERIALIZER]
Uint16Cube = Annotated[npt.NDArray[np.uint16], _validator("<u2", 3), _SERIALIZER]


def encode(message: BaseModel) -> bytes:
    """Serialize a message as one frame."""
    data = bytearray()
    document = message.model_dump_json(context=data).encode()
    return b"".join([LENGTHS.pack(len(document), len(data)), document, data])


def decode[Value](chunks: Iterable[bytes], schema: TypeAdapter[Value]) -> Iterator[Value]:
    """Yield each message in a stream of bytes as soon as its frame is complete.

    Raises `FrameError` if the stream ends within a frame, and pydantic's `ValidationError` if a
    message does not match `schema`.
    """
    buffer = bytearray()
    for chunk in chunks:
        buffer += chunk
        while len(buffer) >= LENGTHS.size:
            document_bytes, data_bytes = LENGTHS.unpack_from(buffer)
            if document_bytes > MAX_DOCUMENT_BYTES:
                raise FrameError(f"found {bytes(buffer[:80])!r}, expected the start of a frame")
            middle = LENGTHS.size + document_bytes
            end = middle + data_bytes
            if len(buffer) < end:
                break
            document = buffer[LENGTHS.size : middle]
            data = buffer[middle:end]
            del buffer[:end]
            yield schema.validate_json(document, context=data)
    if buffer:
        raise FrameError(f"the data ends {len(buffer)} bytes into a frame")
