"""The answer to a check-in: whether the device gets a task, and when it should return."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final, NamedTuple, final

from hansa.deployment.machine.gateway_settings import GatewaySettings
from hansa.device.task import NEVER
from hansa.fleet.gateway.bodies import CheckIn, WaitReason
from hansa.fleet.gateway.pace_steering import HEADROOM, Pacer
from hansa.fleet.intake.server_side import IntakeView, ServedRound

_MIN_ROUND_SECONDS: Final = 0.25
"""The round time that pace steering assumes at least."""
_REST_SHARE: Final = 0.5
"""A resting device returns after this share of its expected rest, so that jitter never makes it late.

A round that needs nearly all devices would otherwise wait for the last one, and its duration would set the next delays.
"""
_IDLE_RATE: Final = 100.0
"""The check-ins per second that a population without a run is steered to."""
_IDLE_SHARE: Final = 0.1
_MAX_IDLE_SECONDS: Final = 600.0
"""Nobody knows when the next run begins, so a device waits for a share of the time that it has already had nothing to do."""


class Selection(NamedTuple):
    """The round that a device is invited to, or else the reason why it waits; and the seconds until its next check-in."""

    outcome: ServedRound | WaitReason
    retry_after: float


@final
class _Slots:
    """The subjects that have got a round's task in the current refill period."""

    def __init__(self, round: ServedRound) -> None:
        self._round = round
        self._period = 0
        self._holders: set[str] = set()

    def take(self, subject: str, now: float) -> bool:
        """Return whether ``subject`` gets the task. A device that asks again keeps its slot, and so cannot use up others."""
        period = math.floor((now - self._round.opened) / self._round.refill_seconds)
        if period != self._period:
            self._period = period
            self._holders.clear()

        if len(self._holders) < self._round.slots:
            self._holders.add(subject)
        return subject in self._holders


@final
class Selector:
    """Hands out the slots of the open rounds, first come, first served.

    Args:
        view: the gateway's rounds.
        settings: the range of the delays.
        started: when the server started, in POSIX seconds.
    """

    def __init__(self, view: IntakeView, settings: GatewaySettings, started: float) -> None:
        self._view = view
        self._settings = settings
        self._started = started
        self._slots: dict[ServedRound, _Slots] = {}
        self._pacers: dict[str, Pacer] = {}

    def select(self, population: str, subject: str, check_in: CheckIn, now: float) -> Selection:
        """Decide on the check-in of ``subject`` at the POSIX time ``now``."""
        eligible_from = check_in.eligible_from
        population = self._view.resolve_population(population)
        pacer = self._pacers.get(population)
        if pacer is None:
            pacer = Pacer(self._settings.min_retry_after, self._settings.max_retry_after)
            self._pacers[population] = pacer

        recent_rounds = self._view.recent_rounds.get(population, ())
        rounds = [round for round in self._view.open_rounds.get(population, ()) if round.has_lease(now)]
        if not rounds:
            return Selection("no_round", self._schedule_without_round(pacer, recent_rounds, now))

        rounds = [round for round in rounds if check_in.fits(round.protocol, round.interface)]
        if not rounds:
            return Selection("unfit", pacer.schedule(now, _IDLE_RATE, useless_for=_MAX_IDLE_SECONDS))

        round_seconds = _estimate_round_seconds(recent_rounds, fallback=now - rounds[0].opened)
        target_rate = HEADROOM * sum(round.slots for round in rounds) / round_seconds

        is_resting = True
        for round in rounds:
            if eligible_from.get(round.run, 0) <= round.round:
                is_resting = False
                if self._take_slot(round, subject, now):
                    return Selection(round, pacer.schedule(now, target_rate))

        if not is_resting:
            return Selection("full", pacer.schedule(now, target_rate))

        rest = min(_estimate_rest(round, eligible_from[round.run], round_seconds) for round in rounds)
        return Selection("resting", pacer.schedule(now, target_rate, useless_for=rest))

    def _take_slot(self, round: ServedRound, subject: str, now: float) -> bool:
        if round.n_pending >= round.max_pending:  # the report would be turned away
            return False

        slots = self._slots.get(round)
        if slots is None:
            self._slots = {other: kept for other, kept in self._slots.items() if other.closed is None}
            slots = self._slots[round] = _Slots(round)
        return slots.take(subject, now)

    def _schedule_without_round(self, pacer: Pacer, recent_rounds: Sequence[ServedRound], now: float) -> float:
        """Return the delay between two rounds, during a failure, or while the population has no run."""
        last_activity = self._started
        target_rate = _IDLE_RATE
        if recent_rounds:
            last_round = recent_rounds[0]
            last_activity = max(last_activity, last_round.closed or 0.0)
            target_rate = HEADROOM * last_round.slots / _estimate_round_seconds(recent_rounds, fallback=0.0)

        idle_delay = min(_IDLE_SHARE * (now - last_activity), _MAX_IDLE_SECONDS)
        return pacer.schedule(now, target_rate, useless_for=idle_delay)


def _estimate_round_seconds(recent_rounds: Sequence[ServedRound], fallback: float) -> float:
    """Return the time that a round takes if it has enough devices. The minimum ignores rounds that starved or stalled."""
    durations = [round.closed - round.opened for round in recent_rounds if round.closed is not None]
    return max(min(durations, default=fallback), _MIN_ROUND_SECONDS)


def _estimate_rest(round: ServedRound, eligible_from: int, round_seconds: float) -> float:
    """Return the seconds for which a device has nothing to do in the run of ``round``."""
    if eligible_from == NEVER:  # it waits for the next run
        return min(_IDLE_SHARE * round.round * round_seconds, _MAX_IDLE_SECONDS)

    # The current round may be about to end.
    n_rounds = eligible_from - round.round - 1
    return _REST_SHARE * n_rounds * round_seconds
