"""The MkDocs hook that sets up the manual's search.

It ranks guides above the reference, whose thousands of names would otherwise fill the results. It also adds the
synonyms and other systems' terms from ``docs/search.toml``, and installs ``search_worker.js``, which reads them.
"""

from __future__ import annotations

import json
import tomllib
from importlib.resources import files
from pathlib import Path
from typing import Any, Final

from mkdocs.exceptions import PluginError

_TABLE: Final = Path(__file__).resolve().parents[1] / "search.toml"
_WORKER: Final = Path(__file__).with_name("search_worker.js")
_LUNR: Final = files("mkdocs.contrib.search") / "templates/search/lunr.js"
_EXCLUDED: Final = ("specs/", "bench/", "internals/", "architecture.md", "CHANGELOG.md")
"""The pages that are no part of the manual."""
_WEIGHTS: Final = {"reference/api/": 0.5, "reference/protocols/": 0.6, "reference/": 0.8, "": 1.0}
"""A page has the weight of the first entry with which its address begins."""


def on_page_markdown(markdown: str, *, page: Any, **_: Any) -> str:
    """Give a page its weight in the search."""
    address = page.file.src_uri
    weight = next(weight for start, weight in _WEIGHTS.items() if address.startswith(start))
    page.meta["search"] = {"boost": weight, "exclude": address.startswith(_EXCLUDED)}
    return markdown


def on_post_build(config: Any) -> None:
    """Add the synonyms and the foreign terms to the theme's search index, and replace the worker that reads it."""
    site = Path(config["site_dir"])
    table = tomllib.loads(_TABLE.read_text(encoding="utf-8"))

    index_file = site / "search/search_index.json"
    index = json.loads(index_file.read_text(encoding="utf-8"))
    index["config"]["synonyms"] = table["synonyms"]
    add_foreign_terms(index["docs"], table["terms"])
    index_file.write_text(json.dumps(index), encoding="utf-8")

    (worker_file,) = site.glob("assets/javascripts/workers/search.*.js")
    scripts = [script.read_text(encoding="utf-8") for script in (_LUNR, _WORKER)]
    worker_file.write_text("\n".join(scripts), encoding="utf-8")


def add_foreign_terms(sections: list[dict[str, Any]], systems: dict[str, dict[str, list[str]]]) -> None:
    """Give each section the terms that other systems have for its subject.

    Raises:
        PluginError: an entry names no section.
    """
    by_address = {section["location"]: section for section in sections}
    for entries in systems.values():
        for link, terms in entries.items():
            section = by_address.get(link.replace(".md", ".html"))
            if section is None:
                raise PluginError(f"docs/search.toml: the manual has no section {link}; move or delete that entry")
            section.setdefault("foreignTerms", []).extend(terms)
