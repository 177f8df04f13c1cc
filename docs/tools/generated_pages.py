"""The MkDocs hook that adds the generated pages to the site, ahead of the written ones in the section "Reference".

Each generator is a module with two functions. ``pages()`` returns the Markdown of each page by its address, and
``navigation()`` returns its entries of the section.
"""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any, Final

from mkdocs.structure.files import File

# MkDocs loads a hook by its path, so the repository is not on the module path.
sys.path.append(str(Path(__file__).resolve().parents[2]))

from docs.tools import (
    cli_reference,
    gateway_reference,
    maturity,
    plan_reference,
    protocols,
    reference,
    settings_reference,
)

GENERATORS: Final = (
    maturity,
    cli_reference,
    plan_reference,
    settings_reference,
    gateway_reference,
    reference,
    protocols,
)
"""In the order of the navigation."""


def on_config(config: Any) -> Any:
    """Put the generated pages into the navigation."""
    section = next(section["Reference"] for section in config["nav"] if "Reference" in section)
    section[:0] = [entry for generator in GENERATORS for entry in generator.navigation()]
    return config


def on_files(files: Any, config: Any) -> Any:
    """Add the generated pages to the site."""
    for generator in GENERATORS:
        for address, text in generator.pages().items():
            files.append(File.generated(config, address, content=text))
    return files
