"""The structural rules that neither import-linter nor Ruff can check; theirs are in .importlinter and pyproject.toml."""

import ast
from pathlib import Path

import grimp

SRC = Path(__file__).resolve().parent.parent / "src" / "hansa"


def test_numpy_never_loads_pickles():
    paths = sorted(SRC.rglob("*.py"))
    assert SRC / "errors.py" in paths

    for path in paths:
        text = path.read_text(encoding="utf-8")
        if "allow_pickle" not in text:
            continue
        for node in ast.walk(ast.parse(text)):
            if isinstance(node, ast.keyword) and node.arg == "allow_pickle":
                assert ast.unparse(node.value) == "False", f"{path}:{node.lineno}"


def test_no_cycle_passes_through_a_package_init():
    """import-linter's cycle contract compares siblings, so it misses a module that imports its own package's ``__init__``."""
    graph = grimp.build_graph("hansa", cache_dir=None)
    assert not [
        (*chain, package)
        for package in graph.modules
        for module in graph.find_modules_that_directly_import(package)
        if module.startswith(f"{package}.") and (chain := graph.find_shortest_chain(package, module))
    ]
