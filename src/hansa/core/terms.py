"""A protocol's terms: its rounds, cohort size, quorum and client sampling.

Policies, ``hansa explain``, the runtimes and the privacy accountant read them.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import replace
from typing import Final, Literal, TypeAlias

import msgspec

from hansa.core.privacy.events import (
    Correlated,
    DiscreteGaussianEvent,
    DPSGDEvent,
    Event,
    LocalDPEvent,
    PoissonSampled,
    SampledWithoutReplacement,
    SelfComposed,
    SkellamEvent,
)
from hansa.core.renames.structs import RenamedStruct
from hansa.core.renames.table import TERMS

UNCOUNTED: Final = 1 << 62
"""The :attr:`Terms.rows_a_day` of a protocol whose parties answer every inference request without a quota."""

Drawing: TypeAlias = Literal["all", "uniform", "turns", "other", "poisson", "any"]
"""The client sampling scheme.

``all``: every party. ``uniform``: a fixed-size cohort, uniformly at random. ``turns``: a fixed-size cohort, round-robin.
``other``: a fixed-size cohort by any other rule. ``poisson``: each party independently. ``any``: a variable-size cohort
by any other rule.
"""


_CLIENT_SIDE_NOISE: Final = (LocalDPEvent, DPSGDEvent, SkellamEvent, DiscreteGaussianEvent)
"""The events whose noise the parties add themselves."""


class Terms(msgspec.Struct, metaclass=RenamedStruct, former_names=TERMS, frozen=True, forbid_unknown_fields=True):
    """A protocol's requirements on its parties.

    Args:
        rounds: the maximum number of rounds; None if unbounded.
        timeout: the longest timeout of any program, in seconds; None if unbounded.
        cohort: the target number of contributions per aggregate; None for all parties.
        quorum: the minimum fraction of the cohort that an aggregate needs.
        sampling: the client sampling scheme.
        named: the only parties that contribute, if the plan names them.
        skips: whether a round below the quorum is skipped, leaving the model unchanged, instead of ending the run.
        min_parties, setting: the minimum number of data-owning parties to start, and the name of the protocol setting that
            determines it (empty if none does).
        reports: the maximum number of reported rounds, if each spans several aggregates; None for ``rounds``.
        rows_a_day: the maximum number of rows that a party answers for in 24 hours, over all runs on the same data.
            Each reply gives its count in ``answered``.
        common: the minimum intersection size to continue; None if the parties compute none, or only predict.
        device_separation: set only if anonymous devices contribute. It is the minimum separation, in rounds, that each of
            them keeps between its participations.
    """

    rounds: int | None
    timeout: float | None
    cohort: int | None = None
    quorum: float = 1.0
    sampling: Drawing = "all"
    named: tuple[str, ...] | None = None
    skips: bool = False
    min_parties: int = 1
    setting: str = ""
    reports: int | None = None
    rows_a_day: int | None = None
    common: int | None = None
    device_separation: int | msgspec.UnsetType = msgspec.UNSET

    @property
    def has_devices(self) -> bool:
        """Whether the contributors are anonymous devices, whose number nobody knows."""
        return self.device_separation is not msgspec.UNSET

    @property
    def last(self) -> int | None:
        """The number of the last round that the run can report."""
        return self.rounds if self.reports is None else self.reports

    def target_contributions(self, parties: Collection[str]) -> int:
        """Return the target number of contributions per aggregate, given the distinct ``parties``."""
        if self.named is not None:
            return sum(name in parties for name in self.named)
        if self.has_devices and self.cohort is not None:
            return self.cohort
        return len(parties) if self.cohort is None else min(self.cohort, len(parties))

    def min_contributions(self, parties: Collection[str]) -> int:
        """Return a lower bound on the updates in any aggregate of the distinct ``parties``, however many drop out.

        >>> Terms(5, 600.0, cohort=10, quorum=0.5, sampling="uniform").min_contributions([f"party-{i}" for i in range(20)])
        5
        """
        target = self.target_contributions(parties)
        has_variable_cohorts = self.sampling in ("poisson", "any")
        quorum = 1 if has_variable_cohorts else share_of(target, self.quorum)
        return min(target, quorum)

    def event(self, release: Event, population: int) -> Event:
        """Return the DP event of a whole run over ``population`` parties, given the per-round event ``release``.

        An *event* describes a mechanism to the privacy accountant. Here it is wrapped in the client sampling, and then
        composed over the rounds in which one party can take part. If the rounds are unbounded, it stays one round's.

        Noise that the parties add gets no amplification by sampling: they know the cohort, and the total noise depends
        on its size.

        >>> from hansa.core.privacy.events import GaussianEvent
        >>> print(Terms(50, 600.0, cohort=10, sampling="uniform").event(GaussianEvent(1.1), 100))
        Gaussian noise with multiplier 1.1, on 10 of 100 parties drawn without replacement, 50 times
        """
        separation = self.separation(population)
        if isinstance(release, Correlated):
            # Correlated noise (DP-FTRL) accounts for the separation in its own sensitivity, so every round is composed.
            release = replace(release, separation=separation)
            separation = 1
        elif not isinstance(release, _CLIENT_SIDE_NOISE):
            release = self._amplify(release, population)

        if self.rounds is None:
            return release
        max_participations = math.ceil(self.rounds / separation)
        return SelfComposed(release, max_participations)

    def _amplify(self, release: Event, population: int) -> Event:
        """Wrap a round's event in the client sampling, if that is random and leaves some parties out."""
        if self.cohort is None or self.cohort >= population:
            return release
        if self.sampling == "poisson":
            return PoissonSampled(release, self.cohort / population)
        if self.sampling == "uniform":
            return SampledWithoutReplacement(release, self.cohort, population)
        return release

    def separation(self, population: int) -> int:
        """Return the minimum separation, in rounds, between a party's participations; 1 allows every round.

        >>> Terms(50, 600.0, cohort=10, sampling="turns").separation(45)
        4
        """
        if self.device_separation is not msgspec.UNSET:
            return self.device_separation
        if self.sampling == "turns" and self.cohort is not None:
            return max(1, population // self.cohort)
        return 1


def share_of(count: int, share: float) -> int:
    """Return ceil(``count`` * ``share``), and at least 1.

    The product is first rounded to nine decimals, so that floating-point error, as in ``0.07 * 100``, does not add one.

    >>> share_of(100, 0.07), share_of(100, 1.1), share_of(3, 0.5), share_of(1, 0.1)
    (7, 110, 2, 1)
    """
    return max(1, math.ceil(round(count * share, 9)))
