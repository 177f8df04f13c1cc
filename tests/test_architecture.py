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


SOURCE_BOUNDARIES = {
    # A plan, or its tables before they are validated.
    "config/extras.py",
    "config/plan_files.py",
    "config/respell.py",
    "export/model_card.py",
    "plan/checkpoints.py",
    "plan/data_spec.py",
    "search/plan_paths.py",
    "simulation/plan_data.py",
    # A binding, or its serialized form.
    "data/linked_tables.py",
    "data/readers/linked/source.py",
    "data/site/binding.py",
    "deployment/machine/effective_settings.py",
    "deployment/worker/data/connections.py",
    "deployment/worker/setup.py",
    # An argument of a command or of a public function.
    "cli/local/evaluate.py",
    "cli/local/predict.py",
    "cli/needs.py",
    "data/readers/inference_rows.py",
    "data/sources.py",
    "deployment/machine/granting.py",
    "simulation/joint_prediction.py",
    "starter/data_table.py",
    "starter/script_plan.py",
    "starter/guesses.py",
    "starter/vertical/tables.py",
}
"""The files that receive a data source as text. All others get a ``Source``."""
SOURCE_SPLIT = re.compile(
    r"""source["'\])]*\.(?:r?partition|r?split|startswith|removeprefix)\(+["'][^"']*[:?]"""
    r"""|\.(?:startswith|removeprefix)\(+["'](?:csv|parquet|sql|npz|images|folder|text|site|loader|python):"""
    r"""|\{[\w.]*scheme\}:[^"]*\?\{"""
)
"""Matches code that splits a source at a colon or a question mark, tests for a scheme's prefix, or joins all three parts."""


def read_code_outside_source_parser():
    paths = [path for path in SRC.rglob("*.py") if path != SRC / "config" / "source_strings.py"]
    return {path.relative_to(SRC).as_posix(): path.read_text(encoding="utf-8") for path in paths}


def test_only_the_parser_takes_a_source_apart():
    """A bare path has no scheme in its text, and a password may hold a question mark, so other splits go wrong."""
    code = read_code_outside_source_parser()
    assert not [f"{name}: {match[0]}" for name, text in code.items() for match in SOURCE_SPLIT.finditer(text)]


def test_sources_are_parsed_only_where_they_are_read():
    code = read_code_outside_source_parser()
    assert {name for name, text in code.items() if re.search(r"\bSource\.parse", text)} == SOURCE_BOUNDARIES
