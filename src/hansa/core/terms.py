"""A protocol's terms: its rounds, cohort size, quorum and client sampling.

Policies, ``hansa explain``, the runtimes and the privacy accountant read them.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from dataclasses import replace
from functools import lru_cache
from typing import Annotated, Any, Final, Literal, TypeAlias, final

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
from hansa.errors import ConfigError

UNCOUNTED: Final = 1 << 62
"""The :attr:`Terms.rows_a_day` of a protocol whose parties answer every inference request without a quota."""
DEFAULT_ROWS_PER_DAY: Final = 10_000
"""The quota of a prediction service whose plan states none."""
DEFAULT_SCORES_PER_ID: Final = 4
"""The number of a host's exports on which such a service scores one person within the window."""
SCORE_WINDOW_DAYS: Final = 30
"""The days for which a person's score counts towards that number."""
RENEWED_SERVICE: Final = "renewed service"
"""The input under which a node gives a service with a period its party's last state in the one that it renews."""

Drawing: TypeAlias = Literal["all", "uniform", "turns", "other", "poisson", "any"]
"""The client sampling scheme.

``all``: every party. ``uniform``: a fixed-size cohort, uniformly at random. ``turns``: a fixed-size cohort, round-robin.
``other``: a fixed-size cohort by any other rule. ``poisson``: each party independently. ``any``: a variable-size cohort
by any other rule.
"""


_CLIENT_SIDE_NOISE: Final = (LocalDPEvent, DPSGDEvent, SkellamEvent, DiscreteGaussianEvent)
"""The events whose noise the parties add themselves."""

HELPER: Final = "helper"
"""In a run with devices, the name of the party that removes the masks from each round's sum."""


@final
class PartyShare(int):
    """A number of parties that depends on the run: ``max(at_least, floor(fraction * parties))``.

    A plan file writes it as ``{ fraction = 0.1, at_least = 3 }``. Both there and in Python, ``"all"`` is the fraction 1.

    >>> [PartyShare(0.1, at_least=3).of(parties) for parties in (10, 45, 100)]
    [3, 4, 10]

    It is an integer with the value ``at_least``, so that a protocol validates it as it does any count.
    ``Plan.for_parties`` replaces it by the real number before a run.

    Args:
        fraction: the fraction of the parties, in [0, 1].
        at_least: the minimum; at least 1.

    Raises:
        ConfigError: either is out of range.
    """

    _fraction: float

    def __new__(cls, fraction: float = 1.0, at_least: int = 1) -> PartyShare:
        if isinstance(fraction, bool) or not isinstance(fraction, int | float) or not 0 <= fraction <= 1:
            raise ConfigError(f"fraction must be a number in [0, 1], not {fraction!r}")
        if type(at_least) is not int or at_least < 1:
            raise ConfigError(f"at_least must be an integer of at least 1, not {at_least!r}")

        share = super().__new__(cls, at_least)
        share._fraction = float(fraction)
        return share

    @property
    def fraction(self) -> float:
        """The fraction of the parties."""
        return self._fraction

    @property
    def at_least(self) -> int:
        """The minimum number."""
        return int(self)

    def of(self, parties: int) -> int:
        """Return the number for a run with this many parties."""
        # Rounding first keeps floating-point error, as in 0.29 * 100, from taking one away.
        return max(self.at_least, math.floor(round(self.fraction * parties, 9)))

    @staticmethod
    def from_plain(value: object) -> PartyShare | None:
        """Return the share that a setting's value spells; None if it is neither ``"all"``, a table nor a share.

        Raises:
            ConfigError: the table is invalid.
        """
        if isinstance(value, PartyShare):
            return value
        if isinstance(value, str) and value == "all":
            return PartyShare()
        if not isinstance(value, Mapping):
            return None

        if set(value) - {"at_least"} != {"fraction"}:
            raise ConfigError(f"a share of the parties takes fraction and optionally at_least, not {sorted(value)}")
        return PartyShare(**value)

    def to_plain(self) -> str | dict[str, float]:
        """Return the share as a plan file spells it."""
        return "all" if self == PartyShare() else {"fraction": self.fraction, "at_least": self.at_least}

    def __getnewargs__(self) -> Any:
        return self.fraction, self.at_least

    def __eq__(self, other: object) -> bool:
        return isinstance(other, PartyShare) and (self.fraction, self.at_least) == (other.fraction, other.at_least)

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __hash__(self) -> int:
        return hash((self.fraction, self.at_least))

    def __repr__(self) -> str:
        return f"PartyShare({self.fraction}, at_least={self.at_least})"


PartyCount: TypeAlias = Annotated[int, PartyShare]
"""The type of a setting that may be a :class:`PartyShare`. A setting named ``cohort`` has it without saying so."""

Quorum: TypeAlias = Annotated[float, PartyShare]
"""The type of a fraction of the cohort that may also be a :class:`PartyShare` of it, to give it a minimum."""


class Terms(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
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
        held_out: without a ``cohort``, the number of parties that only evaluate; unset for none.
        period: the seconds for which a service lasts and follows its parties' current rows; unset for other runs.
    """

    rounds: int | None
    timeout: float | None = msgspec.field(name="wait")
    cohort: int | None = None
    quorum: float = 1.0
    sampling: Drawing = msgspec.field(default="all", name="drawing")
    named: tuple[str, ...] | None = None
    skips: bool = False
    min_parties: int = msgspec.field(default=1, name="needs")
    setting: str = ""
    reports: int | None = None
    rows_a_day: int | None = None
    common: int | None = None
    device_separation: int | msgspec.UnsetType = msgspec.UNSET
    held_out: int | msgspec.UnsetType = msgspec.UNSET
    period: float | msgspec.UnsetType = msgspec.UNSET

    @property
    def has_devices(self) -> bool:
        """Whether the contributors are anonymous devices, whose number nobody knows."""
        return self.device_separation is not msgspec.UNSET

    @property
    def last(self) -> int | None:
        """The number of the last round that the run can report."""
        return self.rounds if self.reports is None else self.reports

    def extend_time_limit(self, max_run_time: float) -> float:
        """Return a machine's limit on the run's duration. A service has its approved period, and the limit for its start."""
        return max_run_time + (self.period or 0.0)

    def target_contributions(self, parties: Collection[str]) -> int:
        """Return the target number of contributions per aggregate, given the distinct ``parties``."""
        if isinstance(self.cohort, PartyShare):
            return min(self.cohort.of(len(parties)), len(parties))
        if self.named is not None:
            return sum(name in parties for name in self.named)
        if self.has_devices and self.cohort is not None:
            return self.cohort
        if self.cohort is None:
            return max(0, len(parties) - (self.held_out or 0))
        return min(self.cohort, len(parties))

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
        if isinstance(self.cohort, PartyShare):  # its minimum would overstate the amplification
            return msgspec.structs.replace(self, cohort=self.cohort.of(population)).event(release, population)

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


@lru_cache(maxsize=256)  # codecs ask once for each client, and rounding to decimals is slow
def share_of(count: int, share: float) -> int:
    """Return ceil(``count`` * ``share``), and at least 1.

    The product is first rounded to nine decimals, so that floating-point error, as in ``0.07 * 100``, does not add one.

    >>> share_of(100, 0.07), share_of(100, 1.1), share_of(3, 0.5), share_of(1, 0.1)
    (7, 110, 2, 1)
    """
    return max(1, math.ceil(round(count * share, 9)))
