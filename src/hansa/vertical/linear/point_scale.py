"""The step in which the parties of a vertical logistic regression agree on how its log odds become a scorecard's points.

In a scorecard, each feature is divided into bins, each bin has points, and a row's score is the sum of its bins' points. The
*guest*, which has the labels, and the *hosts* each hold some features. The model's log odds are a constant plus one *term* for
each feature, which depends only on the row's bin. A bin's points are::

    points = base + slope * term

``slope`` follows from the plan's settings, and from which class is bad. ``base`` is an equal share, for each feature of every
party, of the points that the constant gives. With the default settings, odds of 50 to 1 score 600 points, and twice those
odds 620. A bin that doubles the odds of the bad class thus has ``base - 20`` points. :mod:`hansa.vertical.scorecard.card` has
the formulas.

No party knows all features, so :func:`agree_on_scale` takes one exchange::

    hosts -> guest   masked, so that the guest learns only the sums: a summary of each host's terms
    guest -> hosts   the slope and the base

Each party rounds its terms to multiples of one point before it sums anything up. The guest rounds the
constant once, and divides it among the features as evenly as whole numbers allow. From then on a party's score is the sum
of its points, which fixed point represents exactly. An unrounded score could reveal a host's bins through its fractional
digits, whereas many combinations of bins have the same whole score.

:mod:`.points` calls this module at the end of a regression on bands.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import KW_ONLY, dataclass
from typing import Final, NamedTuple, final, get_args

import numpy as np
from msgspec import structs

from hansa.config import validation
from hansa.config.settings import coerce_fields
from hansa.core.examples import has_integer_names
from hansa.core.message import Message
from hansa.core.party import Party
from hansa.core.stated_settings import RecordsSettings
from hansa.core.tensor import Array, Tensor
from hansa.errors import ConfigError, DataError, MessageError, nearest
from hansa.vertical.engine.aligned_rows import Aligned
from hansa.vertical.engine.masked_scores import aggregate_scores
from hansa.vertical.engine.receive import expect
from hansa.vertical.feature_selection.weight_of_evidence import Trend
from hansa.vertical.linear.model import RegressionPart

_SCORE_BANDS: Final = 10
"""A report divides the score into this many bands of about equal size."""
_CUTS_PER_PDO: Final = 20
"""The bounds of those bands are rounded to a power of ten that divides ``pdo`` into at least this many steps."""
_NOTABLE_ROUNDING: Final = 0.1
"""Rounding is reported from this standard deviation of a row's log odds, which changes its odds by a tenth."""


@final
@dataclass(frozen=True)
class PointSettings(RecordsSettings):
    """The scale of a scorecard.

    Args:
        points: the score at which the odds of good to bad are ``odds`` to 1.
        odds: those odds.
        pdo: the points that double the odds. Nodes refuse more than 100, because a total of such fine points can give
            away a host's bands.
        reasons: the maximum number of reason codes for a predicted row.
        bad_class: the class that lowers the score. None takes the second class in sorted order, if that is a number or the
            rarer class, and is otherwise an error.
        trend: the shape of each numeric column's points, as in :class:`~hansa.vertical.Binning`, unless ``binning`` states
            another. ``"auto"`` allows at most one turn.
    """

    points: float = 600.0
    odds: float = 50.0
    pdo: float = 20.0
    reasons: int = 4
    bad_class: str | int | None = None
    _: KW_ONLY
    trend: Trend = "auto"

    def __post_init__(self) -> None:
        coerce_fields(self)
        if not math.isfinite(self.points):
            raise ConfigError(f"Scorecard.points must be finite, not {self.points:g}")
        validation.positive("Scorecard.odds", self.odds)
        validation.positive("Scorecard.pdo", self.pdo)
        validation.count("Scorecard.reasons", self.reasons, least=0)
        validation.choice("Scorecard.trend", self.trend, get_args(Trend))

    @property
    def factor(self) -> float:
        """The points per unit of the log odds."""
        return self.pdo / math.log(2)


class PointScale(Message, frozen=True, omit_defaults=True):
    """The guest's message with what a host needs to compute its own points.

    Args:
        model: always empty. The message keeps this field because stored checkpoints may hold it.
        slope: the points per unit of the log odds of class 1; negative if that is the bad class.
        base: the points of a bin whose term is 0.
        remainder: the whole points that this host adds to its features, if the guest has no feature to take them.
    """

    tag = "hansa.point-scale/1"
    discloses = "which class is bad, and each feature's share of the intercept"

    model: bytes
    slope: float
    base: float
    remainder: int = 0


class ModelTerms(NamedTuple):
    """A party's terms of the log odds.

    Args:
        by_bin: for each of its features, the term of each bin.
        rows: for each of its features, the number of training rows in each bin.
        constant: what the party adds to the log odds of every row.
    """

    by_bin: Sequence[Array]
    rows: Sequence[Sequence[int]]
    constant: float


class Scale(NamedTuple):
    """What a party knows of the agreed scale.

    Args:
        slope, base: as in :class:`PointScale`.
        remainder: what is left of the constant once every feature has its ``base``, if this party adds
            it to its own features; otherwise 0.
        offset: at the guest, the score at even odds.
        host_reference: at the guest, the average points of all hosts' features together. A row's reason codes measure how
            far it falls short of that.
        notes: at the guest, what the user must know about the rounding.
    """

    slope: float
    base: float
    remainder: int
    offset: float = 0.0
    host_reference: float = 0.0
    notes: tuple[str, ...] = ()


class _Summary(NamedTuple):
    """What the guest must know of a party's terms. The hosts send it as a vector, and the guest gets the sum of those.

    Args:
        n_features: the number of features.
        constant: the log odds if every term is 0.
        average: what the features add to that on average.
    """

    n_features: float
    constant: float
    average: float


# Agreeing on the scale


async def agree_on_scale(
    settings: PointSettings,
    me: Party,
    terms: ModelTerms,
    bad_class: int | None,
    round: int,
    seconds: float,
) -> Scale:
    """Return the scale. The guest and all hosts call this at the same point of their programs.

    Args:
        settings: the plan's settings.
        me, terms: this party, and its terms.
        bad_class: the class that lowers the score; None at a host.
        round: the number of the masked sum, which no other sum of the run may have.
        seconds: the timeout for each message.
    """
    own = _summarize(settings, terms)
    if bad_class is None:
        return await _agree_as_host(settings, me, own, round, seconds)
    return await _agree_as_guest(settings, me, own, bad_class, round, seconds)


def _summarize(settings: PointSettings, terms: ModelTerms) -> _Summary:
    """Return the summary of a party's terms, after rounding."""
    rounded = _round_terms(terms, settings.factor)
    average = _sum_averages(rounded)
    return _Summary(n_features=float(len(terms.by_bin)), constant=rounded.constant, average=average)


def _round_terms(terms: ModelTerms, factor: float) -> ModelTerms:
    """Round each term to the log odds of a whole number of points, given the points per unit of the log odds."""
    rounded_by_bin = [np.rint(feature_terms * factor) / factor for feature_terms in terms.by_bin]
    rounded = terms._replace(by_bin=rounded_by_bin)

    # The constant makes up for the rounding, so that the average row keeps its log odds.
    lost_on_average = _sum_averages(terms) - _sum_averages(rounded)
    return rounded._replace(constant=terms.constant + lost_on_average)


def _sum_averages(terms: ModelTerms) -> float:
    """Return what a party's features add to the log odds of a training row on average."""
    averages = [
        np.average(feature_terms, weights=row_counts)
        for feature_terms, row_counts in zip(terms.by_bin, terms.rows, strict=True)
    ]
    return float(sum(averages))


async def _agree_as_host(settings: PointSettings, me: Party, own: _Summary, round: int, seconds: float) -> Scale:
    """Add this host's summary to the masked sum, and return the scale with which the guest answers."""
    (guest,) = me.roster["guest"]
    await aggregate_scores(me, np.array(own), round, seconds)

    _, scale = await expect(me, PointScale, [guest], seconds)

    # The host's node has admitted the plan's scale. A steeper slope would give finer points, which reveal more.
    if not math.isclose(abs(scale.slope), settings.factor) or not math.isfinite(scale.base):
        raise MessageError(
            f"malformed scale from '{guest}': expected a finite base and the slope of pdo = {settings.pdo:g}"
        )
    if scale.remainder and not own.n_features:
        raise DataError(f"neither the guest nor '{me.name}' has a feature in the model; train it without '{me.name}'")

    return Scale(slope=scale.slope, base=scale.base, remainder=scale.remainder)


async def _agree_as_guest(
    settings: PointSettings, me: Party, own: _Summary, bad_class: int, round: int, seconds: float
) -> Scale:
    """Choose the scale from the guest's own summary and the sum of the hosts', and send it to the hosts."""
    hosts = await _receive_host_sums(me, round, seconds)
    n_features = own.n_features + hosts.n_features

    # The model gives the log odds of class 1, and the score must fall as the bad class becomes more likely.
    slope = -settings.factor if bad_class == 1 else settings.factor
    offset = settings.points - settings.factor * math.log(settings.odds)

    constant_points = offset + slope * (own.constant + hosts.constant)
    base, remainder = _share_constant(constant_points, n_features)

    # A guest that has only labels has no bins to which it could add the remainder, so the first host takes it.
    own_remainder = remainder if own.n_features else 0
    host_remainder = remainder - own_remainder
    for position, host in enumerate(me.roster["host"]):
        message = PointScale(model=b"", slope=slope, base=base, remainder=host_remainder if position == 0 else 0)
        await me.send(host, message)

    host_term_points = slope * hosts.average
    host_constant_points = base * hosts.n_features + host_remainder

    return Scale(
        slope=slope,
        base=base,
        remainder=own_remainder,
        offset=offset,
        host_reference=host_constant_points + host_term_points,
        notes=_note_coarse_rounding(settings, n_features),
    )


async def _receive_host_sums(me: Party, round: int, seconds: float) -> _Summary:
    """At the guest, return the sum of the hosts' summaries. The guest adds zeros to it."""
    zeros = np.zeros(len(_Summary._fields))
    sums = await aggregate_scores(me, zeros, round, seconds)
    assert sums is not None

    hosts = _Summary(*sums.tolist())
    if hosts.n_features < 1:
        raise MessageError("malformed summary from the hosts: it counts no feature")
    return hosts


def _share_constant(constant_points: float, n_features: float) -> tuple[float, int]:
    """Return each feature's whole share of the constant's points, and the remainder that these shares leave.

    >>> _share_constant(501.2, 4)
    (125.0, 1)
    """
    share = constant_points / n_features
    whole_share = float(np.rint(share))
    remainder = int(np.rint(constant_points) - whole_share * n_features)
    return whole_share, remainder


def _note_coarse_rounding(settings: PointSettings, n_features: float) -> tuple[str, ...]:
    """Return a note if whole points are so coarse that they cost accuracy, and otherwise nothing."""
    # Each feature adds a rounding error that is about uniform over one point, and so has the variance 1/12.
    deviation_in_points = math.sqrt(n_features / 12)
    deviation = deviation_in_points / settings.factor
    if deviation <= _NOTABLE_ROUNDING:
        return ()

    sufficient_pdo = math.ceil(settings.pdo * deviation / _NOTABLE_ROUNDING)
    note = (
        f"with pdo = {settings.pdo:g}, whole points move a row's log odds by about {deviation:.2g}, which costs accuracy:"
        f" raise pdo to {sufficient_pdo} or more"
    )
    return (note,)


# The steps that a party takes by itself, before and after the agreement


def convert_to_whole_points(part: RegressionPart, terms: ModelTerms, scale: Scale) -> RegressionPart:
    """Return a party's part of the model with whole points in its bins, so that the model's score is a sum of points."""
    n_features = len(terms.by_bin)
    bases = _list_whole_bases(scale, n_features)

    features = []
    for feature, feature_terms, base in zip(part.trained_on.bins, terms.by_bin, bases, strict=True):
        points = base + np.rint(scale.slope * feature_terms)
        features.append(structs.replace(feature, woe=Tensor(points)))  # `woe` is what the model looks up for a bin

    # Each feature's points count as they are. The guest's last weight, its intercept, is 0 because the points include it.
    weights = np.zeros(part.weights.shape)
    weights[:n_features] = 1.0

    log_odds_at_zero_points = -scale.offset / scale.slope
    log_odds_per_point = 1 / scale.slope

    return structs.replace(
        part,
        weights=Tensor(weights),
        center=Tensor(np.zeros(n_features)),
        scale=Tensor(np.ones(n_features)),
        target=(log_odds_at_zero_points, log_odds_per_point),
        trained_on=structs.replace(part.trained_on, bins=features),
        offset=None,
        fit=None if part.fit is None else structs.replace(part.fit, slope=[1.0], shift=[0.0]),
        has_whole_points=True,
    )


def _list_whole_bases(scale: Scale, n_features: int) -> list[float]:
    """Return the base of each of a party's features, with the remainder spread over them as evenly as possible.

    >>> _list_whole_bases(Scale(slope=-28.9, base=100.0, remainder=4), n_features=3)
    [102.0, 101.0, 101.0]
    """
    if n_features == 0:
        return []

    share, n_larger = divmod(scale.remainder, n_features)
    smaller = scale.base + share
    return [smaller + 1 if index < n_larger else smaller for index in range(n_features)]


def find_bad_class(settings: PointSettings, model: RegressionPart, rows: Aligned) -> int:
    """At the guest, return the index of the class that lowers the score.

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
    """Return the bounds that divide some scores into bands for a report: their rounded deciles, with no band empty."""
    if not len(points):
        return points

    largest_step = settings.pdo / _CUTS_PER_PDO
    decimals = min(-math.floor(math.log10(largest_step)), 0)  # a score is a whole number

    deciles = np.quantile(points, np.arange(1, _SCORE_BANDS) / _SCORE_BANDS)
    cuts = np.unique(deciles.round(decimals))

    # Equal scores can leave a band without rows. Band i ends at cuts[i], so keeping only the ends of the occupied bands joins
    # each empty band to the one above it. The highest occupied band needs no end, and so takes in any empty ones above it.
    occupied_bands = np.unique(np.searchsorted(cuts, points, side="right"))
    kept: Array = cuts[occupied_bands[:-1]]
    return kept
