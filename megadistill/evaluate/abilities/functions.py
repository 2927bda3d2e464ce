"""Finds a Python function in an answer and normalizes its body. Nothing is executed."""

import ast
import re
import textwrap
import warnings

MAX_LINES = 100


def find_function(answer: str, name: str) -> ast.FunctionDef | None:
    """Parse the first valid definition of `name`. Return None if there is none."""
    # `name = lambda x: y` is read as `def name(x): return y`.
    answer = re.sub(rf"\b({re.escape(name)}) = lambda ([\w, ]+):", r"def \1(\2): return ", answer)
    starts = re.finditer(rf"(?<![ \t])([ \t]*)def {re.escape(name)}\(", answer)
    return next(filter(None, map(_parse, starts)), None)


def _parse(start: re.Match[str]) -> ast.FunctionDef | None:
    """Parse the definition at a match, whose first group is its indentation."""
    first, *rest = start.string[start.start() :].partition("```")[0].splitlines()[:MAX_LINES]
    lines = [first.partition("`")[0]]
    for line in rest:
        if line[: len(start[1]) + 1].strip():  # The indented block has ended.
            break
        lines.append(line)
    try:
        with warnings.catch_warnings(action="ignore"):  # Invalid escapes cause warnings.
            function = ast.parse(textwrap.dedent("\n".join(lines))).body[0]
    except SyntaxError, ValueError, RecursionError, MemoryError:
        return None
    return function if isinstance(function, ast.FunctionDef) else None


def body_text(function: ast.FunctionDef) -> str:
    """Format a function's statements in a standard way, without its docstring and comments."""
    statements = function.body[ast.get_docstring(function) is not None :]
    try:
        return "\n".join(map(ast.unparse, statements))
    except ValueError, RecursionError:  # Some literals parse, but cannot be written.
        return ""
