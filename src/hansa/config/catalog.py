"""The family and a one-line summary of each built-in registry entry, for ``hansa list`` and reports."""

from __future__ import annotations

from hansa.config.built_in_entries import COMPONENTS


def describe(group: str) -> dict[str, tuple[str, str]]:
    """Return the family and summary of a group's built-in entries, keyed like :func:`~hansa.config.registry.names`.

    >>> describe("stages")["median"]
    ('Byzantine-robust aggregation', 'Coordinate-wise median')
    """
    return {name: (component.family, component.summary) for name, component in COMPONENTS[group].items()}
