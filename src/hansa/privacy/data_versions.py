"""The data versions of a networked run, as entries of :attr:`hansa.privacy.statement.Statement.fingerprints`."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

_PREFIX: Final = "version:"


def make_fingerprint(machine: str, version: str) -> str:
    """Return the fingerprint that says that a machine has used a version of its data."""
    return f"{_PREFIX}{machine}:{version}"


def is_data_version(fingerprint: str) -> bool:
    """Return whether :func:`make_fingerprint` made a fingerprint."""
    return fingerprint.startswith(_PREFIX)


def list_data_versions(fingerprints: Iterable[str]) -> dict[str, list[str]]:
    """Return the versions that each machine has used, in the order of their use.

    >>> list_data_versions(["dataset:hearts", make_fingerprint("north", "3fa2 (May)"), make_fingerprint("north", "77be")])
    {'north': ['3fa2 (May)', '77be']}
    """
    versions: dict[str, list[str]] = {}
    for fingerprint in filter(is_data_version, fingerprints):
        machine, _, version = fingerprint.removeprefix(_PREFIX).partition(":")
        versions.setdefault(machine, []).append(version)
    return versions
