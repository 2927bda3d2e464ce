"""Test driver that runs inside the sandbox and calls LiveCodeBench's official test code.

The program under test runs in a separate process, which receives only the program and the test
inputs. It sees neither the expected outputs nor the file descriptor for the results, so it can pass
only by answering correctly.

    python driver.py <INPUT >RESULTS

INPUT is JSON with `packages` (the directory with NumPy), `testing` (the source of testing_util.py),
`program`, the `public` and `hidden` tests, `function`, and `seconds` per test. RESULTS starts with
an empty line, written just before the program starts. A JSON list follows, with the result of each
test that ran and then the total number of tests.
"""

import base64
import io
import json
import os
import pickle
import signal
import socket
import sys
import zlib
from functools import partial
from types import ModuleType, SimpleNamespace
from typing import Any, NoReturn

STDIO = "wrapped_function"
"""Name of the function in which testing_util wraps a program that reads stdin."""
MAX_INT_DIGITS = 50_000
"""The official evaluator raises Python's limit of 4,300 digits to this, outside testing_util."""
PLAIN = {
    "builtins": [
        "bool",
        "complex",
        "dict",
        "float",
        "frozenset",
        "int",
        "list",
        "range",
        "set",
        "str",
        "tuple",
    ],
    "collections": ["Counter", "OrderedDict", "defaultdict", "deque"],
    "decimal": ["Decimal"],
    "fractions": ["Fraction"],
}


class PlainUnpickler(pickle.Unpickler):
    """An unpickler restricted to the standard value types that a program may return."""

    def find_class(self, module: str, name: str) -> Any:
        if name not in PLAIN.get(module, ()):
            raise pickle.UnpicklingError(f"expected plain values, found {module}.{name}")
        return super().find_class(module, name)


class PlainPickler(pickle.Pickler):
    """A pickler that converts a returned value to the built-in type that it compares equal to.

    The official evaluator compares with `==` in the program's own process, so it accepts a named
    tuple or a NumPy integer, whose classes the driver must not load.
    """

    def reducer_override(self, value: Any) -> Any:
        kind = type(value)
        if kind.__module__ == "numpy" and getattr(value, "size", None) == 1:
            # Larger arrays have no truth value, so they fail in the official evaluator too.
            plain = value.tolist()
            return type(plain), (plain,)
        if kind.__module__ == "sortedcontainers.sortedlist":
            return list, (list(value),)
        if isinstance(value, str):
            return str, (str.__str__(value),)  # str() of an enum member is its name
        for base in (int, float, list, tuple, dict):
            if issubclass(kind, base):
                return base, (base(value),)
        return NotImplemented


class Program:
    """A proxy through which the test code calls the program's process."""

    def __init__(self) -> None:
        parent_end, child_end = socket.socketpair()
        self._pid = os.fork()
        if self._pid == 0:
            parent_end.close()
            serve(child_end)
        child_end.close()
        self._stream = parent_end.makefile("rwb")
        self._kill = os.kill  # The test code's reliability guard removes os.kill.

    def ask(self, *request: object) -> Any:
        """Send a request to the program's process and return the reply, or raise its error."""
        pickle.dump(request, self._stream)
        self._stream.flush()
        succeeded, value = PlainUnpickler(self._stream).load()
        if not succeeded:
            raise RuntimeError(value)
        return value

    def compile(self, code: str, seconds: int, *, function: str | None) -> SimpleNamespace:
        """Replace `compile_code`, returning proxies for the program's functions."""
        signal.alarm(seconds)
        try:
            self.ask("compile", code, seconds)
        finally:
            signal.alarm(0)  # parsing the tests comes next and does not count against the program
        names = [name for name in (STDIO, function) if name]
        return SimpleNamespace(**{name: partial(self.call, name) for name in names})

    def call(self, name: str, *arguments: object) -> Any:
        return self.ask("call", name, arguments)

    def read(self, _: object, text: str) -> None:
        """Replace `call_method`: run the program on stdin `text` and print its output here."""
        sys.stdout.write(self.ask("read", text))

    def end(self) -> None:
        self._kill(self._pid, signal.SIGKILL)


def serve(link: socket.socket) -> NoReturn:
    """Compile the program and call its functions on request, in the child process."""
    devnull = os.open(os.devnull, os.O_RDWR)
    for descriptor in range(3):
        os.dup2(devnull, descriptor)
    stream = link.makefile("rwb")
    solution: Any = None
    testing: Any = None
    while True:
        kind, *rest = pickle.load(stream)
        answer: Any = None
        try:
            if kind == "load":
                testing = load_testing(*rest)
                testing.reliability_guard()
            elif kind == "compile":
                solution = testing.compile_code(*rest)
            elif kind == "call":
                answer = testing.get_function(solution, rest[0])(*rest[1])
            else:
                with testing.Capturing() as captured:
                    testing.call_method(testing.get_function(solution, STDIO), *rest)
                answer = captured[0]
            reply = pickled((True, answer))
        except BaseException as error:  # noqa: BLE001 - a program may raise anything
            reply = pickled((False, repr(error)))
        stream.write(reply)
        stream.flush()


def pickled(value: object) -> bytes:
    """Pickle a value in a form that `PlainUnpickler` accepts."""
    buffer = io.BytesIO()
    PlainPickler(buffer).dump(value)
    return buffer.getvalue()


def load_testing(packages: str, source: str) -> ModuleType:
    """Load the source of testing_util.py as a module."""
    sys.path.append(packages)
    testing = ModuleType("testing_util")
    exec(compile(source, "testing_util.py", "exec"), testing.__dict__)
    return testing


def tests_of(public: str, hidden: str) -> list[dict[str, str]]:
    """Decode all tests of a problem. Hidden tests are JSON, or a compressed pickle in base64."""
    try:
        hidden_tests = json.loads(hidden)
    except ValueError:
        packed = zlib.decompress(base64.b64decode(hidden))
        hidden_tests = json.loads(PlainUnpickler(io.BytesIO(packed)).load())
    return [*json.loads(public), *hidden_tests]


def main() -> None:
    """Test the program and print the results."""
    sys.set_int_max_str_digits(MAX_INT_DIGITS)
    program = Program()  # Fork before reading the tests, so that the child cannot see them.
    results_stream = sys.stdout
    sys.stdout = sys.stderr
    payload = json.load(sys.stdin)
    testing_arguments = payload["packages"], payload["testing"]
    program.ask("load", *testing_arguments)
    testing: Any = load_testing(*testing_arguments)
    testing.compile_code = partial(program.compile, function=payload["function"])
    testing.call_method = program.read
    tests = tests_of(payload["public"], payload.pop("hidden"))
    num_tests = len(tests)
    input_output = json.dumps(
        {
            "inputs": [test["input"] for test in tests],
            "outputs": [test["output"] for test in tests],
            "fn_name": payload["function"],
        }
    )
    del tests  # hundreds of megabytes for some problems
    print(file=results_stream, flush=True)
    try:
        results, _ = testing.run_test(
            {"input_output": input_output}, test=payload["program"], timeout=payload["seconds"]
        )
    finally:
        program.end()
    print(
        json.dumps([*(int(result) for result in results), num_tests]),
        file=results_stream,
        flush=True,
    )


if __name__ == "__main__":
    main()
