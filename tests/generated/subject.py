"""What the differential and metamorphic suites need to know about a component."""

from collections.abc import Callable
from dataclasses import dataclass, field

import numpy as np


@dataclass(frozen=True)
class Subject:
    """One use of a registered component.

    Args:
        covers: the registry entries that it runs, as ``group:name``.
        columns: the columns of the facts that it reads.
        run: ``(table, folder) -> results``, as named arrays in the facts' terms.
        oracle: ``table -> results`` by an outside implementation, for some or all of the names.
        tolerance: the allowed difference, absolute and relative. ``quality`` is a score, and has :data:`QUALITY`.
        exempt: the traits and relations that do not apply, each with the reason.
        approximate: the relations that preserve only ``quality``.
    """

    covers: tuple[str, ...]
    columns: tuple[str, ...]
    run: Callable
    oracle: Callable | None = None
    tolerance: float = 1e-5
    exempt: dict = field(default_factory=dict)
    approximate: tuple[str, ...] = ()


QUALITY = 0.04


def assert_close(seen, expected, tolerance):
    assert expected
    for name, value in expected.items():
        bound = QUALITY if name == "quality" else tolerance
        np.testing.assert_allclose(seen[name], value, rtol=bound, atol=bound, err_msg=name)
