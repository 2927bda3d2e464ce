"""Triton kernels, ours and those of libraries, run unchanged in Triton's interpreter."""

import ml_dtypes
import numpy as np

from tests.emulator.kernels import launching


def check_launches(interpreter):
    """Reject host pointers, as a compiled kernel's launcher does."""
    compute_in_bf16(interpreter)
    run = interpreter.GridExecutor.__call__

    def launch(executor, *args, **kwargs):
        if executor.fn.__module__.startswith("fla."):
            executor.fn.__globals__["range"] = _loop
        with launching(executor.fn.__name__, (*args, *kwargs.values())):
            return run(executor, *args, **kwargs)

    interpreter.GridExecutor.__call__ = launch
    # The interpreter would copy each argument to the host and back. They are there already.
    interpreter.GridExecutor._init_args_hst = lambda executor, args, kwargs: (args, kwargs)
    interpreter.GridExecutor._restore_args_dev = lambda executor, *arguments: None


class _LoopIndex(int):
    """A loop variable, which is a tensor in a compiled kernel but a plain integer here."""

    def to(self, _dtype):
        return int(self)


def _loop(*bounds):
    return map(_LoopIndex, range(*bounds))


def compute_in_bf16(interpreter):
    """Teach the interpreter bf16 arithmetic. It would compute on the bits, and truncate in casts."""
    builder = interpreter.InterpreterBuilder
    tl = interpreter.tl
    cast = builder.cast_impl
    unary = builder.unary_op
    binary = builder.binary_op
    dot = builder.create_dot

    def widened(handle):
        if handle.dtype.scalar != tl.bfloat16:
            return handle
        values = handle.data.view(ml_dtypes.bfloat16).astype(np.float32)
        return interpreter.TensorHandle(values, tl.float32)

    def cast_impl(self, source, dtype):
        if dtype.scalar != tl.bfloat16:
            return cast(self, widened(source), dtype)
        bits = widened(source).data.astype(ml_dtypes.bfloat16).view(np.uint16)
        return interpreter.TensorHandle(bits, tl.bfloat16)

    def binary_op(self, left, right, operator):
        result = binary(self, widened(left), widened(right), operator)
        is_rounded = left.dtype.scalar == tl.bfloat16 and result.data.dtype == np.float32
        return cast_impl(self, result, tl.bfloat16) if is_rounded else result

    def unary_op(self, operand, operator):
        result = unary(self, widened(operand), operator)
        return (
            cast_impl(self, result, tl.bfloat16) if operand.dtype.scalar == tl.bfloat16 else result
        )

    builder.cast_impl = cast_impl
    builder.unary_op = unary_op
    builder.binary_op = binary_op
    builder.create_dot = lambda self, a, b, *rest: dot(self, widened(a), widened(b), *rest)


def widen_swiglu_tiles(swiglu):
    """Give each program of Megatron's SwiGLU more rows, since the interpreter's cost is per program."""
    choose = swiglu._mr_config

    def choose_wider(num_columns):
        rows, *others = choose(num_columns)
        return 8 * rows, *others

    swiglu._mr_config = choose_wider


def skip_autotuning(autotuner):
    """Take each kernel's first configuration, because timing the others needs a driver."""
    create = autotuner.Autotuner.__init__

    def create_with_one(tuner, *args, **kwargs):
        create(tuner, *args, **kwargs)
        tuner.configs = tuner.configs[:1]

    autotuner.Autotuner.__init__ = create_with_one
