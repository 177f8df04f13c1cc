"""A party's part of a scorecard: its own table of points, and at the guest the scale and the distribution of the score.

With v the log odds of the bad class, the score is

    points = offset - factor * v,    factor = pdo / ln 2,    offset = points_0 - factor * ln(odds_0)

The model gives v = alpha + sum_j beta_j WoE_j over the m features of all parties. The constant is spread evenly over the
features, so that a row's score is the sum of the points of its bins:

    points_jb = (offset - factor * alpha) / m - factor * beta_j * WoE_jb

Both terms are rounded to whole points, as :mod:`hansa.vertical.linear.point_scale` describes. The card is then the model: the
first equation gives a row's log odds from its points. A stored card whose points are not whole keeps them.

Reference: Siddiqi, "Credit Risk Scorecards", Wiley 2006.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, final

import msgspec
import numpy as np

from hansa.core.party import Party
from hansa.core.tensor import Array, Tensor
from hansa.vertical.engine.checkpoint import Resumable
from hansa.vertical.engine.feature_bins import FeatureBins, tabulate_bins
from hansa.vertical.engine.frames import HasTables
from hansa.vertical.linear.model import PointTerms, ReasonOrigin, RegressionPart
from hansa.vertical.linear.point_tables import label_score_bands
from hansa.vertical.scorecard.drift import Distribution, PopulationStability

SCORE: Final = "(score)"
"""The name of the score among the features of a stability table."""


@final
class ScoreBands(msgspec.Struct, frozen=True):
    """The guest's division of the score at the deciles of the training rows.

    Args:
        cuts: the ascending bounds between the bands. A score at a cut belongs to the band above it.
        rows: the training and the held-out rows in each band, shape (2, bands).
        bad_rates: their weighted shares of the bad class, of the same shape; NaN for an empty band.
    """

    cuts: list[float]
    rows: Tensor
    bad_rates: Tensor

    @property
    def labels(self) -> list[str]:
        """The interval of each band."""
        return label_score_bands(self.cuts)

    def compare(self, rows: Array) -> Distribution:
        """Return the training rows of each band beside those of another sample."""
        return Distribution(SCORE, self.labels, self.rows.array[0].tolist(), rows.tolist())

    def table(self) -> dict[str, Array]:
        """Return the rows and the bad rate of each band, for the training and the held-out rows."""
        return {
            "points": np.array(self.labels, object),
            "rows": self.rows.array[0],
            "bad_rate": self.bad_rates.array[0],
            "test_rows": self.rows.array[1],
            "test_bad_rate": self.bad_rates.array[1],
        }


@final
class JointScore(msgspec.Struct, frozen=True):
    """What only the guest knows about a scorecard.

    Args:
        offset: the score at even odds.
        best_host_points: the average points of all hosts' features together, or their most if a stored card measures its
            reasons from the best bins.
        bands: the distribution of the score.
    """

    offset: float
    best_host_points: float
    bands: ScoreBands


class ScorecardPart(HasTables, Resumable, frozen=True):
    """A party's part of a scorecard. Every prediction protocol accepts it as ``[inputs] model``.

    Args:
        model: the party's part of the logistic regression. With whole points, its bins hold these instead of their WoE.
        slope: the points per unit of the log odds of class 1; negative if that is the bad class.
        base: the points that each feature gives at a weight of evidence (WoE) of 0.
        coefficients: the log odds of class 1 per unit of each own feature's WoE.
        reasons: the maximum number of reason codes for a row.
        held_out: the comparison of the model's held-out rows with its training rows.
        joint: what only the guest knows; None at a host.
        reasons_from: the points of each feature from which its shortfall is measured. A new card has ``"average"``.
        woe: if the model has whole points, the WoE that they replace, for all bins in the order of the table.
    """

    tag = "hansa.scorecard-part/1"
    discloses = "nothing: it stays with the party"
    holds = "model part"

    model: RegressionPart
    slope: float
    base: float
    coefficients: list[float]
    reasons: int
    held_out: PopulationStability
    joint: JointScore | None = None
    reasons_from: ReasonOrigin = "best"
    woe: Tensor | None = None

    @property
    def features(self) -> list[FeatureBins]:
        """The bins of the party's own features."""
        return self.model.trained_on.bins

    def compute_points(self, woe: Array) -> Array:
        """Return the points of the party's own features, given what their bins hold, shape (rows, features)."""
        if self.model.has_whole_points:
            return woe

        points: Array = self.base + self.slope * np.array(self.coefficients) * woe
        return points

    def list_bin_points(self) -> list[Array]:
        """Return the points of every bin, for each of the party's own features."""
        if self.model.has_whole_points:
            return [feature.woe.array for feature in self.features]

        pairs = zip(self.coefficients, self.features, strict=True)
        return [self.base + self.slope * coefficient * feature.woe.array for coefficient, feature in pairs]

    def list_reference_points(self) -> Array:
        """Return the points from which the shortfall of each of the party's own features is measured."""
        if self.reasons_from == "best":
            return np.array([points.max() for points in self.list_bin_points()])

        pairs = zip(self.list_bin_points(), self._list_feature_distributions(), strict=True)
        return np.array([np.average(points, weights=counts.training_rows) for points, counts in pairs])

    def convert_scores(self, scores: Array) -> Array:
        """At the guest, return the points of rows, given the sum of all parties' scores."""
        if self.model.has_whole_points:
            return scores

        assert self.joint is not None
        points: Array = self.joint.offset + self.slope * scores
        return points

    def _list_feature_distributions(self) -> list[Distribution]:
        # At the guest, the distribution of the score comes before those of the features.
        return self.held_out.distributions[0 if self.joint is None else 1 :]

    def compare(self, bins: Array, points: Array | None = None) -> PopulationStability:
        """Compare new rows with the training rows, given their bins in the party's features and, at the guest, their score."""
        distributions = []
        if points is not None and self.joint is not None:
            bands = self.joint.bands
            row_bands = np.searchsorted(bands.cuts, points, side="right")
            distributions.append(bands.compare(np.bincount(row_bands, minlength=len(bands.cuts) + 1)))

        for reference, feature_bins in zip(self._list_feature_distributions(), bins.T, strict=True):
            rows = np.bincount(feature_bins, minlength=len(reference.labels))
            distributions.append(msgspec.structs.replace(reference, rows=rows.tolist()))

        return PopulationStability(distributions)

    def table(self) -> dict[str, Array]:
        """Return the points of each bin of the party's own features, with the counts from which its WoE was computed."""
        bins = tabulate_bins(self.features)
        bins_per_feature = [len(feature.labels) for feature in self.features]
        points = np.concatenate([np.zeros(0), *self.list_bin_points()])
        return {
            **{name: bins[name] for name in ("feature", "bin", "rows", "event_rate")},
            "woe": bins["woe"] if self.woe is None else self.woe.array,
            "coefficient": np.repeat(self.coefficients, np.array(bins_per_feature, np.intp)),
            "points": points.astype(np.int64) if self.model.has_whole_points else points,
        }

    def further_tables(self) -> Mapping[str, Mapping[str, Array]]:
        """Return ``stability`` and ``shifts`` for the held-out rows, and at the guest the ``bands`` of the score."""
        tables = self.held_out.list_tables()
        if self.joint is not None:
            tables["bands"] = self.joint.bands.table()
        return tables


def open_model(me: Party) -> tuple[object, ScorecardPart | None]:
    """Return the party's part of the model that a prediction plan names, and its scorecard if it is one.

    A scorecard's regression takes the scorecard's identity, so that the parties cannot mix two scalings of one model.
    """
    part = me.inputs.get("model")
    if isinstance(part, ScorecardPart):
        return msgspec.structs.replace(part.model, digests=part.digests), part
    if isinstance(part, RegressionPart) and part.points is not msgspec.UNSET:
        return part, _make_card(part, part.points)
    return part, None


def _make_card(model: RegressionPart, terms: PointTerms) -> ScorecardPart:
    """Return the scorecard of a regression on bands. Its score was seen only for the held-out rows, so they are its reference."""
    features = model.trained_on.bins
    distributions = [
        Distribution(feature.name, feature.labels, feature.rows, feature.test_rows) for feature in features
    ]

    joint = None
    if terms.bad_rates is not None:
        bands = ScoreBands(
            terms.cuts, Tensor(np.array([terms.rows] * 2)), Tensor(np.stack([terms.bad_rates.array] * 2))
        )
        joint = JointScore(terms.offset, terms.best_host_points, bands)
        distributions.insert(0, bands.compare(np.zeros(len(terms.rows), np.int64)))  # there is no second sample

    return ScorecardPart(
        model=model,
        slope=terms.slope,
        base=terms.base,
        coefficients=[1.0] * len(features),
        reasons=terms.reasons,
        held_out=PopulationStability(distributions),
        joint=joint,
        reasons_from="best" if terms.reasons_from is msgspec.UNSET else terms.reasons_from,
    )
