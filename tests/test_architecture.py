"""The structural rules that neither import-linter nor Ruff can check; theirs are in .importlinter and pyproject.toml."""

import ast
import re
from pathlib import Path

import grimp

ROOT = Path(__file__).resolve().parent.parent
SRC = ROOT / "src" / "hansa"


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


def find_named_test_modules(source):
    """Return the test modules that ``source`` imports, or names in an import path such as a plan's."""
    modules = set(re.findall(r"\btests(?:\.\w+)*?\.test_\w+", source))
    for package, names in re.findall(r"from (tests[\w.]*) import (\([^)]*|.*)", source):
        modules.update(f"{package}.{name}" for name in re.findall(r"\btest_\w+", names))
    return modules


def test_no_file_imports_a_test_file():
    """What two files share belongs in a support module, so that a test file can change without breaking another."""
    paths = [path for folder in ("tests", "bench", "docs") for path in (ROOT / folder).rglob("*.py")]
    modules = {".".join(path.relative_to(ROOT).with_suffix("").parts): path for path in paths}
    assert __name__ in modules

    violations = []
    for module, path in modules.items():
        named = find_named_test_modules(path.read_text(encoding="utf-8"))
        violations += [f"{module} imports {other}" for other in named if other in modules and other != module]
    assert not violations
