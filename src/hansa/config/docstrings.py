"""Read the descriptions of a component's settings from its docstring."""

from __future__ import annotations

import inspect
import re
import sys
from collections.abc import Hashable, Mapping
from functools import lru_cache


@lru_cache(maxsize=256)
def parse_descriptions(component: Hashable) -> Mapping[str, str]:
    """Parse each setting's description from the ``Args:`` sections of a component and its base classes."""
    descriptions: dict[str, str] = {}
    owners = component.__mro__ if isinstance(component, type) else (component,)
    for owner in reversed(owners):
        docstring = inspect.cleandoc(owner.__doc__ or "")

        # A docstring may leave the descriptions to a function of its module: "options as for :func:`csv`".
        for name in re.findall(r":func:`(\w+)`", docstring):
            function = vars(sys.modules[owner.__module__]).get(name)
            if callable(function):
                descriptions |= parse_descriptions(function)

        descriptions |= _parse_args_section(docstring)

    return descriptions


def _parse_args_section(docstring: str) -> dict[str, str]:
    """Return the description of each argument as one line, without Sphinx markup. One entry may name several."""
    # The section consists of the indented and the blank lines after its heading.
    section = re.search(r"^Args:\n((?:[ ]{4}.*\n?|\n)+)", docstring, re.MULTILINE)
    if section is None:
        return {}

    # An entry is "name, name: text" at an indentation of four, and continues on lines at an indentation of eight.
    entries = re.findall(r"^ {4}(\w[\w, ]*): (.*(?:\n {8}.*)*)", section[1], re.MULTILINE)

    descriptions = {}
    for names, markup in entries:
        without_roles = re.sub(r":\w+:`~?([^`]*)`", r"\1", markup)
        text = without_roles.replace("``", "")
        for name in names.split(","):
            descriptions[name.strip()] = " ".join(text.split())
    return descriptions
