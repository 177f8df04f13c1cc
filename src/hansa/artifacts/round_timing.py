"""Per-round timing: time spent in each phase, and the response times of stragglers."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, final

import msgspec

MAX_STRAGGLERS: Final = 10
"""The number of slowest parties whose response times are recorded per round."""
OWN: Final = "work of the server"
"""The phase in which a program waits for no party."""


@final
class RoundTiming(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The timing breakdown of one round.

    Args:
        phases: wall-clock seconds by phase.
        answers: the slowest parties' response times in seconds on the run's clock, which is virtual in a simulation. A
            party that has not responded is timed until the end of the round.
    """

    phases: Mapping[str, float] = {}
    answers: Mapping[str, float] = {}


UNKNOWN: Final = RoundTiming()
"""The timing of a round for which none was recorded."""


def decode_timing(text: bytes | None) -> RoundTiming:
    """Decode a round's timing from JSON; return :data:`UNKNOWN` for None."""
    return UNKNOWN if text is None else msgspec.json.decode(text, type=RoundTiming)


@final
class RoundClock:
    """Derives a program's round timing from the messages that it sends and receives.

    >>> clock = RoundClock(0.0)
    >>> clock.asked("north", 1.0), clock.asked("south", 1.0)
    (None, None)
    >>> clock.answered("north", 3.0, "update")
    >>> clock.end(6.0)
    RoundTiming(phases={'work of the server': 4.0, 'update': 2.0}, answers={'south': 5.0, 'north': 2.0})

    Args:
        now: the current time on the run's clock.
    """

    def __init__(self, now: float) -> None:
        self._last = now
        self._phases: dict[str, float] = {}
        self._sent_at: dict[str, float] = {}  # for each party with an unanswered request
        self._slowest_response: dict[str, tuple[float, float]] = {}  # when it was requested, and when it arrived

    def asked(self, party: str, now: float) -> None:
        """Record a request sent to a party."""
        self._sent_at[party] = now
        self._advance(OWN, now)

    def answered(self, party: str, now: float, phase: str) -> None:
        """Record a party's response and charge the wait to ``phase``. ``now`` may be an in-flight message's arrival time."""
        if party in self._sent_at:
            sent_at = self._sent_at.pop(party)
            is_slowest = True
            if party in self._slowest_response:
                earlier_sent_at, earlier_received_at = self._slowest_response[party]
                is_slowest = now - sent_at > earlier_received_at - earlier_sent_at
            if is_slowest:
                self._slowest_response[party] = sent_at, now

        self._advance(phase, now)

    def end(self, now: float) -> RoundTiming:
        """Finish the current round, return its timing and start the next."""
        self._advance(OWN, now)
        latency = {
            party: min(received_at, now) - sent_at for party, (sent_at, received_at) in self._slowest_response.items()
        }
        for party, sent_at in self._sent_at.items():
            latency[party] = max(now - sent_at, latency.get(party, 0.0))

        delayed = [party for party in latency if latency[party] > 0]
        slowest = sorted(delayed, key=lambda party: (-latency[party], party))
        timing = RoundTiming(
            phases={name: round(seconds, 4) for name, seconds in self._phases.items() if seconds > 0},
            answers={party: round(latency[party], 4) for party in slowest[:MAX_STRAGGLERS]},
        )

        self._phases = {}
        self._sent_at = {}
        self._slowest_response = {}
        return timing

    def _advance(self, phase: str, now: float) -> None:
        """Charge the time since the last event to ``phase``."""
        if now > self._last:
            self._phases[phase] = self._phases.get(phase, 0.0) + now - self._last
            self._last = now
