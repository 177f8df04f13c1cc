"""Generates the API reference: one page per public package or module, and an index of ``import hansa``.

A package's page lists its exports, so a new public name is documented as soon as it is exported. Whatever is not listed here is internal: it may
keep working for compatibility, but new code should not rely on it.
"""

from __future__ import annotations

import ast
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from docs.tools.docstrings import convert_inline_markup
from hansa._lazy import read_stub

SRC = Path(__file__).resolve().parents[2] / "src" / "hansa"

SECTIONS = {
    "For users": (
        "plan", "errors", "client", "data", "data.public", "learners", "learners.numpy", "learners.torch", "learners.jax",
        "learners.keras", "learners.boosting", "learners.script", "learners.flower",
        "horizontal", "vertical", "decentralized", "distillation", "analytics", "driver", "aggregation", "aggregation.robust",
        "privacy", "auditing", "attacks", "attacks.poisoning", "incentives", "simulation", "search", "benchmarks", "unlearning",
        "monitoring", "export", "export.protection", "deployment", "remote", "device",
    ),
    "For extension authors": (
        "algorithms", "core.protocol", "core.party", "core.message", "core.patterns.phase", "core.terms", "core.pipeline", "core.update",
        "core.privacy.events", "core.learner", "core.capabilities", "core.local_step",
        "core.examples", "core.params", "core.tensor", "core.rng",
        "config.registry", "config.settings", "config.validation", "crypto", "crypto.attestation", "testing",
    ),
}  # fmt: skip
"""The documented packages and modules below ``hansa``, in the order of the navigation."""
LINKED = ("hansa.learners.torch", "hansa.learners.keras", "hansa.learners.script", "hansa.learners.flower")
"""The subpackages whose names the parent's page only links to, since repeating them would make it too large."""
FOR_AUTHORS = "hansa.algorithms"
"""The page of the hooks for new algorithms. ``hansa.horizontal`` exports some of them too, and only links to it."""


def parse(path: Path) -> ast.Module:
    """Return the syntax tree of a file."""
    return ast.parse(path.read_text(encoding="utf-8"), path.name)


def exports(package: Path) -> dict[str, str]:
    """Return a package's public names, each with the module that it is imported from."""
    if (stub := package / "__init__.pyi").is_file():
        return read_stub(stub)
    tree = parse(package / "__init__.py")
    sources = {
        alias.asname or alias.name: f"{node.module}"
        for node in ast.walk(tree)
        if isinstance(node, ast.ImportFrom)
        for alias in node.names
    }
    for node in tree.body:
        if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == "__all__":
            return {name: sources.get(name, "") for name in ast.literal_eval(node.value)}
    return {}


def definitions(path: Path) -> list[str]:
    """Return the public classes, functions and annotated names that a module defines, in source order."""
    names: list[str] = []
    for node in parse(path).body:
        if isinstance(node, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
            names.append(node.name)
        elif isinstance(node, ast.AnnAssign) and isinstance(node.target, ast.Name):
            names.append(node.target.id)
    return [name for name in dict.fromkeys(names) if not name.startswith("_")]


def public() -> dict[str, dict[str, str]]:
    """Return the names of each documented module, with the module that each is imported from."""
    documented = {}
    for module in (module for modules in SECTIONS.values() for module in modules):
        path = SRC.joinpath(*module.split("."))
        if path.is_dir():
            names = exports(path)
        else:
            names = dict.fromkeys(definitions(path.with_suffix(".py")), "")
        documented[f"hansa.{module}"] = names
    return documented


def anchor(module: str, name: str, source: str) -> str:
    """Return the identifier under which a name is documented; a function named like its submodule needs the longer path."""
    return f"{source}.{name}" if source == f"{module}.{name}" else f"{module}.{name}"


def directive(identifier: str, level: int, members: str = "") -> str:
    """Return the mkdocstrings directive for one object."""
    return f"::: {identifier}\n    options:\n      heading_level: {level}\n      show_root_full_path: true\n{members}"


def render_module(module: str, names: Mapping[str, str]) -> str:
    """Return a module's page: its docstring, then each public name."""
    linked = {name: source for name, source in names.items() if source in LINKED and source != module}
    if module == "hansa.horizontal":
        for_authors = exports(SRC / "algorithms")
        linked |= {name: FOR_AUTHORS for name in names if name in for_authors}

    names = {name: source for name, source in names.items() if name not in linked}
    links = [
        f"\n## `{name}` {{#{module}.{name}}}\n\nSee [`{source}.{name}`][{source}.{name}].\n"
        for name, source in linked.items()
    ]
    plain = [name for name, source in names.items() if source not in (module, f"{module}.{name}")]
    members = "      members:" + ("".join(f"\n        - {name}" for name in plain) or " false") + "\n"
    others = [directive(anchor(module, name, source), 2) for name, source in names.items() if name not in plain]
    return "\n".join([directive(module, 1, members), *others, *links])


def render_index(documented: Mapping[str, Mapping[str, str]]) -> str:
    """Return the page of ``import hansa``: a link for each name, or its documentation if no other page has it."""
    links_by_heading: dict[str, list[str]] = {heading: [] for heading in ("Packages", *documented)}
    directives = []
    for name, source in sorted(exports(SRC).items(), key=lambda item: item[0].lower()):
        pages = [
            module for module, names in documented.items() if name in names and f"{source}.".startswith(f"{module}.")
        ]
        if source == "hansa":
            links_by_heading["Packages"].append(f"[`{name}`][hansa.{name}]")
        elif pages:
            page = max(pages, key=len)
            links_by_heading[page].append(f"[`{name}`][{anchor(page, name, documented[page][name])}]")
        else:
            directives.append(directive(f"{source}.{name}", 2))

    introduction = convert_inline_markup(ast.get_docstring(parse(SRC / "__init__.py")) or "")
    groups = [f"- **{heading}:** {', '.join(links)}" for heading, links in links_by_heading.items() if links]
    lead = "These names are available as `hs.NAME`, and are described on the pages of their packages:\n"
    return "\n".join([f"# hansa\n\n{introduction}\n", lead, *groups, "", *directives])


def pages() -> dict[str, str]:
    """Return the Markdown of each reference page by its path."""
    documented = public()
    rendered = {f"reference/api/{module[6:]}.md": render_module(module, names) for module, names in documented.items()}
    return {"reference/api/hansa.md": render_index(documented), **rendered}


def navigation() -> list[dict[str, Any]]:
    """Return the entries of the reference section."""
    sections = [
        {title: [{f"hansa.{module}": f"reference/api/{module}.md"} for module in modules]}
        for title, modules in SECTIONS.items()
    ]
    return [{"Python API": [{"import hansa": "reference/api/hansa.md"}, *sections]}]
