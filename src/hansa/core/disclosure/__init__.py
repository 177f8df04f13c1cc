"""Statistical disclosure control: the output checker through which a site's sums and metrics leave it.

:mod:`.rules` has the owner's settings, :mod:`.supports` the ways to declare the rows behind a number, :mod:`.outline`
the rules that need no rows, and :mod:`.checker` the checker itself.
"""

from hansa.core.disclosure.checker import (
    REFUSALS,
    DisclosureRefusal,
    Findings,
    OutputChecker,
    Release,
    Released,
    assess,
    has_limits,
)
from hansa.core.disclosure.outline import Outline
from hansa.core.disclosure.rules import Criteria, DisclosureRules
from hansa.core.disclosure.supports import (
    Cells,
    Combinations,
    Counts,
    DisclosureError,
    RowSource,
    Steps,
    Subset,
    Support,
    Variation,
)

__all__ = [
    "REFUSALS",
    "Cells",
    "Combinations",
    "Counts",
    "Criteria",
    "DisclosureError",
    "DisclosureRefusal",
    "DisclosureRules",
    "Findings",
    "Outline",
    "OutputChecker",
    "Release",
    "Released",
    "RowSource",
    "Steps",
    "Subset",
    "Support",
    "Variation",
    "assess",
    "has_limits",
]
