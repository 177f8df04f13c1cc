"""The rounds of a Cox model whose risk sets span the parties, which therefore send their sums over each set.

The public state describes the risk sets with these entries:

    times, strata   the time and the stratum of each set. On a grid, a time is an index into it
    tied            which sets need Efron's correction
    merged          present if the output checker merged times of the grid (see the module ``cox_merging``)
    wide            whether the sums are sent as limbs (see the module ``wide_sums``)
    clock           the centre and the scale of the times, if the parties send the sum for the test of proportional hazards
    hazards         for the sandwich round, each set's hazard and mean covariates
    timed hazards   the same, multiplied by the standardized time, for the robust test

A sum of 0/1 flags, such as ``overflow``,
counts the parties that set the flag, and is compared with 0.5 because the aggregation may round.

Reference: Lu et al., "WebDISCO: a web service for distributed Cox model learning without patient-level data sharing",
Journal of the American Medical Informatics Association 22(6), 2015.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

import numpy as np

from hansa.analytics import wide_sums
from hansa.analytics.inference import event_times, newton, partial_likelihood, proportional_hazards, risk_sets
from hansa.analytics.inference.follow_up import FollowUp
from hansa.analytics.inference.partial_likelihood import RiskSets
from hansa.analytics.inference.risk_sets import Axis
from hansa.analytics.query import State, Sums
from hansa.core.tensor import Array
from hansa.errors import RunError

MAX_SUMS: Final = 2**22
"""The maximum number of risk-set sums in a round."""
_MAX_SUM: Final = 2.0**39
_MIN_RISK: Final = 2.0**-20
"""Outside these bounds a secure sum would overflow or lose digits, and the risk-set sums are sent as wide limbs."""


class EventCounts(NamedTuple):
    """One stratum's times that have an event, and the number of events at each."""

    times: Array
    counts: Array


def encode_times(rows: FollowUp, n_strata: int, state: State) -> Array:
    """Return a table of a party's event times for each stratum; see the module ``event_times``."""
    by_stratum = [rows.time[rows.died & (rows.stratum == stratum)] for stratum in range(n_strata)]
    return np.array([event_times.encode_times(times, state) for times in by_stratum])


def decode_times(tables: Array, state: State) -> list[EventCounts] | State:
    """Return each stratum's events from the sum of :func:`encode_times`, or the state of another attempt."""
    by_stratum = []
    for table in tables:
        decoded = event_times.decode_times(table, state)
        if "times" not in decoded:
            return {**state, **decoded}
        by_stratum.append(EventCounts(decoded["times"], decoded["counts"]))
    return by_stratum


def start_fit(state: State, by_stratum: Sequence[EventCounts], *, is_efron: bool) -> State:
    """Return the state of the first Newton step.

    Raises:
        RunError: a round would have too many sums.
    """
    times = np.concatenate([events.times for events in by_stratum])
    counts = np.concatenate([events.counts for events in by_stratum])
    strata = np.repeat(np.arange(len(by_stratum)), [len(events.times) for events in by_stratum])

    n_coefficients = len(state["centre"])
    may_be_tied = (counts > 1) | bool(state["repeats"])  # a repeated row ties with itself
    tied = may_be_tied & is_efron
    sums_per_round = (len(times) + tied.sum()) * partial_likelihood.count_packed(n_coefficients)
    if sums_per_round > MAX_SUMS:
        raise RunError(
            f"Cox: {len(times):,} event times and {n_coefficients} coefficients need more than {MAX_SUMS:,} sums per round",
            remedy='set a grid with fewer times, or strata="site"',
        )

    axis = {"times": times, "strata": strata, "tied": tied.astype(np.uint8), "wide": np.array(0)}
    return {**state, **axis, **newton.start(np.zeros(n_coefficients))}


def get_axis(state: State) -> Axis:
    """Return the risk sets."""
    return Axis(state["strata"], state["times"])


def get_shapes(state: State) -> dict[str, tuple[int, ...]]:
    """Return the shapes of :func:`sum_risk_sets`."""
    n_coefficients = len(state["at"])
    n_sets = len(state["times"])
    sets_shape: tuple[int, ...] = (n_sets + int(state["tied"].sum()), partial_likelihood.count_packed(n_coefficients))
    if state["wide"]:
        sets_shape = (wide_sums.FLOAT_LIMBS, *sets_shape)

    shapes = {
        "overflow": (),
        "weight": (n_sets,),
        "events": (n_sets,),
        "of events": (n_coefficients,),
        "sets": sets_shape,
    }
    if "clock" in state:
        shapes["timed events"] = (n_coefficients,)
    return shapes


def sum_risk_sets(x: Array, follow_up: FollowUp, state: State, set_times: Array) -> Sums:
    """Return a party's sums for a Newton round; ``set_times`` are the risk sets' times, in the column's unit.

    Returns:
        overflow: whether ``sets`` was too large to send, and is zero instead.
        weight, events: the weight and the number of the events in each risk set.
        of events: the weighted sum of the covariates of all rows with an event.
        sets: the packed sums over the rows that leave after each set minus those that enter, followed by the sums over
            the events of each tied set.
        timed events: as ``of events``, with each row multiplied by its standardized time.
    """
    rows = partial_likelihood.select_rows_at_risk(x, follow_up, get_axis(state))
    x, weights, died, spans = rows
    n_sets = len(state["times"])
    with np.errstate(all="ignore"):
        risk = weights * np.exp(x @ state["at"])
        n_packed = partial_likelihood.count_packed(x.shape[1])
        changes, of_events = partial_likelihood.pack_sums(rows, risk, n_sets, n_packed)
        sets = np.vstack([changes, of_events[state["tied"] > 0]])

    limit = wide_sums.MAX_FLOAT if state["wide"] else _MAX_SUM
    overflow = not (np.abs(sets) < limit).all()
    if overflow:
        sets = np.zeros_like(sets)

    event_sets = spans.last[died]
    sums = {
        "overflow": np.asarray(overflow),
        "weight": np.bincount(event_sets, weights[died], n_sets),
        "events": np.bincount(event_sets, minlength=n_sets),
        "of events": weights[died] @ x[died],
        "sets": wide_sums.split_floats(sets) if state["wide"] else sets,
    }
    if "clock" in state:
        times = proportional_hazards.standardize_times(set_times, state)
        sums["timed events"] = (weights[died] * times[event_sets]) @ x[died]
    return sums


def get_residual_shapes(state: State) -> dict[str, tuple[int, ...]]:
    """Return the shapes of :func:`sum_residuals`."""
    size = len(state["at"])
    shapes: dict[str, tuple[int, ...]] = {"meat": (size, size)}
    if "timed hazards" in state:
        shapes[proportional_hazards.MEAT] = (1, 2 * size, 2 * size)
    return shapes


def sum_residuals(x: Array, rows: FollowUp, state: State, clusters: Array | None) -> Sums:
    """Return a party's sums for the sandwich round, given each row's cluster."""
    axis = get_axis(state)
    if clusters is not None:
        clusters = clusters[risk_sets.find_spans(axis, rows).is_at_risk]

    rows_at_risk = partial_likelihood.select_rows_at_risk(x, rows, axis)
    return proportional_hazards.sum_meats(rows_at_risk, state["at"], state, clusters)


def build_risk_sets(state: State, total: Sums) -> RiskSets:
    """Build the risk sets from the pooled results of :func:`sum_risk_sets`. Sums that lost their digits become zero."""
    strata, times = get_axis(state)
    is_tied = state["tied"] > 0
    packed = wide_sums.join_floats(total["sets"]) if state["wide"] else total["sets"]

    changes = packed[: len(times)]
    at_risk = risk_sets.sum_at_risk(changes, strata)
    if risk_sets.has_cancelled(changes[:, 0], strata):
        at_risk = np.zeros_like(at_risk)

    tied_sums = np.zeros_like(changes)
    tied_sums[is_tied] = packed[len(times) :]

    event_counts = total["weight"] * state["unit"] if state["repeats"] else total["events"]
    ties = np.where(is_tied, np.rint(event_counts), 1.0)
    return RiskSets(at_risk=at_risk, tied=tied_sums, weight=total["weight"], ties=ties, strata=strata)


def is_out_of_range(sets: RiskSets, state: State, total: Sums) -> bool:
    """Return whether the sums of w exp(x b) are too large or too small for the form in which they were sent."""
    minimum = wide_sums.MIN_FLOAT if state["wide"] else _MIN_RISK
    return bool(total["overflow"] > 0.5 or sets.at_risk[:, 0].min() < minimum)


def extend_derivatives(sets: RiskSets, beta: Array, total: Sums, times: Array) -> Sums:
    """Return the sums for the test of proportional hazards, given the risk sets' standardized times."""
    # The test needs no gradient for the second power.
    event_sums = [total["of events"], total["timed events"], np.zeros(len(beta))]

    def differentiate(power: int) -> Sums:
        timed_sets = sets._replace(weight=sets.weight * times**power)
        return partial_likelihood.differentiate(timed_sets, event_sums[power], beta)

    return proportional_hazards.extend_derivatives(differentiate)
