"""Every R function that the reference of statistical methods names is called by a test in ``against_r``."""

import ast
import re
from pathlib import Path

from hansa import analytics

HERE = Path(__file__).parent
MANUAL = HERE.parents[1] / "docs/reference/statistical-methods.md"

NAME = r"[A-Za-z][\w.]*"
CODE_BLOCK = re.compile(r"^```(\w*)\n(.*?)^```", re.DOTALL | re.MULTILINE)
PYTHON_NAMES = {*analytics.__all__, "compute_noise_variance"}


def find_calls(code):
    without_comments = re.sub(r"#.*", "", code)
    return {*re.findall(rf"({NAME})\(", without_comments), *re.findall(rf"::({NAME})", without_comments)}


def find_named_functions(page):
    """Return the functions in a page's R blocks and inline code, and the bare names in a table's last column on R."""
    blocks = [code for language, code in CODE_BLOCK.findall(page) if language == "r"]
    prose = CODE_BLOCK.sub("", page)
    names = find_calls("\n".join([*blocks, *re.findall(r"`([^`]+)`", prose)]))

    for table in re.findall(r"(?:^\|.*\n)+", prose, re.MULTILINE):
        heading, *cells = (line.split("|")[-2] for line in table.splitlines())
        if re.search(r"\bR\b", heading):
            names.update(re.findall(rf"`({NAME})`", " ".join(cells)))
    return {name for name in names - PYTHON_NAMES if not name.startswith("hansa.")}


def find_called_functions(source):
    """Return the functions that are called in the strings of a test file, other than its docstrings."""
    nodes = list(ast.walk(ast.parse(source)))
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    constants = [node.value for node in nodes if isinstance(node, ast.Constant) and node not in docstrings]
    return find_calls("\n".join(map(str, constants)))


def test_each_form_of_naming_is_found():
    page = "`a::b`, `c.d(x)`, `Cox(x)`, `by`\n\n| query | in R |\n|---|---|\n| `auc` | `e` |\n\n```r\nf(x)\n```\n"
    assert find_named_functions(page) == {"b", "c.d", "e", "f"}
    assert find_called_functions('"""As a(x)."""\nrun_r("b(x)  # c(x)")') == {"b"}


def test_every_named_function_is_called():
    untested = find_named_functions(MANUAL.read_text(encoding="utf-8"))
    for path in HERE.glob("against_r/*.py"):
        untested -= find_called_functions(path.read_text(encoding="utf-8"))
    assert not untested, "call them in a test, or add a function that is not R's to PYTHON_NAMES"
