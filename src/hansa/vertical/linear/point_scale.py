"""The parties' agreement on the scale that turns a logistic regression's log odds into points.

:mod:`hansa.vertical.scorecard.card` has the formulas.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final, NamedTuple, final

import numpy as np

from hansa.config import validation
from hansa.config.settings import coerce_fields
from hansa.core.examples import has_integer_names
from hansa.core.message import Message
from hansa.core.party import Party, broadcast
from hansa.core.tensor import Array
from hansa.errors import ConfigError, DataError, MessageError, nearest
from hansa.vertical.engine.aligned_rows import Aligned
from hansa.vertical.engine.masked_scores import aggregate_scores
from hansa.vertical.engine.receive import expect
from hansa.vertical.linear.model import RegressionPart

_BANDS: Final = 10
_CUTS_PER_PDO: Final = 20
"""The bands' bounds are rounded to a power of ten that divides ``pdo`` into at least this many steps."""


@final
@dataclass(frozen=True)
class PointSettings:
    """The scale of a scorecard.

    Args:
        points: the score at which the odds of good to bad are ``odds`` to 1.
        odds: those odds.
        pdo: the points that double the odds.
        reasons: the maximum number of reason codes for a predicted row.
        bad_class: the class that lowers the score. None takes the second class in sorted order, if that is a number or the
            rarer class.
    """

    points: float = 600.0
    odds: float = 50.0
    pdo: float = 20.0
    reasons: int = 4
    bad_class: str | int | None = None

    def __post_init__(self) -> None:
        coerce_fields(self)
        if not math.isfinite(self.points):
            raise ConfigError(f"Scorecard.points must be finite, not {self.points:g}")
        validation.positive("Scorecard.odds", self.odds)
        validation.positive("Scorecard.pdo", self.pdo)
        validation.count("Scorecard.reasons", self.reasons, least=0)


class PointScale(Message, frozen=True):
    """The fields of the guest's :class:`~hansa.vertical.ScorecardPart` that a host needs for its own points.

    Args:
        model: the digest of the regression that all parties have a part of.
        slope, base: as in the part.
    """

    tag = "hansa.point-scale/1"
    discloses = "which class is bad, and each feature's share of the intercept"

    model: bytes
    slope: float
    base: float


class Summary(NamedTuple):
    """A party's terms of the log odds, or their sums over several parties.

    Args:
        features: the number of features.
        constant: the score where every WoE is 0.
        lowest, highest: the least and the most that the features can add to it.
    """

    features: float
    constant: float
    lowest: float
    highest: float


async def receive_scale(me: Party, summary: Summary, model: bytes, round: int, seconds: float) -> PointScale:
    """At a host, contribute to the sums that the guest needs, and return its scale for the model with this digest."""
    (guest,) = me.roster["guest"]
    await aggregate_scores(me, np.array(summary), round, seconds)

    _, scale = await expect(me, PointScale, [guest], seconds)
    if scale.model != model:
        raise DataError(f"model mismatch between the guest and '{me.name}'; use the same run for all parties")
    if not (math.isfinite(scale.slope) and math.isfinite(scale.base)):
        raise MessageError(f"malformed scale from '{guest}': expected finite numbers")
    return scale


async def choose_scale(
    settings: PointSettings, me: Party, seconds: float, summary: Summary, bad_class: int, model: bytes, round: int
) -> tuple[float, float, float, float]:
    """At the guest, fix the scale and tell the hosts. Return the slope, the base, the offset and the hosts' best points."""
    host_sums = await aggregate_scores(me, np.zeros(len(summary)), round, seconds)
    assert host_sums is not None
    hosts = Summary(*host_sums.tolist())
    if hosts.features < 1:
        raise MessageError("malformed summary from the hosts: it counts no feature")

    factor = settings.pdo / math.log(2)
    offset = settings.points - factor * math.log(settings.odds)
    slope = -factor if bad_class == 1 else factor
    intercept = summary.constant + hosts.constant
    base = (offset + slope * intercept) / (summary.features + hosts.features)
    await broadcast(me, me.roster["host"], PointScale(model, slope, base))

    best_host_points = base * hosts.features + max(slope * hosts.lowest, slope * hosts.highest)
    return slope, base, offset, best_host_points


def find_bad_class(settings: PointSettings, model: RegressionPart, rows: Aligned) -> int:
    """Return the index of the class that lowers the score.

    Raises:
        DataError: the guest's table has other labels than in the training.
        ConfigError: the model has no class of that name, or it is unclear which class is bad.
    """
    classes = model.trained_on.classes or ["0", "1"]
    if not rows.labelled or not np.isin(rows.y, (0, 1)).all():
        raise DataError("a scorecard needs the labels of the training; name their column, as in target=default")

    if settings.bad_class is not None:
        name = str(settings.bad_class)
        if name not in classes:
            raise ConfigError(f"Scorecard.bad_class: the model has no class '{name}'; {nearest(name, classes)}")
        return classes.index(name)

    # Named classes are sorted, which puts "good" after "bad". Taking it for the bad class would invert every score.
    if not has_integer_names(classes) and rows.y.mean() >= 0.5:
        raise ConfigError(f"it is unclear whether '{classes[0]}' or '{classes[1]}' lowers the score; set bad_class")
    return 1


def cut_at_deciles(settings: PointSettings, points: Array) -> Array:
    """Return the rounded deciles of some scores as the limits of bands, without those that would leave a band empty."""
    if not len(points):
        return points

    decimals = -math.floor(math.log10(settings.pdo / _CUTS_PER_PDO))
    deciles = np.quantile(points, np.arange(1, _BANDS) / _BANDS)
    cuts = np.unique(deciles.round(decimals))

    # Equal scores can leave a band without rows. It joins the band above it, or below it if it is the last.
    occupied = np.unique(np.searchsorted(cuts, points, side="right"))
    kept: Array = cuts[occupied[:-1]]
    return kept
