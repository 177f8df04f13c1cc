"""The message in which a site reports its evaluation of a model. Everything that the server learns has a field.

A learner returns its metrics and their sufficient statistics in one mapping; see :mod:`hansa.learners.metrics`.
:func:`make_evaluation` sorts that mapping into the fields, and :meth:`SiteEvaluation.flatten` restores it for the
functions that pool metrics.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, Literal, TypeAlias

import msgspec
from msgspec.structs import replace

from hansa.core.assessment import FROM_SCORES
from hansa.core.disclosure import Released
from hansa.core.learner.script_reports import UNCOUNTED, Ending
from hansa.core.protocol import Numbered
from hansa.learners.evaluation.metric_checks import NO_METRICS, add_statistics, hide_value, hide_values, select_values
from hansa.learners.evaluation.metric_distribution import list_sums
from hansa.learners.evaluation.score_totals import ScoreLayout
from hansa.learners.metrics import TOTAL_WEIGHT, WITHHELD

ROW_BOUNDS: Final = (2**14, 2**22, 2**40)
"""The bounds that a site may state for its rows. They are far apart, so that they tell little about its size."""

OutlierHandling: TypeAlias = Literal["none", "left out", "replaced"]
"""What a site did about the people who stand out in its training table; see :mod:`hansa.data.training_check`."""


class Offer(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    """What the server must know of a site's score totals: the histograms and sums from which it pools the AUC or R².

    Args:
        layout: their shape.
        form: whether the site's rules release them exactly, coarsened, or not at all.
        max_rows: an exclusive upper bound on each count, from :data:`ROW_BOUNDS`.
        min_rows, min_parties: the rules that the server is to apply to the sum.
        is_small: whether the site has fewer than ``min_rows`` people.
        replaced: the site's metrics whose pooled values follow from the totals.
        means: the entries that are means over all rows, which even a small site adds to a secure sum with its totals.
        withholds_others: whether the site withheld a metric that is in neither ``replaced`` nor ``means``.
    """

    layout: ScoreLayout
    form: Literal["exact", "coarse", "withheld"]
    max_rows: int
    min_rows: int
    min_parties: int
    is_small: bool
    replaced: list[str]
    means: list[str]
    withholds_others: bool

    @property
    def is_valid(self) -> bool:
        """Whether an honest site could have made this offer."""
        has_known_metrics = set(self.replaced) <= FROM_SCORES.keys()
        return self.max_rows in ROW_BOUNDS and has_known_metrics and 0 <= self.min_rows < 2**31


class SiteEvaluation(Numbered, frozen=True, omit_defaults=True):
    """A site's evaluation of a model on its test set.

    Args:
        round: the round after which the model was evaluated.
        metrics: the value of each metric that the site's rules release. A name may contain colons.
        examples: the number of examples behind them.
        sums: the sufficient statistics of the metrics that have any.
        total_weight: the examples' total sample weight, if they have weights.
        is_uncounted: whether the site's script gave no number of examples.
        has_withheld: whether the site's rules have withheld or coarsened a metric.
        is_pooled_only: whether the site's metrics may be reported only together with those of other sites.
        min_rows: the smallest count of people that the server may report from a sum.
        outliers: what the site did about people who stand out. Neither their number nor their columns are sent here.
        offer: the description of the site's score totals, if it has any.
        cells: the position and the value of each of those totals that is not 0, unless they go into a secure sum.
        ending: how the site's script has ended, in the answer to the final model.
    """

    tag = "hansa.site-evaluation/1"
    discloses = "one party's metrics and counts on its own test examples"
    content_kind = "test metrics"

    metrics: Released
    examples: int
    sums: dict[str, list[float]] = {}
    total_weight: float | None = None
    is_uncounted: bool = False
    has_withheld: bool = False
    is_pooled_only: bool = False
    min_rows: int = 1
    outliers: OutlierHandling = "none"
    offer: Offer | None = None
    cells: list[tuple[int, float]] = []
    ending: Ending | None = None

    @property
    def is_measured(self) -> bool:
        """Whether the site has test examples, or has withheld their metrics."""
        return self.examples > 0 or self.has_withheld

    @property
    def withholds_everything(self) -> bool:
        """Whether the site has too few people for any metric."""
        return self.has_withheld and not self.examples

    def flatten(self) -> Released:
        """Return the metrics as a learner reports them, with their number of ``examples``."""
        statistics: dict[str, float] = {}
        for name, sums in self.sums.items():
            statistics |= {f"{name}:{index}": part for index, part in enumerate(sums)}

        if self.total_weight is not None:
            statistics[TOTAL_WEIGHT] = self.total_weight
        if self.has_withheld:
            statistics[WITHHELD] = 1.0
        statistics["examples"] = float(self.examples)
        return add_statistics(self.metrics, statistics)

    def outline(self) -> SiteEvaluation:
        """Return what a site sends before a secure sum.

        That is its rules, whether it has examples, and which metrics it has, has withheld or cannot compute.
        """
        return replace(
            self,
            metrics=hide_values(self.metrics),
            examples=min(self.examples, 1),
            sums={name: [hide_value(part) for part in sums] for name, sums in self.sums.items()},
            total_weight=None if self.total_weight is None else 0.0,
            outliers="none",
            cells=[],
        )


Reports: TypeAlias = Mapping[str, SiteEvaluation]
"""The evaluations of some sites, by name."""


def make_evaluation(round: int, released: Released, examples: int) -> SiteEvaluation:
    """Return the evaluation with the metrics that have passed a site's output checker."""
    metrics = select_values(released)
    sums = {name: list_sums(name, released) for name in metrics if f"{name}:0" in released}

    return SiteEvaluation(
        round,
        metrics,
        examples,
        sums=sums,
        total_weight=released.get(TOTAL_WEIGHT),
        is_uncounted=UNCOUNTED in released,
        has_withheld=WITHHELD in released,
    )


def make_empty_evaluation(round: int) -> SiteEvaluation:
    """Return the answer of a site that has measured nothing."""
    return SiteEvaluation(round, NO_METRICS, 0)


def flatten_reports(reports: Reports) -> dict[str, dict[str, float]]:
    """Return each site's :meth:`~SiteEvaluation.flatten`."""
    return {site: dict(report.flatten()) for site, report in reports.items()}
