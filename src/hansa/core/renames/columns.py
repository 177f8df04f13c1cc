"""The standard names of the columns of a query's answer.

An answer is a message that runs store and that machines of different releases exchange, so it keeps the former names. So do its JSON
and CSV forms, which programs read. Tables and plots for people show the standard names, and a program may look a column up by either.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

_STANDARD_NAMES: Final = (
    (("count", "mean"), {"deviation": "std"}),
    (("coefficient", "standard_error"), {"low": "ci_lower", "high": "ci_upper"}),
    (("estimate", "standard_error"), {"low": "ci_lower", "high": "ci_upper"}),
    (("count", "standard_error"), {"low": "ci_lower", "high": "ci_upper"}),
    (("at_risk", "incidence"), {"low": "ci_lower", "high": "ci_upper"}),
    (("at_risk", "survival"), {"low": "ci_lower", "high": "ci_upper"}),
)
"""The columns by which a kind of answer is recognized, each with the standard names of its renamed columns.

A column is not renamed by its name alone, because the categories of a contingency table may be called "low" and "high" too.
"""


def to_standard_columns(names: Sequence[str]) -> list[str]:
    """Return the standard name of each of an answer's columns.

    >>> to_standard_columns(["count", "mean", "deviation"]), to_standard_columns(["low", "high"])
    (['count', 'mean', 'std'], ['low', 'high'])
    """
    present = set(names)
    standard_names = {}
    for (first_marker, second_marker), renamed in _STANDARD_NAMES:
        # An answer with one survival curve per group prefixes each column with its group. Otherwise the prefix is empty.
        prefixes = [name.removesuffix(first_marker) for name in names if name.endswith(first_marker)]
        for prefix in prefixes:
            if prefix + second_marker not in present:
                continue
            for former, standard in renamed.items():
                if prefix + standard not in present:
                    standard_names[prefix + former] = prefix + standard

    return [standard_names.get(name, name) for name in names]
