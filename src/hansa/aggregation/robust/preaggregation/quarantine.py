"""Quarantine: exclude repeat outliers until their updates have been inliers for several rounds.

In each round that a party contributes to, its strike count is updated as

    strikes <- decay * strikes + [outlier score >= outlier_threshold, or excluded by another filter]

Quarantine starts when the count reaches the ``strikes`` setting and ends when it drops below 1.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar, Final, NamedTuple, final

import numpy as np

from hansa.aggregation.robust.filters import Filter
from hansa.aggregation.robust.mixing import M
from hansa.aggregation.robust.round_context import RuleContext
from hansa.aggregation.robust.vectors import Vectors
from hansa.config.settings import coerce_fields
from hansa.core.message import Message
from hansa.core.pipeline import ClientStage
from hansa.core.protocol import Quarantined, Release, StageState, Verdict
from hansa.core.tensor import Array, Tensor
from hansa.core.update import Mixed
from hansa.errors import ConfigError, nearest

_RELEASE_THRESHOLD: Final = 1.0
"""A quarantine ends when the strike count drops below this."""
_MIN_TRACKED_STRIKES: Final = 0.01
"""A party's record is deleted when its strike count drops below this."""


class _StrikeRecord(NamedTuple):
    """What the stage remembers of a party. All fields are floats, because the state stores a record as one tensor.

    Args:
        strikes: the decayed strike count.
        since: the round in which the party's quarantine began; 0 if it is not in quarantine.
        score: the exponential moving average of its outlier score.
    """

    strikes: float = 0.0
    since: float = 0.0
    score: float = 0.0


@final
@dataclass(frozen=True)
class Quarantine(Filter[M]):
    """Excludes parties whose updates are repeatedly outliers. See :func:`quarantine`."""

    strikes: float = 3.0
    decay: float = 0.9
    outlier_threshold: float = 3.0
    released: tuple[str, ...] = ()

    orders: ClassVar[tuple[type[Message], ...]] = (Release,)
    effect: ClassVar[str] = (
        "gives a party a strike for each update that is excluded or has an outlier score of at least {outlier_threshold:g};"
        " strikes decay by a factor of {decay:g} per round, and a party that reaches {strikes:g} is quarantined"
    )

    def __post_init__(self) -> None:
        coerce_fields(self)
        if not 0 <= self.decay < 1:
            raise ConfigError(f"quarantine: decay must be at least 0 and below 1, not {self.decay}")
        if not _RELEASE_THRESHOLD < self.strikes < 1 / (1 - self.decay):
            raise ConfigError(
                f"quarantine: strikes must be above {_RELEASE_THRESHOLD:g} and below {1 / (1 - self.decay):g},"
                f" the limit 1 / (1 - decay) of one strike per round, not {self.strikes}"
            )
        if not 1 < self.outlier_threshold < math.inf:
            raise ConfigError(f"quarantine: outlier_threshold must be above 1, not {self.outlier_threshold}")

    def admit(self, parties: Sequence[str]) -> None:
        for name in self.released:
            if name not in parties:
                raise ConfigError(f"quarantine: no party is named {name!r}; {nearest(name, parties)}")

    def flaws(self, vectors: Vectors, context: RuleContext) -> Sequence[str]:
        """Return why each update is excluded; empty if it is accepted."""
        return [str(exclusion) for exclusion in self.find_exclusions(vectors, context)]

    def find_exclusions(self, vectors: Vectors, context: RuleContext) -> Sequence[Quarantined | str]:
        """Exclude the quarantined parties, but no more than the rule tolerates: those with the highest average scores."""
        quarantined = {
            party: record
            for party, record in _load_records(context).items()
            if record.since and party in context.parties
        }

        # A rule without a `byzantine` setting has f = 0, and then any minority may be excluded.
        max_excluded = context.n_byzantine or (len(context.parties) - 1) // 2
        worst = sorted(quarantined, key=lambda party: -quarantined[party].score)[:max_excluded]

        exclusions = {party: Quarantined(int(quarantined[party].since), quarantined[party].strikes) for party in worst}
        return [exclusions.get(party, "") for party in context.parties]

    def learn(self, context: RuleContext, verdicts: Sequence[Verdict], aggregate: Array) -> StageState:
        """Return the state for the next round: the records, updated by this round's verdicts."""
        records = _load_records(context)
        for party, verdict in zip(context.parties, verdicts, strict=True):
            record = records.get(party, _StrikeRecord())
            records[party] = self._update_record(record, verdict, party, context.round)

        return {
            party: Tensor(np.array(record))
            for party, record in records.items()
            if record.strikes >= _MIN_TRACKED_STRIKES
        }

    def _update_record(self, record: _StrikeRecord, verdict: Verdict, party: str, round: int) -> _StrikeRecord:
        """Return a party's record after a round's verdict, which may start or end its quarantine."""
        is_quarantined = record.since != 0

        # The exclusion of a quarantined party is this stage's own doing, and must not prolong the quarantine.
        is_excluded_by_other_filter = bool(verdict.reason) and not is_quarantined
        strikes = self.decay * record.strikes
        if verdict.score >= self.outlier_threshold or is_excluded_by_other_filter:
            strikes += 1

        since = record.since
        if is_quarantined and strikes < _RELEASE_THRESHOLD:
            since = 0.0
        elif not is_quarantined and strikes >= self.strikes and party not in self.released:
            since = float(round)

        score = self.decay * record.score + (1 - self.decay) * verdict.score
        return _StrikeRecord(strikes, since, score)


def _load_records(context: RuleContext) -> dict[str, _StrikeRecord]:
    """Return each party's record from the stage state.

    A party that the operator has just released (``context.released``) loses its record, and so starts afresh. That
    differs from the stage's ``released`` setting, which exempts a party for the whole run.
    """
    return {
        party: _StrikeRecord(*tensor.array.tolist())
        for party, tensor in context.memory.items()
        if party not in context.released
    }


def quarantine(
    strikes: float = 3.0, *, decay: float = 0.9, outlier_threshold: float = 3.0, released: Sequence[str] = ()
) -> ClientStage[M, Mixed]:
    """Exclude parties whose updates are repeatedly outliers, before a robust rule aggregates the rest.

    A party gets a strike for each round in which another filter excludes its update or the update is far from the
    aggregate. Strikes decay. With the defaults, four consecutive strikes start a quarantine. A quarantined party still
    trains and is still scored; it is readmitted once its strikes decay below 1, after at least 11 rounds without a
    strike. Its verdict gives the reason, in the round record and in the report.

    The stage cannot distinguish a Byzantine party from an honest one with atypical data. After checking such a party,
    list it in ``released``. In a running federation, an operator releases a party with ``hansa quarantine release``; new
    strikes can then quarantine it again.

    So that large parties do not look like outliers, all parties take the median number of local steps from round 2 on.
    Hansa cannot set the steps of a script or of DP-SGD, so make them equal yourself there. Even with equal steps, a party
    with a tenth of the typical data can be excluded late in a run, when its update is mostly sampling error.

    *Guarantees*: at most f parties, and always fewer than half, are excluded per round: those with the highest average
    outlier scores. Nobody is excluded in a round in which too few updates would remain for the rule to tolerate f.

    Args:
        strikes: the strike count at which a quarantine starts.
        decay: the factor by which strikes decay per round.
        outlier_threshold: the outlier score that earns a strike: the distance to the aggregate divided by the median such distance.
        released: names of parties that an operator has vetted. They are scored but never quarantined.

    Raises:
        ConfigError: a setting is out of range.

    >>> import hansa as hs
    >>> pipeline = hs.screen() | hs.quarantine(released=["north"]) | hs.multi_krum(2)
    """
    return Quarantine(strikes, decay, outlier_threshold, tuple(released))
