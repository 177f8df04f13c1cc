"""Selection and pace steering together, against simulated devices on a virtual clock."""

import heapq
from types import SimpleNamespace

import pytest

from hansa.deployment.machine.gateway_settings import GatewaySettings
from hansa.fleet.gateway.bodies import CheckIn
from hansa.fleet.gateway.selection import Selector
from hansa.fleet.intake.server_side import ServedRound

COHORT = 12


def open_round(number, now):
    return ServedRound(
        id=number,
        run="run",
        round=number,
        population="stations",
        digest=bytes([number]),
        envelope=b"",
        size=1,
        slots=16,
        refill_seconds=30.0,
        max_pending=16,
        opened=now,
        last_call=now,
        closed=None,
    )


def time_rounds(separation, n_rounds):
    """Return the rounds' durations if every device is needed, and the first devices appear after 100 seconds."""
    view = SimpleNamespace(
        open_rounds={"stations": [open_round(1, 0.0)]},
        recent_rounds={"stations": []},
        resolve_population=lambda name: name,
    )
    selector = Selector(view, GatewaySettings(), started=0.0)
    returns = [(100.0, device) for device in range(COHORT * separation)]
    eligible_from = {}
    durations = []
    n_reports = 0

    while len(durations) < n_rounds:
        now, device = heapq.heappop(returns)
        (round,) = view.open_rounds["stations"]
        round.last_call = now

        selection = selector.select(
            "stations", str(device), CheckIn("test", {"run": eligible_from.get(device, 0)}), now
        )
        heapq.heappush(returns, (now + selection.retry_after, device))
        if selection.outcome is round:
            eligible_from[device] = round.round + separation
            n_reports += 1

        if n_reports == COHORT:
            n_reports = 0
            round.closed = now
            durations.append(now - round.opened)
            view.recent_rounds["stations"] = [round, *view.recent_rounds["stations"][:4]]
            view.open_rounds["stations"] = [open_round(round.round + 1, now)]

    return durations


@pytest.mark.parametrize("separation", [1, 2, 8])
def test_a_slow_first_round_does_not_keep_a_small_fleet_slow(separation):
    durations = time_rounds(separation, n_rounds=40)

    assert durations[0] >= 100
    assert max(durations[20:]) < 5
