"""A simulation that does not do what its plan asks raises an error, which carries the run."""

import pytest

import hansa as hs
from hansa.errors import QuorumNotReached
from hansa.testing import LeastSquares, regression

DATA = regression((6, 7, 8, 9, 10, 11))
OUTAGE = hs.simulation.FaultPlan(crashes=(hs.simulation.Crash("client-5", at=0.0),))


@pytest.mark.parametrize(
    "protocol",
    [
        hs.FedAvg(rounds=2),
        hs.FedAvg(rounds=2, cohort=6),
        hs.FedAdam(rounds=2),
        hs.horizontal.Cyclic(rounds=6),
        hs.horizontal.Hierarchical(rounds=2, edges={"east": DATA.names[:3], "west": DATA.names[3:]}),
    ],
    ids=["all", "a number", "fedadam", "cyclic", "hierarchical"],
)
def test_run_without_a_sampled_cohort_needs_every_site(protocol):
    with pytest.raises(QuorumNotReached) as raised:
        hs.simulate(hs.Plan(protocol, LeastSquares()), DATA, faults=OUTAGE)

    run = raised.value.run
    assert run.status == "failed" and run.error is raised.value


@pytest.mark.parametrize("settings", [{"quorum": 0.66}, {"cohort": 5}, {"missed_quorum": "skip"}])
def test_plan_that_samples_or_expects_dropouts_goes_on(settings):
    run = hs.simulate(hs.Plan(hs.FedAvg(rounds=2, **settings), LeastSquares()), DATA, faults=OUTAGE)

    assert run.status == "completed"
    assert run.metrics["contributors"] <= 5
