"""Generates the API reference from the ``__all__`` of the documented modules.

Several modules may export the same object, as ``hansa`` and ``hansa.horizontal`` do with ``FedAvg``. The reference describes it
once: under the shortest path, ``hansa.FedAvg``, and on the page of the most specific module. What ``hansa.algorithms`` exports has
its path there, so that an extension needs no other import. That is too much for one page, so each comment in its ``__all__`` begins
a further one.

The exports are read from the source, because importing them would load every ML library.
"""

from __future__ import annotations

import ast
import re
from collections import defaultdict
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

from docs.tools.docstrings import convert_inline_markup
from hansa._lazy import read_stub

SRC = Path(__file__).resolve().parents[2] / "src" / "hansa"

SECTIONS = {
    "For users": (
        "plan", "errors", "client", "data", "data.public", "learners", "learners.numpy", "learners.torch", "learners.jax",
        "learners.keras", "learners.boosting", "learners.script", "learners.flower",
        "horizontal", "vertical", "decentralized", "distillation", "analytics", "driver", "aggregation", "aggregation.robust",
        "privacy", "auditing", "attacks", "attacks.poisoning", "incentives", "simulation", "search", "benchmarks", "unlearning",
        "monitoring", "export", "export.protection", "deployment", "remote", "device", "fleet.gateway.tokens",
        "crypto", "crypto.attestation",
    ),
    "For extension authors": ("algorithms", "testing"),
}  # fmt: skip
"""The documented packages and modules below ``hansa``, in the order of the navigation."""
MODULES = ("hansa", *(f"hansa.{module}" for modules in SECTIONS.values() for module in modules))
FOR_EXTENSIONS = "hansa.algorithms"


class Entry(NamedTuple):
    """An object that the reference describes.

    Args:
        name: its name.
        module: the module from which users should import it.
        page: the title of the page that describes it, which is usually the name of a module.
        exporters: all documented modules that export it.
    """

    name: str
    module: str
    page: str
    exporters: tuple[str, ...]

    @property
    def path(self) -> str:
        """Its documented path."""
        return f"{self.module}.{self.name}"

    @property
    def anchor(self) -> str:
        """The identifier by which pages link to it. A function that is named like its submodule needs the longer path."""
        if read_exports(self.module)[self.name] == self.path:
            return f"{self.path}.{self.name}"
        return self.path


def find_file(module: str) -> Path | None:
    """Return the source file of a module or package; None if Hansa has none of that name."""
    path = SRC.parent.joinpath(*module.split("."))
    return next((file for file in (path / "__init__.py", path.with_suffix(".py")) if file.is_file()), None)


def parse(path: Path) -> ast.Module:
    """Return the syntax tree of a file."""
    return ast.parse(path.read_text(encoding="utf-8"), path.name)


@cache
def _read_imports(module: str) -> dict[str, str]:
    """Return the module from which a module imports each name."""
    file = find_file(module)
    if file is None:
        return {}
    if file.with_suffix(".pyi").is_file():
        return read_stub(file.with_suffix(".pyi"))

    imports = [node for node in ast.walk(parse(file)) if isinstance(node, ast.ImportFrom)]
    return {alias.asname or alias.name: f"{node.module}" for node in imports for alias in node.names}


@cache
def read_exports(module: str) -> dict[str, str]:
    """Return the names in a module's ``__all__``, each with the module that it is imported from, or else that module."""
    file = find_file(module)
    if file is None:
        return {}

    imports = _read_imports(module)
    if file.with_suffix(".pyi").is_file():  # a lazy package, which takes its __all__ from the stub
        return imports

    for node in parse(file).body:
        if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == "__all__":
            return {name: imports.get(name, module) for name in ast.literal_eval(node.value)}
    return {}


def find_definition(module: str, name: str) -> str:
    """Return the module that defines a name, by following the imports from ``module``."""
    source = _read_imports(module).get(name, module)
    return module if source == module else find_definition(source, name)


@cache
def _read_extension_pages() -> dict[str, str]:
    """Return the title of the page for each export of ``hansa.algorithms``."""
    source = (SRC / "algorithms" / "__init__.py").read_text(encoding="utf-8")
    listing = source.partition("__all__ = [")[2]

    titles = {}
    title = FOR_EXTENSIONS
    for comment, name in re.findall(r'# (.+)|"(\w+)"', listing):
        if comment:
            title = comment
        else:
            titles[name] = title
    return titles


def _list_topics() -> list[str]:
    """Return the titles of the further pages of ``hansa.algorithms``."""
    titles = dict.fromkeys(_read_extension_pages().values())
    return [title for title in titles if title != FOR_EXTENSIONS]


@cache
def list_entries() -> list[Entry]:
    """Return every public object once. The documented modules are left out, because each has a page."""
    exporters_by_object = defaultdict[tuple[str, str], list[str]](list)
    for module in MODULES:
        for name in read_exports(module):
            exporters_by_object[find_definition(module, name), name].append(module)

    entries = []
    for (definition, name), exporters in exporters_by_object.items():
        if f"{definition}.{name}" in MODULES:
            continue

        by_depth = sorted(exporters, key=lambda module: module.count("."))
        if FOR_EXTENSIONS in exporters:
            entries.append(Entry(name, FOR_EXTENSIONS, _read_extension_pages()[name], tuple(exporters)))
        else:
            entries.append(Entry(name, by_depth[0], by_depth[-1], tuple(exporters)))
    return entries


def _list_exported(module: str) -> list[Entry]:
    """Return the entries of a module's exports, in the order of its ``__all__``."""
    by_name = {entry.name: entry for entry in list_entries() if module in entry.exporters}
    return [by_name[name] for name in read_exports(module) if name in by_name]


def _render_directive(identifier: str, **options: object) -> str:
    """Return the mkdocstrings directive for one object."""
    lines = [f"::: {identifier}", "    options:", "      show_root_full_path: true"]
    lines += [f"      {key}: {value}" for key, value in options.items()]
    return "\n".join(lines) + "\n"


def _render_entry(entry: Entry) -> str:
    return _render_directive(entry.anchor, heading_level=2, toc_label=entry.name)


def _render_exports(module: str) -> list[str]:
    """Return links to a module's exports that other pages describe, and then the descriptions of the rest."""
    links_by_page = defaultdict[str, list[str]](list)
    directives = []
    for entry in _list_exported(module):
        if entry.page == module:
            directives.append(_render_entry(entry))
        else:
            links_by_page[entry.page].append(f"[`{entry.name}`][{entry.anchor}]")

    if not links_by_page:
        return directives

    groups = [f"- **{page}:** {', '.join(links)}" for page, links in links_by_page.items()]
    return ["These names are described on other pages:\n", *groups, "", *directives]


def render_module(module: str) -> str:
    """Return a module's page: its docstring, then its exports."""
    return "\n".join([_render_directive(module, heading_level=1, members=False), *_render_exports(module)])


def render_index() -> str:
    """Return the page of ``import hansa``."""
    introduction = convert_inline_markup(ast.get_docstring(parse(SRC / "__init__.py")) or "")
    packages = [f"[`{name}`][hansa.{name}]" for name, source in read_exports("hansa").items() if source == "hansa"]
    lead = f"The names on this page are available as `hs.NAME`, and so are the packages {', '.join(packages)}.\n"
    return "\n".join([f"# hansa\n\n{introduction}\n", lead, *_render_exports("hansa")])


def render_topic(title: str) -> str:
    """Return a further page of ``hansa.algorithms``."""
    entries = [entry for entry in _list_exported(FOR_EXTENSIONS) if entry.page == title]
    lead = f"# {title}\n\nImport these names from [`{FOR_EXTENSIONS}`][{FOR_EXTENSIONS}].\n"
    return "\n".join([lead, *map(_render_entry, entries)])


def _get_address(title: str) -> str:
    """Return the path of a page, such as ``reference/api/plan.md`` or ``reference/api/algorithms.stages.md``."""
    if title in MODULES:
        return f"reference/api/{title.removeprefix('hansa.')}.md"

    first_word = re.split(r"\W", title)[0].lower()
    return f"reference/api/algorithms.{first_word}.md"


def pages() -> dict[str, str]:
    """Return the Markdown of each reference page by its path."""
    texts = {module: render_index() if module == "hansa" else render_module(module) for module in MODULES}
    texts |= {title: render_topic(title) for title in _list_topics()}
    return {_get_address(title): text for title, text in texts.items()}


def navigation() -> list[dict[str, Any]]:
    """Return the entries of the reference section."""
    sections = []
    for heading, modules in SECTIONS.items():
        titles = []
        for module in modules:
            titles.append(f"hansa.{module}")
            if titles[-1] == FOR_EXTENSIONS:
                titles += _list_topics()
        sections.append({heading: [{title: _get_address(title)} for title in titles]})

    return [{"Python API": [{"import hansa": _get_address("hansa")}, *sections]}]
