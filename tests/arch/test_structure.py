"""Imports have no cycle, and each class name has one meaning."""

import ast
import graphlib
import re
from collections import defaultdict

import grimp


def test_imports_have_no_cycle_even_for_typing_or_inside_functions():
    graph = grimp.build_graph("geo_diloco", cache_dir=None)
    imports = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}
    assert len(list(graphlib.TopologicalSorter(imports).static_order())) == len(graph.modules) > 100


def test_no_test_module_is_imported_by_another_module(repository):
    """Shared helpers belong in tests/support. A test's child process may import that test's own module."""
    imports = re.compile(r"(?m)^\s*(?:from|import) (tests\b[\w.]*)(?: import (\([^)]*\)|.*))?")
    found = []
    for path in sorted((repository / "tests").rglob("*.py")):
        for module, names in imports.findall(path.read_text("utf-8")):
            test_modules = set(re.findall(r"\btest_\w+", f"{module} {names}")) - {path.stem}
            found += [f"{path.relative_to(repository)} imports {each}" for each in sorted(test_modules)]
    assert found == []


def test_no_class_name_is_defined_twice(sources):
    homes = defaultdict(list)
    for source in sources:
        for node in source.tree.body:
            if isinstance(node, ast.ClassDef):
                homes[node.name].append(source.path)
    assert not {name: paths for name, paths in homes.items() if len(paths) > 1}


def test_peer_traffic_has_one_http_client(sources):
    assert not [each.path for each in sources if "urlopen" in each.text or "build_opener" in each.text]
