"""The conversion of a trained regression on bands into a scorecard.

The hosts send a masked summary of their terms, and the guest answers with the scale. No host sends its score of the training
rows, from which the guest could solve for their bands. So the distribution of the score is that of the held-out rows.

Each party shapes and rounds its terms before the test rows are scored. The metrics are then those of the final card, and
no unrounded score leaves a host.
"""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np
from msgspec import structs

from hansa.core.party import Party
from hansa.core.protocol import Progress
from hansa.core.tensor import Array, Tensor
from hansa.vertical.engine.aligned_rows import Aligned
from hansa.vertical.engine.feature_bins import encode_woe
from hansa.vertical.feature_selection.binning import Binning
from hansa.vertical.feature_selection.weight_of_evidence import Trend
from hansa.vertical.linear.bands import (
    get_indicator_bins,
    locate_bands,
    neutralize_rare_bands,
    shape_bands,
    sum_by_band,
)
from hansa.vertical.linear.conclusion import Outcome, conclude
from hansa.vertical.linear.design import Settings
from hansa.vertical.linear.model import PointTerms, RegressionPart
from hansa.vertical.linear.point_scale import (
    ModelTerms,
    PointSettings,
    agree_on_scale,
    convert_to_whole_points,
    cut_at_deciles,
    find_bad_class,
)


async def conclude_scorecard(
    settings: Settings,
    card: PointSettings,
    binning: Mapping[str, Binning],
    me: Party,
    part: RegressionPart,
    rows: Aligned,
    outcome: Outcome,
) -> tuple[RegressionPart, Progress | None]:
    """Do as :func:`~hansa.vertical.linear.conclusion.conclude` does, and return the party's part of a scorecard.

    ``rows`` are the training and the test rows with the table's own features, and not with the indicators of their bands.
    """
    train, test = rows.divided(settings.test)
    test_bands = locate_bands(part.trained_on.bins, test.x, me.data.features)

    part = await _add_points(card, me, sum_indicators(part, card.trend, binning), train, settings.deadline)
    terms = encode_woe(part.trained_on.bins, test_bands)
    part, progress = await conclude(settings, me, part, train, test, outcome, test_features=terms)
    if not train.labelled:
        return part, progress

    # The bad rates stay with the guest, so they need none of the noise of label_epsilon.
    part = _count_classes(me, part, train, me.data.train.y[train.rows])
    _, true_test = Aligned(rows.alignment, me.data.train).divided(settings.test)
    return _add_deciles(card, part, true_test), progress


def sum_indicators(part: RegressionPart, trend: Trend, binning: Mapping[str, Binning]) -> RegressionPart:
    """Return a part that has one feature for each column: its band's term of the log odds.

    The terms get the trend that ``binning`` states, or else ``trend``. Rare bands then get neutral terms.
    """
    n_indicators = len(part.center.array)
    weights, intercept = np.split(part.weights.array, [n_indicators])
    columns = get_indicator_bins(part.trained_on)
    terms_by_column = sum_by_band(columns, weights / part.scale.array, part.center.array)

    features = []
    for column, terms in zip(columns, terms_by_column, strict=True):
        shaped_terms = shape_bands(column, terms, binning.get(column.bins.name, Binning()), trend)
        final_terms = neutralize_rare_bands(column, shaped_terms)
        features.append(structs.replace(column.bins, woe=Tensor(final_terms)))

    return structs.replace(
        part,
        weights=Tensor(np.append(np.ones(len(features)), intercept)),
        center=Tensor(np.zeros(len(features))),
        scale=Tensor(np.ones(len(features))),
        trained_on=structs.replace(part.trained_on, bins=features, names=[feature.name for feature in features]),
    )


async def _add_points(
    card: PointSettings, me: Party, part: RegressionPart, train: Aligned, seconds: float
) -> RegressionPart:
    """Agree on the scale, and return the part with its points."""
    features = part.trained_on.bins
    terms = ModelTerms(
        by_bin=[feature.woe.array for feature in features],
        rows=[feature.rows for feature in features],
        constant=float(part.weights.array[len(features) :].sum()),  # only the guest has an intercept
    )
    bad_class = find_bad_class(card, part, train) if train.labelled else None

    # A mask must not be used twice, and the test rows' scores use the last epoch's number.
    scale = await agree_on_scale(card, me, terms, bad_class, part.epoch + 1, seconds)
    part = convert_to_whole_points(part, terms, scale)

    points = PointTerms(
        scale.slope, scale.base, card.reasons, scale.offset, scale.host_reference, reasons_from="average"
    )
    return structs.replace(part, points=points, notes=[*part.notes, *scale.notes])


def _count_classes(me: Party, part: RegressionPart, train: Aligned, labels: Array) -> RegressionPart:
    """Return the guest's part with the training weight of each class in each of its bands."""
    weights = np.ones(len(train)) if train.weights is None else train.weights
    bands = locate_bands(part.trained_on.bins, train.x, me.data.features)

    features = []
    for feature, row_bands in zip(part.trained_on.bins, bands.T, strict=True):
        by_class = [np.bincount(row_bands, weights * (labels == label), len(feature.labels)) for label in (1, 0)]
        features.append(structs.replace(feature, class_weights=Tensor(np.column_stack(by_class))))

    return structs.replace(part, trained_on=structs.replace(part.trained_on, bins=features))


def _add_deciles(card: PointSettings, part: RegressionPart, test: Aligned) -> RegressionPart:
    """Return the guest's part with the deciles of the held-out rows' points, and a host's part as it is."""
    if not test.labelled:
        return part

    scale = part.points
    assert isinstance(scale, PointTerms)
    predictions = part.trained_on.test_predictions
    points = np.zeros(0) if predictions is None else scale.offset + scale.slope * _to_log_odds(predictions.array)
    points = np.rint(points)

    cuts = cut_at_deciles(card, points)
    deciles = np.searchsorted(cuts, points, side="right")
    rows = np.bincount(deciles, minlength=len(cuts) + 1)

    bad_class = 1 if scale.slope < 0 else 0
    weights = np.ones(len(test)) if test.weights is None else test.weights
    decile_weights = np.bincount(deciles, weights, minlength=len(rows))
    bad_weights = np.bincount(deciles, weights * (test.y == bad_class), minlength=len(rows))
    bad_rates = Tensor(np.divide(bad_weights, decile_weights, out=np.full(len(rows), np.nan), where=decile_weights > 0))

    with_deciles = structs.replace(scale, cuts=cuts.tolist(), rows=rows.tolist(), bad_rates=bad_rates)
    return structs.replace(part, points=with_deciles)


def _to_log_odds(probabilities: Array) -> Array:
    clipped = np.clip(probabilities, 1e-15, 1 - 1e-15)
    log_odds: Array = np.log(clipped / (1 - clipped))
    return log_odds
