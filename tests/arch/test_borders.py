"""The protocol core imports only deterministic modules and does not depend on the order of a set."""

from __future__ import annotations

import ast
from typing import Any

# Some of these import a clock or a file system themselves; what matters is that the core can't use one.
ALLOWED_IN_THE_CORE = {
    "__future__",
    "bisect",
    "collections",
    "dataclasses",
    "enum",
    "functools",
    "hashlib",
    "zlib",
    "heapq",
    "itertools",
    "json",
    "math",
    "operator",
    "re",
    "statistics",
    "typing",
    "geo_diloco",
}


def test_the_core_imports_nothing_that_could_wait_or_differ(sources: list[Any]) -> None:
    core = [s for s in sources if s.path.startswith(("protocol/", "manifest/", "errors.py"))]
    assert len(core) > 5
    found = {(s.path, name) for s in core for name in s.imported_libraries() if name not in ALLOWED_IN_THE_CORE}
    assert not found


def test_the_core_iterates_no_set_it_has_just_made(sources: list[Any]) -> None:
    """A set's order depends on the hash seed; what comes of it would differ between two processes."""
    found = [
        f"{source.path}:{node.lineno}"
        for source in sources
        if source.path.startswith("protocol/")
        for loop in source.nodes
        if isinstance(loop, ast.For | ast.comprehension) and _makes_a_set(node := loop.iter)
    ]
    assert not found


def _makes_a_set(node: ast.expr) -> bool:
    if isinstance(node, ast.Set | ast.SetComp):
        return True
    return isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id in ("set", "frozenset")


def test_the_core_contains_no_sentence(sources: list[Any]) -> None:
    """Its reasons are codes. Only docstrings and the messages of failed assertions are prose."""

    def sentences(node: ast.AST) -> list[str]:
        if isinstance(node, ast.Assert | ast.Raise) or (
            isinstance(node, ast.Expr) and type(node.value) is ast.Constant
        ):
            return []
        if isinstance(node, ast.Constant) and isinstance(node.value, str) and " " in node.value:
            return [] if "|" in node.value else [node.value]  # a quoted type
        return [each for child in ast.iter_child_nodes(node) for each in sentences(child)]

    assert not [(s.path, text) for s in sources if s.path.startswith("protocol/") for text in sentences(s.tree)]
