"""A simulation compares the measured time of a party's computation with the plan's deadline."""

import pytest

import hansa as hs
from hansa.plan.deadlines import has_default_deadline
from hansa.simulation.engine import batching
from hansa.testing import LeastSquares, regression


@pytest.mark.parametrize(
    ("deadline", "expected"),
    [
        (90.0, "would miss the deadline of 90 s"),
        (150.0, "may miss the deadline of 150 s"),
        (1000.0, "well within the deadline of 1000 s"),
        (600.0, ""),
    ],
)
def test_summary_warns_of_a_tight_deadline(monkeypatch, deadline, expected):
    ticks = iter(range(0, 10**18, 100 * 10**9))  # every computation takes 100 s
    monkeypatch.setattr(batching, "time_ns", lambda: next(ticks))

    plan = hs.Plan(hs.FedAvg(rounds=1, cohort=1, deadline=deadline), LeastSquares())
    summary = str(hs.simulate(plan, regression((6,))))

    assert expected in summary
    assert ("deadline:" in summary) == bool(expected)


def test_deadline_is_default_unless_it_differs():
    assert has_default_deadline(hs.FedAvg(rounds=1))
    assert not has_default_deadline(hs.FedAvg(rounds=1, deadline=60.0))
