"""The form in which the first peer's state holds an evaluation that has arrived before its round is reported.

It is a flat mapping of metrics, because that is the format of the peers' stored states.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import msgspec
from msgspec.structs import replace

from hansa.core.disclosure import Released
from hansa.core.learner.script_reports import UNCOUNTED
from hansa.learners.evaluation.metric_checks import accept_received, add_statistics
from hansa.learners.evaluation.site_evaluation import Offer, OutlierHandling, SiteEvaluation, make_evaluation

_NOTICE: Final = "notice:"
"""The prefix of the entries that are neither metrics nor their statistics."""
_POOLED_ONLY: Final = f"{_NOTICE}pooled_only"
_OFFER: Final = f"{_NOTICE}totals:"
_CELL: Final = f"{_NOTICE}cell:"
_OUTLIERS: Final[Mapping[OutlierHandling, str]] = {
    "left out": f"{_NOTICE}left_out:",
    "replaced": f"{_NOTICE}neutralized:",
}


class BufferedScores(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A peer's evaluation after a round, with its statistics, flags and totals as further entries of ``metrics``."""

    round: int
    metrics: Released
    examples: int

    @staticmethod
    def of(evaluation: SiteEvaluation) -> BufferedScores:
        """Return an evaluation in this form."""
        entries = dict(evaluation.flatten())
        del entries["examples"]

        if evaluation.is_uncounted:
            entries[UNCOUNTED] = 1.0
        if evaluation.is_pooled_only:
            entries[_POOLED_ONLY] = 1.0
        if evaluation.outliers != "none":
            entries[_OUTLIERS[evaluation.outliers]] = 1.0
        if evaluation.offer is not None:
            entries[_OFFER + msgspec.json.encode(evaluation.offer).decode()] = 1.0

        entries |= {f"{_CELL}{position}": value for position, value in evaluation.cells}
        return BufferedScores(evaluation.round, add_statistics(evaluation.metrics, entries), evaluation.examples)

    def to_evaluation(self) -> SiteEvaluation:
        """Invert :meth:`of`."""
        measured = {key: value for key, value in self.metrics.items() if not key.startswith(_NOTICE)}
        offers = [msgspec.json.decode(text, type=Offer) for text in self._select(_OFFER)]
        handlings = [handling for handling, prefix in _OUTLIERS.items() if self._select(prefix)]

        return replace(
            make_evaluation(self.round, accept_received(measured), self.examples),
            is_pooled_only=_POOLED_ONLY in self.metrics,
            outliers=handlings[0] if handlings else "none",
            offer=offers[0] if offers else None,
            cells=[(int(position), value) for position, value in self._select(_CELL).items()],
        )

    def _select(self, prefix: str) -> dict[str, float]:
        """Return the entries whose keys begin with a prefix, by the rest of their keys."""
        return {key.removeprefix(prefix): value for key, value in self.metrics.items() if key.startswith(prefix)}
