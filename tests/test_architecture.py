"""The structural rules that neither import-linter nor Ruff can check; theirs are in .importlinter and pyproject.toml."""

import ast
import re
from graphlib import CycleError, TopologicalSorter
from pathlib import Path

import grimp
import pytest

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


def test_no_modules_import_each_other_in_a_cycle():
    """import-linter's cycle contract compares siblings and exempts ``migrations``, so it misses some cycles.

    Imports inside functions and under ``TYPE_CHECKING`` count too, since they hide a cycle without removing it.
    """
    graph = grimp.build_graph("hansa", cache_dir=None)
    imports = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}
    assert "hansa.errors" in imports["hansa.plan.overrides"]

    try:
        TopologicalSorter(imports).prepare()
    except CycleError as error:
        _, cycle = error.args
        pytest.fail("import cycle: " + " imports ".join(reversed(cycle)), pytrace=False)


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
    "migrations/settings_files.py",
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
    "reporting/summary.py",
    "simulation/joint_prediction.py",
    "starter/chat_plan.py",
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


METRIC_AFFIX = re.compile(
    r"(party|test|train|device|received|validation|attack|unseen)_(unseen_|local_)?"
    r"|_(mean|median|worst_decile|standard_error)"
)
METRIC_NAME_BOUNDARIES = {
    "core/metric_names.py",
    # The names of Flower's own metrics, which they translate.
    "client/driver/flower/results.py",
    "learners/flower/learner.py",
}


def list_metric_parsing(source):
    """Return the lines that hold a bare prefix or suffix of a metric's name, or split a metric at an underscore."""
    nodes = list(ast.walk(ast.parse(source)))
    in_f_strings = {id(part) for node in nodes if isinstance(node, ast.JoinedStr) for part in node.values}

    lines = set()
    for node in nodes:
        is_text = isinstance(node, ast.Constant) and isinstance(node.value, str)
        if is_text and id(node) not in in_f_strings and METRIC_AFFIX.fullmatch(node.value):
            lines.add(node.lineno)

        if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and node.args:
            method = node.func.attr
            argument = ast.unparse(node.args[0])
            is_affix_method = method in ("startswith", "removeprefix", "endswith", "removesuffix")
            if is_affix_method and re.match(r"f'(party|test|train|device|received)_", argument):
                lines.add(node.lineno)
            if method in ("partition", "split") and argument == "'_'" and "metric" in ast.unparse(node.func.value):
                lines.add(node.lineno)
    return sorted(lines)


def test_only_one_module_takes_a_metric_name_apart():
    """Readers that each parse names disagree on a name such as ``test_iou_mean``, and then lose that metric."""
    samples = 'a.startswith(("test_",))\na.removeprefix(f"party_{b}")\nmetric.partition("_")\nc[f"party_{a}"]'
    assert list_metric_parsing(samples) == [1, 2, 3]

    violations = []
    for path in SRC.rglob("*.py"):
        name = path.relative_to(SRC).as_posix()
        source = path.read_text(encoding="utf-8")
        if name not in METRIC_NAME_BOUNDARIES and (METRIC_AFFIX.search(source) or '("_"' in source):
            violations += [f"{name}:{line}" for line in list_metric_parsing(source)]
    assert not violations
