"""Privacy accountant: composes the events of a run into an (epsilon, delta) guarantee.

The default method composes privacy loss distributions (PLD) [1]. Rényi DP (RDP) [2] is used on request, for sampling
without replacement [3], and when epsilon is so large that the PLD would need too much memory. Both accountants come
from Google's ``dp_accounting``, except for the closed forms in :mod:`hansa.privacy.renyi`.

An *event* (:mod:`hansa.core.privacy.events`) describes a whole run in layers: a noise mechanism, optionally inside
``LocalDPEvent``, inside a kind of sampling, inside ``SelfComposed`` for the rounds. A *release* is one output of the
mechanism. :mod:`hansa.privacy.event_conversion` takes events apart, and translates them for the library.

References:
    [1] Koskela, Jälkö and Honkela, AISTATS 2020.
    [2] Mironov, CSF 2017.
    [3] Wang, Balle and Kasiviswanathan, AISTATS 2019.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Any, Final, Literal, final

from hansa.core.privacy.claim import GaussianReleases, format_epsilon
from hansa.core.privacy.events import (
    Correlated,
    DiscreteGaussianEvent,
    DPSGDEvent,
    Event,
    GaussianEvent,
    LocalDPEvent,
    PoissonSampled,
    PureDPEvent,
    SelfComposed,
    SkellamEvent,
)
from hansa.errors import ConfigError, MissingExtra
from hansa.privacy.event_conversion import (
    count_releases,
    equivalent_gaussian_multiplier,
    remove_sampling,
    samples_without_replacement,
    to_dp_event,
    to_rdp_event,
    unwrap_release,
)
from hansa.privacy.renyi import compute_gaussian_divergences, convert_to_epsilon

_MAX_PLD_EPSILON: Final = 25.0
"""The RDP epsilon from which the PLD accountant is skipped."""
_MIN_PLD_DELTA: Final = 1e-12
"""Below this delta, the tail mass that the PLD truncates loosens its bound, up to infinity, so RDP is tried too."""
_MIN_INTERVAL = 1e-4
_MAX_INTERVAL = 1e-3
"""The range of the PLD discretization interval."""
_REPLACE_ONE_SCALE: Final = 0.5
"""Replacing a contribution moves a sum by up to twice the clip norm, which halves the noise multiplier."""
_ADD_OR_REMOVE_SCALE: Final = 1.0
INTEGER_ORDERS: Final = (*range(2, 65), 80, 96, 128, 192, 256, 512)
"""The orders at which an RDP curve is evaluated where its bound holds only for integers."""
_SCREENING_ORDERS: Final = range(2, 65)
"""The RDP orders for deciding whether a PLD is affordable. They cost a tenth of the default ones, and usually suffice."""
_MAX_PLD_MECHANISMS: Final = 8
_MAX_PLD_RELEASES: Final = 10**6
"""The limits on what :func:`account_sampled` composes."""


@final
@dataclass(frozen=True)
class Guarantee:
    """An (epsilon, delta)-DP guarantee with its adjacency relation and privacy unit.

    Epsilon is meaningful only with its relation. ``"add or remove"`` compares federations with and without one party;
    ``"replace"`` compares two that differ in one party's data. The unit ``"party"`` is client-level DP. The unit
    ``"example"`` is example-level DP: it compares a party's dataset with and without one example.
    """

    epsilon: float
    delta: float
    relation: Literal["add or remove", "replace"]
    unit: Literal["party", "example"] = "party"

    def __str__(self) -> str:
        change = "is added or removed" if self.relation == "add or remove" else "has its data replaced"
        return f"epsilon {self.epsilon:.3g} at delta {self.delta:g}, when one {self.unit} {change}"

    def format(self) -> str:
        """Format the guarantee as :func:`~hansa.core.privacy.claim.format_epsilon` does."""
        return format_epsilon(
            self.epsilon,
            self.delta,
            "client" if self.unit == "party" else "example",
            "replace-one" if self.relation == "replace" else "add/remove",
        )


def account(
    event: Event, delta: float = 1e-5, method: Literal["pld", "rdp"] = "pld", *, further: float | None = None
) -> Guarantee:
    """Return the (epsilon, delta) guarantee of ``event``.

    *Guarantees*: epsilon is an upper bound. Below 20 it is tight to within 1 % for Gaussian and Skellam noise with
    Poisson sampling; a larger epsilon gives little protection however tight it is.

    >>> print(account(SelfComposed(PoissonSampled(GaussianEvent(1.0), 0.01), 1000)))
    epsilon 1.83 at delta 1e-05, when one party is added or removed

    Args:
        event: the event of a whole run; see :meth:`hansa.core.terms.Terms.event`.
        delta: the target delta; choose it well below 1 / (number of parties).
        method: ``"pld"`` composes privacy loss distributions. ``"rdp"`` uses Rényi DP, which gives a larger epsilon but
            is what many papers report.
        further: the noise multiplier of one more Gaussian mechanism on the same privacy unit, without sampling.

    Raises:
        ConfigError: ``delta`` is not in (0, 1), or the method does not support the event.
        MissingExtra: the ``site`` extra is not installed.
    """
    if not 0 < delta < 1:
        raise ConfigError(f"account: delta must lie between 0 and 1, not {delta}")

    # `release` is the event of one round without its sampling, and `mechanism` the noise inside any local DP.
    release = unwrap_release(event)
    mechanism = release.event if isinstance(release, LocalDPEvent) else release

    if further is not None and (isinstance(release, LocalDPEvent | PureDPEvent) or samples_without_replacement(event)):
        raise ConfigError(f"account: a further release needs add/remove adjacency, which {event} does not have")

    # Pure DP and some Skellam noise have bounds of their own.
    if isinstance(mechanism, PureDPEvent) and method == "pld":
        epsilon = _compose_pure(mechanism.epsilon, count_releases(event), delta)
        return Guarantee(epsilon, delta, "replace")
    if isinstance(mechanism, SkellamEvent) and mechanism.rdp_only:
        return Guarantee(_compute_skellam_epsilon(event, delta, further), delta, "add or remove")

    dp = _import_dp_accounting()

    # The bound for sampling without replacement exists only for RDP, under replace-one adjacency.
    if samples_without_replacement(event):
        accountant = dp.rdp.RdpAccountant(neighboring_relation=dp.NeighboringRelation.REPLACE_ONE)
        rdp_event = to_rdp_event(event, accountant, dp, _REPLACE_ONE_SCALE)
        return Guarantee(_compute_rdp_epsilon(rdp_event, delta, replace_one=True), delta, "replace")

    # Under local DP everybody sees who takes part, so the guarantee compares two values of one party's update.
    is_local = isinstance(release, LocalDPEvent | PureDPEvent)
    scale = _REPLACE_ONE_SCALE if is_local else _ADD_OR_REMOVE_SCALE

    dp_event = _add_further(to_dp_event(event, dp, scale), further, scale)
    epsilon = _compute_tightest_epsilon(event, dp_event, delta, method)
    if delta < _MIN_PLD_DELTA:
        rdp_event = _add_further(to_rdp_event(event, dp.rdp.RdpAccountant(), dp, scale), further, scale)
        epsilon = min(epsilon, _compute_rdp_epsilon(rdp_event, delta))

    return Guarantee(
        epsilon,
        delta,
        relation="replace" if is_local else "add or remove",
        unit="example" if isinstance(release, DPSGDEvent) else "party",
    )


def account_replacement(event: Event, delta: float = 1e-5, *, further: float | None = None) -> Guarantee:
    """Return the guarantee of ``event`` under replace-one adjacency, where the sensitivity doubles.

    It protects the records of a party that is known to take part, or under DP-SGD the values of a person who is known to
    be in the data. Under Poisson sampling the dominating pair is
    (1 - q) N(0, z^2) + q N(1, z^2) against (1 - q) N(0, z^2) + q N(-1, z^2) (Lebeda, Regehr, Kamath and Steinke,
    "Avoiding Pitfalls for Privacy Accounting of Subsampled Mechanisms under Composition", SaTML 2025).

    >>> print(account_replacement(SelfComposed(GaussianEvent(10.0), 10)))
    epsilon 2.59 at delta 1e-05, when one party has its data replaced

    Raises:
        ConfigError, MissingExtra: as :func:`account`.
    """
    guarantee = account(event, delta, further=further)
    if guarantee.relation == "replace":
        return guarantee

    # ``steps`` is the sensitivity in integer units. Doubling it halves the multiplier, and leaves the noise the same.
    noise = unwrap_release(event)
    if isinstance(noise, SkellamEvent) and noise.rdp_only:
        doubled = replace(noise, multiplier=noise.multiplier / 2, steps=2 * noise.steps)
        halved = None if further is None else further * _REPLACE_ONE_SCALE
        guarantee = account(SelfComposed(doubled, count_releases(event)), delta, further=halved)
        return replace(guarantee, relation="replace")

    dp = _import_dp_accounting()
    unamplified = to_dp_event(remove_sampling(event), dp, _REPLACE_ONE_SCALE)
    unamplified = _add_further(unamplified, further, _REPLACE_ONE_SCALE)

    release = event.event if isinstance(event, SelfComposed) else event
    is_sampled_gaussian = isinstance(release, PoissonSampled) and isinstance(release.event, GaussianEvent)
    is_sampled_gaussian |= isinstance(release, DPSGDEvent)
    if is_sampled_gaussian and guarantee.epsilon < _MAX_PLD_EPSILON:
        # This accountant uses the dominating pair above, so the multiplier is not scaled.
        dp_event = _add_further(to_dp_event(event, dp, scale=1.0), further, scale=1.0)
        epsilon = _compute_pld_epsilon(dp_event, delta, count_releases(event), replace_one=True)
    else:  # the bound without amplification by sampling always holds
        epsilon = _compute_tightest_epsilon(event, unamplified, delta, "pld")

    if delta < _MIN_PLD_DELTA:
        epsilon = min(epsilon, _compute_rdp_epsilon(unamplified, delta))

    return Guarantee(epsilon, delta, "replace", guarantee.unit)


def reduce_to_gaussian(event: Event) -> GaussianReleases | None:
    """Return the Gaussian mechanisms as which :func:`account` treats a client-level run; None for other mechanisms.

    >>> reduce_to_gaussian(SelfComposed(LocalDPEvent(GaussianEvent(4.0)), 10))
    GaussianReleases(multiplier=2.0, count=10, probability=1.0, rdp_only=False)
    """
    release = event
    count = 1
    if isinstance(event, SelfComposed):
        release = event.event
        count = event.times

    probability = 1.0
    rdp_only = isinstance(release, SkellamEvent) and release.rdp_only

    # The patterns bind `multiplier`, and under Poisson sampling also `probability`.
    match release:
        case GaussianEvent(multiplier):
            pass
        case PoissonSampled(GaussianEvent(multiplier), probability):
            pass
        case LocalDPEvent(GaussianEvent(multiplier)):
            multiplier *= _REPLACE_ONE_SCALE
        case SkellamEvent() | DiscreteGaussianEvent():
            multiplier = equivalent_gaussian_multiplier(release)
        case Correlated():
            multiplier = release.multiplier / release.correlation.sensitivity(count, release.separation)
            count = 1
        case _:
            return None

    # These are the ranges that ``GaussianReleases`` accepts when a stored claim is decoded.
    is_in_range = 1e-9 <= multiplier <= 1e12 and probability >= 1e-9 and count > 0
    if not is_in_range:
        return None
    return GaussianReleases(float(multiplier), count, float(probability), rdp_only)


def account_sampled(releases: Sequence[tuple[float, float, int]], delta: float, replace: bool) -> float:
    """Return the epsilon of Poisson-sampled Gaussian mechanisms, each given as (multiplier, rate, count).

    With ``replace`` it is for replace-one adjacency. It is infinite where the PLD would need too much memory or time.

    Raises:
        MissingExtra: the ``site`` extra is not installed.
    """
    dp = _import_dp_accounting()

    total_count = sum(count for _, _, count in releases)
    dp_events = []
    for multiplier, rate, count in releases:
        sampled = dp.PoissonSampledDpEvent(rate, dp.GaussianDpEvent(multiplier))
        dp_events.append(dp.SelfComposedDpEvent(sampled, count))
    composed = dp.ComposedDpEvent(tuple(dp_events))

    if len(releases) > _MAX_PLD_MECHANISMS or total_count > _MAX_PLD_RELEASES:
        return math.inf
    if _compute_rdp_epsilon(composed, delta, _SCREENING_ORDERS) >= _MAX_PLD_EPSILON:
        return math.inf

    return _compute_pld_epsilon(composed, delta, total_count, replace_one=replace)


def divergences(event: Event, orders: Sequence[int]) -> tuple[float, ...]:
    """Return an upper bound on the event's Rényi divergence at each order. RDP composes by addition.

    Raises:
        MissingExtra: the extra ``site`` is not installed.
    """
    if isinstance(event, SkellamEvent):  # one release, without sampling
        return compute_gaussian_divergences(equivalent_gaussian_multiplier(event), orders)

    dp = _import_dp_accounting()

    release = unwrap_release(event)
    mechanism = release.event if isinstance(release, LocalDPEvent) else release
    if isinstance(mechanism, PureDPEvent):
        # Bun and Steinke, "Concentrated Differential Privacy", TCC 2016.
        epsilon = mechanism.epsilon
        return tuple(count_releases(event) * min(epsilon, order * epsilon**2 / 2) for order in orders)

    without_replacement = samples_without_replacement(event)
    uses_replace_one = isinstance(release, LocalDPEvent) or without_replacement
    scale = _REPLACE_ONE_SCALE if uses_replace_one else _ADD_OR_REMOVE_SCALE

    accountant = dp.rdp.RdpAccountant(orders, _get_relation(replace_one=without_replacement))
    accountant.compose(to_rdp_event(event, accountant, dp, scale))
    return tuple(float(divergence) for divergence in accountant.rdp)


def _import_dp_accounting() -> Any:
    """Return the library with its two accountants. It is imported on first use, because that takes seconds."""
    try:
        import dp_accounting.pld
        import dp_accounting.rdp
    except ModuleNotFoundError:
        raise MissingExtra("the privacy accountant", "site") from None
    return dp_accounting


def _add_further(dp_event: Any, further: float | None, scale: float) -> Any:
    """Compose a converted event with a Gaussian mechanism whose multiplier is ``scale * further``, if there is one."""
    if further is None:
        return dp_event

    dp = _import_dp_accounting()
    return dp.ComposedDpEvent((dp_event, dp.GaussianDpEvent(scale * further)))


def _compute_skellam_epsilon(event: Event, delta: float, further: float | None) -> float:
    """Return the epsilon of Skellam noise by the RDP bound of Agarwal, Kairouz and Liu (NeurIPS 2021).

    For variance mu, integer sensitivities D_1 <= D_2^2 and an integer order a,

        RDP(a) <= a D_2^2 / (2 mu) + ((2a - 1) D_2^2 + 6 D_1) / (4 mu^2) <= a D_2^2 / (2 mu) * (1 + 2.25 / mu)

    The Gaussian mechanism of :func:`equivalent_gaussian_multiplier` has a larger RDP than that, so its curve bounds
    this one at integer orders. The parties know the cohort, so sampling amplifies nothing.
    """
    per_release = divergences(unwrap_release(event), INTEGER_ORDERS)
    curve = [count_releases(event) * divergence for divergence in per_release]
    if further is not None:
        further_curve = compute_gaussian_divergences(further, INTEGER_ORDERS)
        curve = [own + added for own, added in zip(curve, further_curve, strict=True)]
    return convert_to_epsilon(INTEGER_ORDERS, curve, delta)


def _compute_tightest_epsilon(event: Event, dp_event: Any, delta: float, method: Literal["pld", "rdp"]) -> float:
    """Return the epsilon of ``dp_event``, the converted ``event``, by RDP if the PLD would be too large."""
    rdp_supported = _import_dp_accounting().rdp.RdpAccountant().supports(dp_event)
    if method == "rdp":
        if not rdp_supported:
            raise ConfigError(f"account: the RDP accountant does not support {event}; use method = 'pld'")
        return _compute_rdp_epsilon(dp_event, delta)

    # The PLD accountant's memory grows with epsilon.
    if rdp_supported and _compute_rdp_epsilon(dp_event, delta, _SCREENING_ORDERS) >= _MAX_PLD_EPSILON:
        rdp_epsilon = _compute_rdp_epsilon(dp_event, delta)
        if rdp_epsilon >= _MAX_PLD_EPSILON:
            return rdp_epsilon

    return _compute_pld_epsilon(dp_event, delta, count_releases(event))


# Both accountants are slow, and a plan's calibration, budget, claims and statement ask them about the same events.
@lru_cache(maxsize=1024)
def _compute_pld_epsilon(dp_event: Any, delta: float, releases: int, *, replace_one: bool = False) -> float:
    """Return the epsilon by PLD of a converted event with that many ``releases``."""
    accountant = _import_dp_accounting().pld.PLDAccountant(_get_relation(replace_one), _choose_interval(releases))
    return _compute_epsilon(accountant, dp_event, delta)


@lru_cache(maxsize=1024)
def _compute_rdp_epsilon(
    dp_event: Any, delta: float, orders: range | None = None, *, replace_one: bool = False
) -> float:
    """Return the epsilon by RDP of a converted event, at ``orders`` or else at the library's default ones."""
    accountant = _import_dp_accounting().rdp.RdpAccountant(orders, _get_relation(replace_one))
    return _compute_epsilon(accountant, dp_event, delta)


def _get_relation(replace_one: bool) -> Any:
    """Return the library's constant for replace-one or add/remove adjacency."""
    relations = _import_dp_accounting().NeighboringRelation
    return relations.REPLACE_ONE if replace_one else relations.ADD_OR_REMOVE_ONE


def _compute_epsilon(accountant: Any, event: Any, delta: float) -> float:
    """Compose ``event`` and return its epsilon, suppressing the library's warnings about excluded RDP orders."""
    log = logging.getLogger("absl")
    level = log.level
    log.setLevel(logging.ERROR)

    try:
        return float(accountant.compose(event).get_epsilon(delta))
    finally:
        log.setLevel(level)


def _compose_pure(epsilon: float, times: int, delta: float) -> float:
    """Return the epsilon at ``delta`` of the ``times``-fold composition of an (epsilon, 0)-DP mechanism.

    The worst case is randomized response, whose privacy loss takes two values (Kairouz, Oh and Viswanath, "The
    Composition Theorem for Differential Privacy", ICML 2015, theorem 3.3).
    """
    dp = _import_dp_accounting()

    parameters = dp.pld.common.DifferentialPrivacyParameters(epsilon, 0)
    pld = dp.pld.privacy_loss_distribution.from_privacy_parameters(parameters, value_discretization_interval=epsilon)
    return min(float(pld.self_compose(times).get_epsilon_for_delta(delta)), times * epsilon)


def _choose_interval(releases: int) -> float:
    """Return the PLD discretization interval. The error grows with its square and with the number of releases."""
    interval = 0.01 / math.sqrt(releases)
    return min(_MAX_INTERVAL, max(_MIN_INTERVAL, interval))
