"""Normalizes sqlglot's syntax trees, so that two spellings of one query are equal.

Layout, the case and quoting of names, aliases, and the order of conditions, inner joins and result
columns are ignored. Operators, values and the sort order count.
"""

import logging
import re
from collections import Counter, defaultdict
from collections.abc import Hashable, Iterable, Sequence
from typing import Any

import sqlglot
from sqlglot import exp
from sqlglot.errors import SqlglotError
from sqlglot.optimizer.scope import Scope, traverse_scope

DIALECTS = ("sqlite", "mysql", "postgres", "tsql", "bigquery", "snowflake", "oracle")
"""Tried in this order. Double quotes mark a name in the first, and a string in the second."""
_MIRRORED = {"gt": "lt", "gte": "lte"}
_SYMMETRIC = ("eq", "neq", "add", "mul")

# It would warn of every answer that it cannot parse.
logging.getLogger("sqlglot").setLevel(logging.ERROR)


def are_equivalent(actual: str, expected: str) -> bool:
    """Compare two scripts in the first dialect that can read the expected one."""
    readings_left = 2 if '"' in actual + expected else 1
    for dialect in DIALECTS:
        if not (expected_trees := _statements(expected, dialect)):
            continue
        actual_trees = _statements(actual, dialect)
        _drop_needless_tables([*actual_trees, *expected_trees])
        try:
            if _key(actual_trees) == _key(expected_trees):
                return True
        except RecursionError:  # The answer loops.
            return False
        if not (readings_left := readings_left - 1):
            break
    return False


def _statements(sql: str, dialect: str) -> list[exp.Expr]:
    """Parse a script and resolve its aliases. The list is empty if it is invalid."""
    try:
        trees = [tree for tree in sqlglot.parse(sql, read=dialect) if tree is not None]
        for tree in trees:
            for identifier in tree.find_all(exp.Identifier):
                identifier.set("this", identifier.name.lower())
            _resolve_outputs(tree)
            _resolve_tables(tree)
    # A function with the wrong arguments can raise any of the built-in errors.
    except SqlglotError, RecursionError, ValueError, LookupError, AttributeError, TypeError:
        return []
    return [tree for tree in trees if not isinstance(tree, exp.Semicolon)]


def _resolve_outputs(select: exp.Expr) -> None:
    """Replace the names and the positions of a query's results with their expressions."""
    if not isinstance(select, exp.Select):
        return
    outputs = [one.unalias() for one in select.expressions]
    named = {one.alias: one.this for one in select.expressions if isinstance(one, exp.Alias)}
    numbered = {str(number): one for number, one in enumerate(outputs, start=1)}
    for clause in filter(None, map(select.args.get, ("group", "having", "order"))):
        for node in list(clause.walk(prune=lambda one: isinstance(one, exp.AggFunc | exp.Query))):
            is_term = isinstance(node.parent, exp.Group | exp.Ordered)
            if isinstance(node, exp.Column) and not node.table and node.name in named:
                node.replace(named[node.name].copy())
            elif is_term and node.is_int and node.name in numbered:
                node.replace(numbered[node.name].copy())
    select.set("expressions", outputs)


def _resolve_tables(tree: exp.Expr) -> None:
    """Qualify columns with the names of their tables, and remove the aliases."""
    scopes = traverse_scope(tree) if isinstance(tree, exp.Query) else []
    for scope in scopes:
        names = _table_names(scope)
        own = list(scope.selected_sources)
        for column in scope.find_all(exp.Column):
            alias = column.table or (own[0] if len(own) == 1 else "")
            column.set("table", exp.to_identifier(names.get(alias, f"?{alias}")) if alias else None)
    for scope in scopes:
        for source in (*scope.tables, *scope.derived_tables):
            if not source.alias_column_names:
                source.set("alias", None)


def _table_names(scope: Scope) -> dict[str, str]:
    """Map each visible alias to its table, with a number that tells its occurrences apart."""
    names = _table_names(scope.parent) if scope.parent else {}
    counts = Counter(name.rpartition("#")[0] for name in names.values())
    for alias, (source, _) in scope.selected_sources.items():
        table = source.name if isinstance(source, exp.Table) else ""
        names[alias] = f"{table}#{counts[table]}"
        counts[table] += 1
    return names


def _drop_needless_tables(trees: Sequence[exp.Expr]) -> None:
    """Unqualify each column that both queries take from one table, as either may have done."""
    by_name = defaultdict(list)
    for tree in trees:
        for column in tree.find_all(exp.Column):
            by_name[column.name].append(column)
    for columns in by_name.values():
        if len({column.table for column in columns} - {""}) == 1:
            for column in columns:
                column.set("table", None)


def _key(node: Any) -> Hashable:
    """Convert a tree to a value in which only the order that matters is kept."""
    if isinstance(node, list):
        return tuple(map(_key, node))
    if not isinstance(node, exp.Expr):
        return str(node).lower()
    if isinstance(node, exp.Paren | exp.Identifier):
        return _key(node.this)
    if isinstance(node, exp.Literal):
        is_compared = node.is_number and isinstance(node.parent, exp.Predicate)
        return node.is_string, re.sub(r"\.0*$", "", node.name) if is_compared else node.name
    if isinstance(node, exp.And | exp.Between):
        return "and", _conditions(node)
    if isinstance(node, exp.Or):
        return "or", frozenset(map(_key, node.flatten()))
    if node.key in _SYMMETRIC:
        return node.key, _unordered([node.this, node.expression])
    if node.key in _MIRRORED:
        return _comparison(_MIRRORED[node.key], node.expression, node.this)
    return node.key, frozenset(_parts(node).items())


def _parts(node: exp.Expr) -> dict[str, Hashable]:
    parts = {name: _key(value) for name, value in node.args.items() if value}
    if isinstance(node, exp.In | exp.Group | exp.Update) or (
        node.key == "select" and not node.parent
    ):
        parts["expressions"] = _unordered(node.expressions)
    if isinstance(node, exp.Count) and isinstance(node.this, exp.Literal):
        parts["this"] = _key(exp.Star())
    if isinstance(node, exp.Join) and node.kind in ("INNER", "OUTER"):
        del parts["kind"]
    if (
        isinstance(node, exp.Select)
        and (joins := node.args.get("joins"))
        and all(map(_is_inner, joins))
    ):
        start, where = node.args.get("from_"), node.args.get("where")
        conditions = [where and where.this, *(join.args.get("on") for join in joins)]
        parts["from_"] = _unordered(one.this for one in (start, *joins) if one)
        parts["where"] = frozenset().union(*map(_conditions, filter(None, conditions)))
        del parts["joins"]
    return parts


def _is_inner(join: exp.Join) -> bool:
    is_special = join.side or join.method or join.args.get("using")
    return join.kind in ("", "INNER", "CROSS") and not is_special


def _conditions(node: exp.Expr) -> frozenset[Hashable]:
    """Return the conditions that must all hold."""
    if isinstance(node, exp.Paren):
        return _conditions(node.this)
    if isinstance(node, exp.And):
        return _conditions(node.this) | _conditions(node.expression)
    if isinstance(node, exp.Between):
        pairs = [(node.args["low"], node.this), (node.this, node.args["high"])]
        return frozenset(_comparison("lte", *pair) for pair in pairs)
    return frozenset(() if node == exp.true() else [_key(node)])


def _comparison(operator: str, left: exp.Expr, right: exp.Expr) -> Hashable:
    return operator, frozenset([("this", _key(left)), ("expression", _key(right))])


def _unordered(nodes: Iterable[exp.Expr]) -> Hashable:
    return frozenset(Counter(map(_key, nodes)).items())
