"""A site's side of a pooled evaluation: its score totals, and the form in which its rules let them leave.

A site that pools its scores describes its totals in an :class:`Offer`, which is part of its evaluation. The totals
go into a secure sum as they are, unless the node has ``scope = "site"``. There, and wherever the server reads them, they
are first coarsened or withheld.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final, Literal, final

import numpy as np
from msgspec.structs import replace

from hansa.config import registry
from hansa.core.assessment import FROM_SCORES, asks_for_totals
from hansa.core.capabilities import get_learner_facts
from hansa.core.disclosure import OutputChecker
from hansa.core.learner import Learner, uses_dp_sgd
from hansa.core.params import Params
from hansa.core.party import Party
from hansa.learners.evaluation.coarse_totals import coarsen
from hansa.learners.evaluation.metric_checks import (
    check_metrics,
    select_means,
)
from hansa.learners.evaluation.metric_distribution import add_total_weight
from hansa.learners.evaluation.score_totals import ScoreLayout, ScoreTotals
from hansa.learners.evaluation.site_evaluation import ROW_BOUNDS, Offer, SiteEvaluation
from hansa.learners.metrics import AUTO_METRICS, WITHHELD, find_metric_name, own_metrics, values

_MAX_SUM: Final = 1e70
_MAX_WEIGHT: Final = 2.0**59


@final
@dataclass(frozen=True)
class SiteTotals:
    """A site's exact totals and unchecked means, with its rules.

    ``min_people`` is the protocol's own minimum of people behind a total that involves an outcome; 0 if it has none. The
    other arguments are as for :class:`Offer`.
    """

    exact: ScoreTotals
    means: Mapping[str, float]
    checker: OutputChecker | None
    replaced: list[str]
    withholds_others: bool
    min_people: int = 0

    def release(self, *, is_summed: bool) -> tuple[Offer, ScoreTotals | None]:
        """Return the offer and the totals that may leave the site, in a secure sum or else in the clear."""
        checker = self.checker or OutputChecker(min_rows=1)

        # Without check_training, a node lets out the counts that a plan asks for by name, and no others.
        is_unchecked = not checker.checks_training and "pooled_roc_auc" in self.replaced
        min_rows = 1 if is_unchecked else checker.min_rows

        totals: ScoreTotals | None = self.exact
        form: Literal["exact", "coarse", "withheld"] = "exact"
        if self.exact.is_follow_up_short:  # these rows have no outcome, so they would hide nobody in a sum or a band
            totals, form = None, "withheld"
        elif min_rows > 1 and (checker.rules.scope == "site" or not is_summed):
            totals = coarsen(self.exact, max(min_rows, self.min_people))
            if totals is None:
                form = "withheld"
            elif totals.layout.classes:
                form = "coarse"

        # The names are sorted, because their order depends on whether a worker process computed the metrics.
        offer = Offer(
            layout=self.exact.layout,
            form=form,
            max_rows=next(bound for bound in ROW_BOUNDS if self.exact.rows < bound),
            min_rows=min_rows,
            min_parties=checker.min_parties,
            is_small=self.exact.people < min_rows,
            replaced=sorted(self.replaced),
            means=sorted(self.means),
            withholds_others=self.withholds_others,
        )
        return offer, totals


async def measure_totals(
    me: Party,
    learner: Learner,
    model: Params,
    metrics: Mapping[str, float],
    *,
    pools_scores: bool = False,
    min_people: int = 0,
) -> SiteTotals | None:
    """Return the totals of a model on the party's test rows, where it has these unchecked ``metrics``, if the plan asks.

    A plan asks by listing an AUC or R² among the learner's metrics, or with the protocol's ``pools_scores``.
    Exact counts would break a guarantee of DP, so the caller must not ask for them if its own protocol adds noise.
    ``min_people`` is as for :class:`SiteTotals`.
    """
    is_listed = asks_for_totals(get_learner_facts(learner).metrics)
    if not ((is_listed or pools_scores) and values(metrics)):
        return None
    if uses_dp_sgd(learner):
        return None

    from hansa.learners.evaluation.model_scores import score_model  # many runs never score their rows

    test = me.data.test
    try:
        totals = await me.compute(score_model, learner, model, test)
    except Exception:  # a user's model may evaluate although it cannot predict, and its metrics must not be lost
        return None
    if totals is None or not ((np.abs(totals.sums) < _MAX_SUM).all() and (totals.weighted < _MAX_WEIGHT).all()):
        return None

    # A user's own function may have the name of a built-in metric, and a regression on 0 and 1 may report an AUC.
    declared = own_metrics(learner)
    custom_names = {
        name for name in declared.keys() & FROM_SCORES.keys() if declared[name] != registry.find("metrics", name)
    }
    replaced = [name for name in metrics if name in FROM_SCORES and name not in custom_names and totals.layout.classes]
    if totals.layout.classes and get_learner_facts(learner).metrics == AUTO_METRICS:
        replaced = ["roc_auc"]  # with sample weights or many classes, a learner may not have computed its own
    elif totals.layout.classes and not is_listed:
        # What the model's own code reports stays, because Keras's "auc", for example, may be of another curve.
        replaced = [] if "roc_auc" in metrics else ["roc_auc"]

    checker = me.data.output_checker
    means = add_total_weight(select_means(metrics, declared), test)
    others = {
        key: value
        for key, value in metrics.items()
        if key not in means and find_metric_name(key, metrics) not in replaced
    }
    withholds_others = bool(values(others)) and (
        WITHHELD in check_metrics(checker, others, test, len(test), declared=declared)[0]
    )
    return SiteTotals(totals, {**means, "examples": float(len(test))}, checker, replaced, withholds_others, min_people)


def add_open_totals(evaluation: SiteEvaluation, site: SiteTotals | None) -> SiteEvaluation:
    """Return a site's evaluation with what the server may read of its totals."""
    if site is None:
        return evaluation

    offer, totals = site.release(is_summed=False)
    cells = {} if totals is None else list_cells(totals)
    return replace(evaluation, offer=offer, cells=list(cells.items()))


def list_cells(totals: ScoreTotals) -> dict[int, float]:
    """Return the numbers that are not 0, by their position. Most bins of a single site are empty."""
    vector = np.concatenate([totals.counts, totals.weighted, totals.sums])
    positions = np.flatnonzero(vector)
    return dict(zip(positions.tolist(), vector[positions].tolist(), strict=True))


def restore_cells(cells: Mapping[int, float], layout: ScoreLayout) -> ScoreTotals | None:
    """Invert :func:`list_cells`; return None if there are no cells, or they do not fit the layout."""
    empty = ScoreTotals.zeros(layout)
    ends = np.cumsum([len(empty.counts), len(empty.weighted), len(empty.sums)]).tolist()
    if not cells or min(cells) < 0 or max(cells) >= ends[-1]:
        return None

    vector = np.zeros(ends[-1])
    vector[list(cells)] = list(cells.values())
    counts, weighted, sums = np.split(vector, ends[:-1])
    if not ((counts >= 0) & (counts < ROW_BOUNDS[-1])).all():
        return None
    return ScoreTotals(layout, counts.astype(np.int64), weighted, sums)


def match_weights(totals: ScoreTotals, layout: ScoreLayout) -> ScoreTotals:
    """Return totals in the sites' common layout. If only other sites have sample weights, each row here has the weight 1."""
    if layout.is_weighted and not totals.layout.is_weighted:
        tables = np.concatenate([part.counts[: layout.table_size] for part in totals.split()])
        return ScoreTotals(layout, totals.counts, tables.astype(np.float64), totals.sums)
    return totals
