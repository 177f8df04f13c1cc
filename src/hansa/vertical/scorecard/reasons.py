"""Points and reason codes of predicted rows.

A feature's *shortfall* is its average points over the training rows, less the points of the row's bin. The reasons of a
row are the features with the largest positive shortfalls. This is one of the methods in the official interpretation of
Regulation B (12 CFR 1002.9(b)(2), comment 5). A stored card may record that it measures from the best bin instead.

The guest knows its own shortfalls. Only a host that the plan lists in ``share_reasons`` sends its own reasons:

    host -> guest   for each row, the names and sizes of its largest shortfalls, and the total of all of them

The other hosts are *silent*, and the score tells the guest only their total shortfall. A sum over many features would
outrank the single feature that costs the most, so that total is no reason, and is reported beside the reasons.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

import numpy as np

from hansa.core.message import Message
from hansa.core.party import Party
from hansa.core.protocol import Numbered, sent_by
from hansa.core.tensor import Array, Tensor
from hansa.errors import ConfigError, MessageError
from hansa.vertical.engine.receive import expect_from_each
from hansa.vertical.scorecard.card import ScorecardPart

_MIN_SHORTFALL: Final = 1e-6
"""In units of the log odds. A smaller shortfall is the rounding error of the fixed-point sum."""


class HostReasons(Numbered, frozen=True):
    """A host's largest shortfalls of each row.

    Args:
        names: the names of the features that are a reason for any of the rows.
        features: indices into ``names``, shape (rows, reasons); -1 where a row has fewer reasons.
        shortfalls: the points that each of those features costs, of the same shape.
        totals: the points that all of the host's features cost, shape (rows,).
    """

    tag = "hansa.host-reasons/1"
    discloses = "the names of a host's features that cost each row the most points, how many, and the host's total"

    names: list[str]
    features: Tensor
    shortfalls: Tensor
    totals: Tensor


class Scored(NamedTuple):
    """The scores of some rows.

    Args:
        points: the score of each row.
        reasons: its reasons as strings, shape (rows, reasons), which are empty where it has fewer.
        shortfalls: the silent hosts' total shortfall of each row, under their names as in ``bureau+shop``. It has no entry
            if all hosts share their reasons, or if the card gives none.
    """

    points: Array
    reasons: Array
    shortfalls: dict[str, Array]

    @staticmethod
    def allocate(me: Party, card: ScorecardPart, sharing: Sequence[str], n_rows: int) -> Scored:
        """Return scores for :meth:`fill` to overwrite."""
        silent_hosts = _name_silent_hosts(me, card, sharing)
        shortfalls = {silent_hosts: np.zeros(n_rows)} if silent_hosts else {}
        return Scored(np.zeros(n_rows), np.full((n_rows, card.reasons), "", object), shortfalls)

    def fill(self, rows: slice, batch: Scored) -> None:
        """Overwrite some rows with the scores of a batch."""
        self.points[rows] = batch.points
        self.reasons[rows] = batch.reasons
        for hosts, totals in batch.shortfalls.items():
            self.shortfalls[hosts][rows] = totals

    def select(self, rows: Array) -> Scored:
        """Return the scores of some of the rows."""
        shortfalls = {hosts: totals[rows] for hosts, totals in self.shortfalls.items()}
        return Scored(self.points[rows], self.reasons[rows], shortfalls)


def list_reason_messages(sharing: Sequence[str]) -> dict[type[Message], tuple[str, ...]]:
    """Return the messages that the guest receives from the hosts in a plan's ``share_reasons``."""
    return sent_by("host", kinds=(HostReasons,)) if sharing else {}


def check_sharing(me: Party, card: ScorecardPart | None, sharing: Sequence[str]) -> None:
    """Check that the plan's ``share_reasons`` can take effect.

    Raises:
        ConfigError: the model gives no reasons, or the setting names a party that is no host.
    """
    if sharing and (card is None or not card.reasons):
        raise ConfigError("share_reasons needs a scorecard with reasons; name a scorecard run in [inputs] model")

    hosts = me.roster["host"]
    for name in sharing:
        if name not in hosts:
            raise ConfigError(f"share_reasons names '{name}', but the hosts are {', '.join(hosts)}")


def describe_reasons(card: ScorecardPart, woe: Array, round: int, present: Array | None = None) -> HostReasons:
    """Return a host's message for the rows with these weights of evidence, of which it may have only the ``present``."""
    shortfalls = _compute_shortfalls(card, woe)
    if present is not None:
        shortfalls[~present] = 0.0

    order, is_reason = _rank(card, shortfalls)
    named_features = np.unique(order[is_reason])
    return HostReasons(
        round=round,
        names=[card.features[index].name for index in named_features.tolist()],
        features=Tensor(np.where(is_reason, np.searchsorted(named_features, order), -1).astype(np.int64)),
        shortfalls=Tensor(np.where(is_reason, np.take_along_axis(shortfalls, order, axis=1), 0.0)),
        totals=Tensor(shortfalls.sum(axis=1)),
    )


async def score_rows(
    me: Party,
    card: ScorecardPart,
    woe: Array,
    log_odds: Array,
    sharing: Sequence[str],
    seconds: float,
    round: int,
    places: Array | None = None,
) -> Scored:
    """At the guest, receive the reasons of the hosts in ``sharing``, and return the points and reasons of some rows.

    Args:
        me, card: the guest and its part.
        woe: the weights of evidence of its own features.
        log_odds: the sum of all parties' scores, which are points if the card has whole points.
        sharing: the plan's ``share_reasons``.
        seconds, round: the timeout, and the number of the hosts' messages.
        places: the hosts' row to which each of the guest's refers, if several may refer to one.

    Raises:
        MessageError: a host's reasons are malformed.
    """
    hosts = me.roster["host"]
    messages = await expect_from_each(me, HostReasons, [host for host in hosts if host in sharing], seconds, round)
    places = np.arange(len(woe)) if places is None else places
    for host, message in messages.items():
        _check_reasons(message, host, int(places.max(initial=-1)) + 1, card.reasons)
        tables = (Tensor(table.array[places]) for table in (message.features, message.shortfalls, message.totals))
        messages[host] = HostReasons(round, message.names, *tables)

    points = card.convert_scores(log_odds)
    reasons = _merge_reasons(card, woe, messages)

    silent_hosts = _name_silent_hosts(me, card, sharing)
    if not silent_hosts:
        return Scored(points, reasons, {})

    assert card.joint is not None
    host_points = points - card.compute_points(woe).sum(axis=1)
    shared_shortfall = sum(message.totals.array for message in messages.values())
    silent_shortfall = card.joint.best_host_points - host_points - shared_shortfall
    return Scored(points, reasons, {silent_hosts: silent_shortfall})


def _name_silent_hosts(me: Party, card: ScorecardPart, sharing: Sequence[str]) -> str:
    """Return the name under which the silent hosts' total shortfall is reported; empty if there is none to report."""
    if not card.reasons:
        return ""
    return "+".join(host for host in me.roster["host"] if host not in sharing)


def _merge_reasons(card: ScorecardPart, woe: Array, messages: Mapping[str, HostReasons]) -> Array:
    """Return each row's reasons among the guest's features and those that hosts have named."""
    guest_names = np.array([feature.name for feature in card.features], object)
    names = [np.broadcast_to(guest_names, woe.shape)]
    shortfalls = [_compute_shortfalls(card, woe)]

    for host, message in messages.items():
        host_names = np.array([*(f"{host}: {name}" for name in message.names), ""], object)  # -1 takes the last
        names.append(host_names[message.features.array])
        shortfalls.append(message.shortfalls.array)

    order, is_reason = _rank(card, np.concatenate(shortfalls, axis=1))
    ranked_names = np.take_along_axis(np.concatenate(names, axis=1), order, axis=1)

    reasons = np.full((len(woe), card.reasons), "", object)
    reasons[:, : order.shape[1]] = np.where(is_reason, ranked_names, "")
    return reasons


def _compute_shortfalls(card: ScorecardPart, woe: Array) -> Array:
    """Return the shortfall of each row in each of the party's own features."""
    shortfalls: Array = card.list_reference_points() - card.compute_points(woe)
    return shortfalls


def _rank(card: ScorecardPart, shortfalls: Array) -> tuple[Array, Array]:
    """Return the columns of each row's largest shortfalls, in descending order, and whether each costs any points."""
    order = np.argsort(-shortfalls, axis=1, kind="stable")[:, : card.reasons]
    return order, np.take_along_axis(shortfalls, order, axis=1) > _MIN_SHORTFALL * abs(card.slope)


def _check_reasons(message: HostReasons, host: str, n_rows: int, max_reasons: int) -> None:
    """Check that a host sent at most ``max_reasons`` reasons and one total for each row."""
    features = message.features.array
    numbers = (message.shortfalls.array, message.totals.array)

    has_shapes = features.ndim == 2 and features.shape[0] == n_rows and features.shape[1] <= max_reasons
    has_shapes = has_shapes and message.shortfalls.shape == features.shape and message.totals.shape == (n_rows,)
    has_names = features.dtype == np.int64 and bool(((features >= -1) & (features < len(message.names))).all())
    has_numbers = all(values.dtype == np.float64 and np.isfinite(values).all() for values in numbers)
    if not (has_shapes and has_names and has_numbers):
        raise MessageError(f"malformed reasons from '{host}': expected up to {max_reasons} for each of {n_rows} rows")
