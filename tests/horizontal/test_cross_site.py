"""Cross-site evaluation matches a direct computation, and clients receive models without owners' names."""

from __future__ import annotations

import math

import numpy as np
import pytest

import hansa as hs
from hansa.aggregation.statistics.agreed_scaling import MomentsTask, SiteMoments
from hansa.core.learner import LocalWork
from hansa.core.message import Message
from hansa.core.rng import Key
from hansa.errors import QuorumNotReached
from hansa.horizontal import SiteEvaluation
from hansa.horizontal.cross_site import CrossSiteEvaluation, Measure, TrainAlone, TrainedAlone
from hansa.simulation.engine.network import FaultPlan, NetworkPartition
from hansa.simulation.simulate import try_simulate
from hansa.testing import laws

DATA = hs.data.load("sklearn:iris", standardize="global").partition(hs.data.Dirichlet(1.0), parties=3, seed=1)
LEARNER = hs.learners.Softmax(epochs=3, optimizer=hs.SGD(0.1))
PLAN = hs.Plan(CrossSiteEvaluation(deadline=20.0), LEARNER)


def test_table_matches_direct_training_and_evaluation() -> None:
    run = hs.simulate(PLAN, DATA)
    table = run.results["server"]
    assert table.models == table.parties == [*DATA.names]
    root = Key.root(0)
    start = LEARNER.init(root.child("server/init"), DATA.central_test)
    for row, name in enumerate(DATA.names):
        update = LEARNER.fit(start, DATA.shard(row).train, LocalWork(round=1), root.child(f"{name}/fit", 1))
        model = start + update.delta.array
        for column in range(3):
            expected = LEARNER.evaluate(model, DATA.shard(column).test)["loss"]
            assert math.isclose(table.metrics["loss"].array[row, column], expected, rel_tol=1e-5)
    loss = table.metrics["loss"].array
    assert math.isclose(run.metrics["own_loss"], np.diag(loss).mean())
    assert math.isclose(run.metrics["other_loss"], loss[~np.eye(3, dtype=bool)].mean())
    assert len(table.table()["model"]) == 9


def test_earlier_global_model_is_evaluated_too() -> None:
    first = hs.simulate(hs.Plan(hs.FedAvg(rounds=2, cohort=3), LEARNER), DATA)
    assert first.params is not None
    run = hs.simulate(hs.Plan(PLAN.protocol, LEARNER, inputs={"model": "run:first"}), DATA, inputs={"model": first})
    table = run.raise_if_failed().results["server"]
    expected = [LEARNER.evaluate(first.params, DATA.shard(party).test)["loss"] for party in range(3)]
    assert table.models[-1] == "common" and np.allclose(table.metrics["loss"].array[-1], expected, rtol=1e-5)


@pytest.mark.slow
def test_runs_over_network() -> None:
    laws.runs_over_a_network(PLAN, DATA)


def test_models_are_anonymous_and_dropouts_count_against_quorum() -> None:
    received: dict[str, set[type[Message]]] = {
        "server": {SiteMoments, TrainedAlone, SiteEvaluation},
        "client": {MomentsTask, TrainAlone, Measure},
    }
    laws.discloses_only(PLAN, DATA, received, single_updates={"server", "client"})
    faults = FaultPlan(partitions=(NetworkPartition((DATA.names[0],), 0.0, math.inf),))
    assert isinstance(try_simulate(PLAN, DATA, faults=faults).error, QuorumNotReached)
    lenient = hs.Plan(CrossSiteEvaluation(deadline=20.0, quorum=0.6), LEARNER)
    table = hs.simulate(lenient, DATA, faults=faults).results["server"]
    assert table.parties == table.models == [*DATA.names[1:]]


def test_without_local_models_it_repeats_a_runs_final_evaluation():
    data = hs.data.load("sklearn:iris", standardize="global").partition(hs.data.Dirichlet(alpha=1.0), parties=3, seed=0)
    learner = hs.learners.Softmax(metrics=("f1",))
    trained = hs.simulate(hs.Plan(hs.FedAvg(rounds=1, cohort=3), learner), data)

    plan = hs.Plan(hs.CrossSiteEvaluation(local_models=False), learner)
    run = hs.simulate(plan, data, inputs={"model": trained})
    assert run.metrics == {name: value for name, value in trained.metrics.items() if name.startswith("party_")}
    assert run.results["server"].models == ["common"]
