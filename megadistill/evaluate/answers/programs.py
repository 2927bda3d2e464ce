"""Finds the source code in an answer, and compares two programs without running them."""

import ast
import re
import textwrap
import warnings
from collections import Counter
from collections.abc import Iterator, Sequence
from functools import lru_cache

from pygments.lexer import Lexer
from pygments.lexers import get_lexer_by_name
from pygments.token import Comment, Keyword, String
from pygments.util import ClassNotFound

from megadistill.evaluate.answers.text import overlap_f1

PARTIAL_CREDIT = 0.5
"""The most that a different program scores, since one token can make it wrong."""
MAX_NGRAM = 4
MIN_FENCED_SHARE = 0.2
"""Share of a text's characters from which its code is the answer, and not an illustration."""
_BLOCK = re.compile(r"```(?:[ \t]*([\w+#.-]*)[ \t]*\r?\n)?(.*?)(?:```|\Z)", re.DOTALL)
_NOT_CODE = frozenset(("text", "txt", "plaintext", "markdown", "md", "json", "output", "csv"))
_COMMAND = re.compile(r"(?:\$ )?[a-z][\w.-]*(?: \S+){0,4}? (?:--?[A-Za-z]|\| [a-z]|[.~]?/\w)")
_CODE_LINE = re.compile(
    r"[;{}]$|[A-Za-z_]{2}[(\[]|</\w|^<[\w!?]|\)<?-\[|\(\w*:\w|:=|::|<-|==|&&|\{ ?\?\w"
    r"|^(?:#include|import|def|return|end|fi|done|else|echo|puts|let|var|const)\b|^[)\]]"
    r"|\$[({]|^[a-z_]\w{2,} ?[-+*]?= ?[\"\[{$]|^(?:Dim|End (?:Function|Sub|If|Module))\b"
)
_COMMENT_LINE = re.compile(r"//|/?\*(?!\*\w)|# |-- ")
_STRING = r""""(?:\\.|[^"\\\n])*"|(?<!\w)'(?:\\.|[^'\\\n])*'"""
_PROSE = re.compile(r"(?:\b[^\W\d_]+,? ){6}|[^\W\x00-\u2fff]{6}|\\[a-z]{3}|\w\)?\.$")
_TOKEN = re.compile(r"\w+|[=!<>]=+|=>|\+\+|--|\S")
_SHELL_TOKEN = re.compile(r"[\w./~*-]+|\S")
_INDENTED = ("Python", "YAML")
_WITH_VARIABLES = (
    *("C", "C++", "C#", "Java", "JavaScript", "TypeScript", "Go", "Rust", "Kotlin", "Swift"),
    *("Scala", "Ruby", "PHP", "Lua", "Dart", "Julia"),
)
_DECLARATION = re.compile(
    r"(?<![(,.] )(?<!\S)(\w+) (?:: )?=(?= )|(?<!\S)(\w+) =>"
    r"|\b(?:let|mut|var|val|const|for|int|long|float|double|char|bool|boolean|auto|[Ss]tring) "
    r"(?:[*&\[\]] )*(?=(\w+) [^(])"
)
_PARAMETERS = re.compile(r"\b(?:function|func|fn|fun|def) (?:\w+ )?(\([^()]*)|(\([^()]*)\) =>")


def code_blocks(text: str) -> list[tuple[str, str]]:
    """List the language and the content of each code fence. The last may be unclosed."""
    return [(name.lower(), code) for name, code in _BLOCK.findall(text) if code.strip()]


def python_tree(code: str) -> ast.Module | None:
    """Parse Python code, or return None if it is invalid."""
    try:
        with warnings.catch_warnings(action="ignore"):  # Invalid escapes
            return ast.parse(code)
    except SyntaxError, ValueError, RecursionError, MemoryError:
        return None


def is_code(text: str) -> bool:
    """Return whether a text is source code, or an explanation around fenced code."""
    if blocks := code_blocks(text):
        codes = [code for name, code in blocks if name not in _NOT_CODE and (name or is_code(code))]
        return sum(map(len, codes)) >= MIN_FENCED_SHARE * len(text)
    lines = [line.strip() for line in re.sub(_STRING, '""', text).splitlines()]
    lines = [line for line in lines if line and not _COMMENT_LINE.match(line)]
    num_code = sum(
        bool(_CODE_LINE.search(line) or _COMMAND.match(line)) and not _PROSE.search(line)
        for line in lines
    )
    if text.startswith(("#!/", "#include", "<?php")):
        return True
    return num_code > 0 and (2 * num_code >= len(lines) or _language_of(text) == "python")


def code_similarity(answer: str, reference: str) -> float:
    """Score 1 for the same program, and otherwise a part of the F1 of their token n-grams."""
    blocks = _programs(reference)
    name, longest = max(blocks, key=lambda block: len(block[1]))
    lexer = _lexer(name or _language_of(longest))
    expected = _tokens("\n".join(code for other, code in blocks if other == name), lexer)
    if answer == reference or not expected:
        return float(answer == reference)
    # Other blocks may show how to install or call the program.
    codes = [code for _, code in _programs(answer)]
    candidates = {"\n".join(codes), codes[0], codes[-1], max(codes, key=len)}
    return max(_similarity(_tokens(code, lexer), expected) for code in candidates)


def _programs(text: str) -> list[tuple[str, str]]:
    blocks = [block for block in code_blocks(text) if block[0] not in _NOT_CODE]
    return blocks or code_blocks(text) or [("", re.sub(r"\A`([^`]+)`\Z", r"\1", text))]


def _similarity(actual: Sequence[str], expected: Sequence[str]) -> float:
    if actual == expected:
        return 1.0
    return PARTIAL_CREDIT * overlap_f1(_ngrams(actual), _ngrams(expected))


def _ngrams(tokens: Sequence[str]) -> list[tuple[str, ...]]:
    # One more variable renumbers all later ones.
    words = ["_v" if re.fullmatch(r"_v\d+", token) else token for token in tokens]
    sizes = range(1, MAX_NGRAM + 1)
    return [tuple(words[i : i + size]) for size in sizes for i in range(len(words) - size + 1)]


def _language_of(code: str) -> str:
    """Guess a language with the same comments and strings. Pygments guesses badly on snippets."""
    if re.match(r"#!/.*sh\b", code):
        return "bash"
    if _COMMAND.match(code) and not re.match(r"\w+ (?:\w+ )?=|return\b", code):
        return "bash"
    if not code.rstrip().endswith(";") and _python_program(code):
        return "python"
    if code.lstrip().startswith("<") and "<?php" not in code:
        return "html"
    return "javascript" if re.search(r"[;{}]\s*$|=>", code, re.MULTILINE) else "text"


@lru_cache(maxsize=64)
def _lexer(language: str) -> Lexer:
    try:
        return get_lexer_by_name(language, startinline=True)
    except ClassNotFound:
        return get_lexer_by_name("text")


def _tokens(code: str, lexer: Lexer) -> list[str]:
    """Split code into tokens without comments and layout, and number its variables."""
    code = _standard_python(code) if lexer.name == "Python" else textwrap.dedent(code)
    if lexer.name in _INDENTED:
        code = re.sub(r"(?m)^ +(?=[^\s#])", lambda run: f"{run[0]}_indent{len(run[0])} ", code)
    pattern = _SHELL_TOKEN if lexer.name == "Bash" else _TOKEN
    tokens: list[str] = []
    keywords = set()
    plain = ""
    for kind, text in lexer.get_tokens(code):
        if kind in String:
            is_literal = lexer.name == "Bash" and "$" in text
            tokens += [
                *pattern.findall(plain),
                "\0" + (text if is_literal else text.replace("'", '"')),
            ]
            plain = ""
        elif kind not in Comment or kind in Comment.Preproc or kind in Comment.PreprocFile:
            plain += text
        if kind in Keyword:
            keywords.add(text.strip())
    tokens += pattern.findall(plain)
    if lexer.name not in _WITH_VARIABLES:
        return tokens
    return list(_numbered(tokens, _declared(tokens) - keywords))


def _declared(tokens: Sequence[str]) -> set[str]:
    """Find the variables and parameters that a program both declares and uses."""
    code = " ".join(token for token in tokens if token[0] != "\0")
    names = {"".join(groups) for groups in _DECLARATION.findall(code)}
    for groups in _PARAMETERS.findall(code):
        names.update(re.findall(r"[(,] (?:\$ )?(\w+)", "".join(groups)))
    counts = Counter(tokens)
    return {name for name in names if name.isidentifier() and counts[name] > 1}


def _numbered(tokens: Sequence[str], variables: set[str]) -> Iterator[str]:
    numbers: dict[str, str] = {}
    for previous, token in zip(["", *tokens], tokens, strict=False):
        is_variable = token in variables and previous != "."
        yield numbers.setdefault(token, f"_v{len(numbers)}") if is_variable else token


def _python_program(code: str) -> ast.Module | None:
    """Parse a program, or a function's body whose first line has lost its indentation."""
    return python_tree(textwrap.dedent(code)) or python_tree(textwrap.dedent(f"    {code}"))


def _standard_python(code: str) -> str:
    """Format Python without docstrings and signatures' annotations, and number its variables."""
    if (tree := _python_program(code)) is None:
        return code
    for node in ast.walk(tree):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            node.returns = None
        if isinstance(node, ast.Module | ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
            node.body = node.body[ast.get_docstring(node) is not None :]
        elif isinstance(node, ast.arg):
            node.annotation = None
    _number_variables(tree)
    try:
        return ast.unparse(tree)
    except RecursionError, ValueError:
        return code


def _number_variables(tree: ast.Module) -> None:
    parameters = [node for node in ast.walk(tree) if isinstance(node, ast.arg)]
    names = [node for node in ast.walk(tree) if isinstance(node, ast.Name)]
    read = {name.id for name in names if isinstance(name.ctx, ast.Load)}
    bound = [parameter.arg for parameter in parameters]
    bound += [name.id for name in names if isinstance(name.ctx, ast.Store) and name.id in read]
    numbers = {name: f"_v{number}" for number, name in enumerate(dict.fromkeys(bound))}
    for parameter in parameters:
        parameter.arg = numbers[parameter.arg]
    for name in names:
        name.id = numbers.get(name.id, name.id)
