"""The conversion of a trained regression on bands into a scorecard.

As in :mod:`hansa.vertical.scorecard.protocol`, the hosts send a masked summary of their terms, and the guest answers with the
scale. Unlike there, no host sends its score of the
training rows, from which the guest could solve for their bands. The distribution of the score is that of the held-out rows.
"""

from __future__ import annotations

import numpy as np
from msgspec import structs

from hansa.core.party import Party
from hansa.core.tensor import Array, Tensor
from hansa.vertical.engine.aligned_rows import Aligned
from hansa.vertical.linear.bands import sum_by_band
from hansa.vertical.linear.model import PointTerms, RegressionPart
from hansa.vertical.linear.point_scale import (
    PointSettings,
    Summary,
    choose_scale,
    cut_at_deciles,
    find_bad_class,
    receive_scale,
)


async def add_points(
    settings: PointSettings, me: Party, part: RegressionPart, train: Aligned, test: Aligned, seconds: float
) -> RegressionPart:
    """Return a party's finished part of a logistic regression of two classes as its part of a scorecard."""
    part = _sum_indicators(part)
    terms = [feature.woe.array for feature in part.trained_on.bins]
    summary = Summary(
        features=float(len(terms)),
        constant=float(part.weights.array[len(terms) :].sum()),  # only the guest has an intercept
        lowest=float(sum(term.min() for term in terms)),
        highest=float(sum(term.max() for term in terms)),
    )

    # A mask must not be used twice, and the test rows' scores have used the last epoch's number. The parties have just
    # trained the model together, so they need not compare its digest.
    round = part.epoch + 1
    if not train.labelled:
        scale = await receive_scale(me, summary, b"", round, seconds)
        return structs.replace(part, points=PointTerms(scale.slope, scale.base, settings.reasons))

    bad_class = find_bad_class(settings, part, train)
    slope, base, offset, best_host_points = await choose_scale(settings, me, seconds, summary, bad_class, b"", round)

    predictions = part.trained_on.test_predictions
    points = np.zeros(0) if predictions is None else offset + slope * _to_log_odds(predictions.array)
    cuts = cut_at_deciles(settings, points)
    deciles = np.searchsorted(cuts, points, side="right")

    rows = np.bincount(deciles, minlength=len(cuts) + 1)
    weights = np.ones(len(test)) if test.weights is None else test.weights
    decile_weights = np.bincount(deciles, weights, minlength=len(rows))
    bad_weights = np.bincount(deciles, weights * (test.y == bad_class), minlength=len(rows))
    bad_rates = Tensor(np.divide(bad_weights, decile_weights, out=np.full(len(rows), np.nan), where=decile_weights > 0))

    point_terms = PointTerms(
        slope, base, settings.reasons, offset, best_host_points, cuts.tolist(), rows.tolist(), bad_rates
    )
    return structs.replace(part, points=point_terms)


def _sum_indicators(part: RegressionPart) -> RegressionPart:
    """Return a part with the same scores that has one feature for each column: its band's term of the log odds."""
    n_indicators = len(part.center.array)
    weights, intercept = np.split(part.weights.array, [n_indicators])
    features = sum_by_band(part.trained_on.bins, weights / part.scale.array, part.center.array)

    return structs.replace(
        part,
        weights=Tensor(np.append(np.ones(len(features)), intercept)),
        center=Tensor(np.zeros(len(features))),
        scale=Tensor(np.ones(len(features))),
        trained_on=structs.replace(part.trained_on, bins=features, names=[feature.name for feature in features]),
    )


def _to_log_odds(probabilities: Array) -> Array:
    clipped = np.clip(probabilities, 1e-15, 1 - 1e-15)
    log_odds: Array = np.log(clipped / (1 - clipped))
    return log_odds
