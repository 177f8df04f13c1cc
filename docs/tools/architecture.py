"""Generates the tables of the contributors' pages, the stored formats and the upgrade guide from the code.

``python -m docs.tools.architecture`` writes them into the pages, where they can also be read without building the
manual. A table stands between the comments ``<!-- generated: NAME -->`` and ``<!-- end -->``, and
``tests/docs/test_architecture_pages.py`` checks that it is current.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final

from importlinter.api import read_configuration

from docs.tools.format_versions import render_versions

ROOT: Final = Path(__file__).resolve().parents[2]
PAGES: Final = (
    ROOT / "docs" / "architecture.md",
    ROOT / "docs" / "internals" / "packages.md",
    ROOT / "docs" / "reference" / "stored-formats.md",
    ROOT / "docs" / "reference" / "upgrading.md",
)
_REGION: Final = re.compile(r"(?<=<!-- generated: )(\w+) -->\n.*?(?=<!-- end -->)", re.DOTALL)


def read_contracts() -> dict[str, dict[str, Any]]:
    """Return the contracts of ``.importlinter`` by their IDs."""
    configuration = read_configuration(str(ROOT / ".importlinter"))
    return {contract["id"]: contract for contract in configuration["contracts_options"]}


def summarize(docstring: str) -> str:
    """Return a docstring's first sentence as Markdown.

    >>> summarize("Runs :class:`hansa.Plan` in ``one``\\nprocess. More.")
    'Runs `Plan` in `one` process.'
    """
    paragraph = " ".join(docstring.partition("\n\n")[0].split())
    markdown = re.sub(r":\w+:`~?(?:\w+\.)*(\w+)`", r"`\1`", paragraph).replace("``", "`")
    return re.split(r"(?<=\.) (?=[A-Z])", markdown)[0].rstrip(":.") + "."


def render_layers(contract_id: str) -> str:
    """Return the packages and modules of a layers contract with their docstrings, from the highest layer down."""
    contract = read_contracts()[contract_id]
    folder = ROOT.joinpath("src", *contract["containers"][0].split("."))

    rows = ["| Layer | Package | Purpose |", "|--:|---|---|"]
    for position, layer in enumerate(contract["layers"]):
        for name in layer.split(" | "):
            is_package = (folder / name / "__init__.py").exists()
            file = folder / name / "__init__.py" if is_package else folder / f"{name}.py"
            docstring = ast.get_docstring(ast.parse(file.read_text(encoding="utf-8"))) or ""
            label = f"{name}/" if is_package else file.name
            rows.append(f"| {len(contract['layers']) - position} | `{label}` | {summarize(docstring)} |")

    return "\n".join(rows)


TABLES: Final[Mapping[str, Callable[[], str]]] = {
    "packages": lambda: render_layers("layers"),
    "formats": render_versions,
}


def refresh(text: str) -> str:
    """Return a page with each of its generated tables written again."""
    return _REGION.sub(lambda region: f"{region[1]} -->\n\n{TABLES[region[1]]()}\n\n", text)


if __name__ == "__main__":
    for page in PAGES:
        page.write_text(refresh(page.read_text(encoding="utf-8")), encoding="utf-8")
