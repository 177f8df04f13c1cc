"""The versions of flwr that Hansa supports."""

from __future__ import annotations

import re
import sys
from typing import Final, Literal, TypeAlias

Use: TypeAlias = Literal["run a script", "run an app", "convert an app"]

OLDEST: Final[dict[Use, tuple[int, int]]] = {"run a script": (1, 0), "run an app": (1, 11), "convert an app": (1, 21)}
"""The oldest version for each use."""


def parse_version(version: str) -> tuple[int, ...]:
    """Return a version's major and minor number. A source checkout calls its own "unknown", and counts as the newest.

    >>> parse_version("1.13.1")
    (1, 13)
    """
    return tuple(int(number) for number in re.findall(r"\d+", version)[:2]) or (sys.maxsize,)


def describe_unsupported(version: str, use: Use) -> str:
    """Return why this version of flwr is too old for a use, and the remedy; empty if it is not."""
    if parse_version(version) >= OLDEST[use]:
        return ""
    major, minor = OLDEST[use]
    return f"flwr {version} is installed, but Hansa needs {major}.{minor} or later to {use}; upgrade it"


def require_version(use: Use) -> None:
    """Check the flwr that this process imports.

    Raises:
        ImportError: it is missing or too old.
    """
    import flwr

    problem = describe_unsupported(flwr.__version__, use)
    if problem:
        raise ImportError(problem)
