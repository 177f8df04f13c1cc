"""A mistake in another package's hook either does no harm, or stops the run with a message that names the hook."""

from dataclasses import dataclass, field

import numpy as np
import pytest

import hansa as hs
from hansa.algorithms import (
    Algorithm,
    Capabilities,
    ClientRound,
    Extra,
    LocalWork,
    Params,
    Synchronous,
    Tensor,
    Update,
    fedavg_step,
)
from hansa.horizontal.engine.hook_guards import guard_hooks
from hansa.testing import regression

DATA = regression((6, 9, 8))
BROADCAST = {"init_server_state": lambda params: {"count": np.zeros(2)}, "broadcast_state": ("count",)}


@dataclass(frozen=True)
class AddsOne:
    """Adds 1 to a weight and to a running statistic in each round."""

    def capabilities(self):
        return Capabilities()

    def init(self, rng, example):
        return Params.of({"weight": np.zeros(1), "mean": np.zeros(1)}, buffers={"mean"})

    def fit(self, params, data, work, rng):
        return Update(Tensor(np.ones_like(params.flat)), len(data), {"loss": 0.0})

    def evaluate(self, params, data):
        return {"loss": 0.0}


@dataclass(frozen=True, kw_only=True)
class Custom(Synchronous):
    make_algorithm: object = field(default=None, compare=False)

    def algorithm(self, learner):
        return self.make_algorithm()


def simulate(**hooks):
    protocol = Custom(rounds=2, cohort=3, make_algorithm=lambda: Algorithm(**{"server_step": fedavg_step, **hooks}))
    return hs.simulate(hs.Plan(protocol, AddsOne()), DATA)


def test_clients_that_add_to_their_state_do_not_see_each_other():
    seen = []

    def report(local, update):
        state = local.client_state
        state["rounds"] = int(state.get("rounds", 0)) + 1
        seen.append(state["rounds"])
        return update, state

    simulate(report=report).raise_if_failed()
    assert seen == [1, 1, 1, 2, 2, 2]


def test_a_server_step_in_place_leaves_the_running_statistics_averaged():
    def server_step(params, state, mean, round, participation_fraction):
        flat, delta = params.flat, mean.delta
        delta *= 0.25
        flat += delta
        return flat, {"round": round}

    run = simulate(server_step=server_step).raise_if_failed()
    assert run.params.flat.tolist() == [0.5, 2.0]


def test_a_report_in_place_leaves_the_state_for_a_rollback():
    def report(local, update):
        local.client_state["count"] += 1
        return update, local.client_state

    previous = {"count": np.zeros(2)}
    local = ClientRound(1, AddsOne().init(None, None), {}, previous)
    _, state = guard_hooks(Algorithm(fedavg_step, report=report)).report(local, Update(Tensor(np.ones(2)), 1, {}))
    assert state["count"].tolist() == [1, 1]
    assert previous["count"].tolist() == [0, 0]
    assert local.params.flat.flags.writeable


def test_a_personal_model_may_be_built_in_place():
    def personal(local):
        local.params.flat.fill(7)
        return local.params.flat

    local = ClientRound(1, AddsOne().init(None, None), {}, {})
    assert guard_hooks(Algorithm(fedavg_step, personal=personal)).personal(local).tolist() == [7, 7]
    assert not local.params.flat.any()


def test_a_report_may_send_a_plain_array():
    run = simulate(report=lambda local, update: (Update(3 * update.delta.array, 1.0, update.scalars), {}))
    assert run.raise_if_failed().params["weight"] == 6


def test_default_hooks_stay_recognizable():
    guarded = guard_hooks(Algorithm(fedavg_step))
    assert guarded.server_step is fedavg_step and guarded.has_default_work and guarded.trains_plainly


@pytest.mark.slow(except_for=["hooks10-a number as 'layers', not dict"])
@pytest.mark.parametrize(
    ("hooks", "message"),
    [
        ({"work": lambda local: local.params.flat.fill(1)}, "writes to an array that it received"),
        ({"work": lambda local: local.server_state["count"].fill(1), **BROADCAST}, "change a copy"),
        ({"work": lambda local: local.server_state["total"], **BROADCAST}, "in Algorithm.broadcast_state"),
        ({"work": lambda local: None}, "work must return a LocalWork"),
        ({"work": lambda local: LocalWork(proximal=0.1)}, "list Feature.PROXIMAL_TERM in the algorithm's"),
        ({**BROADCAST, "broadcast_state": "count"}, "must be a tuple of names"),
        ({"server_step": lambda params, *_: params.flat}, "server_step must return two results"),
        ({"server_step": lambda params, *_: (params, {})}, "like Params.flat, not Params"),
        ({"server_step": lambda params, *_: (params.flat, None)}, "a dict of arrays, not NoneType"),
        ({"report": lambda local, update: update}, "report must return two results"),
        ({"report": lambda local, update: (update, {"layers": {}})}, "a number as 'layers', not dict"),
        ({"commit": lambda local, sent: sent}, "commit must return a dict"),
        ({"extras": {"n": Extra((), "a count")}, "compute_extras": lambda *_: 1}, "compute_extras must return a dict"),
        ({"scalars": ("norm",)}, "Update.scalars"),
    ],
)
def test_a_mistake_is_explained(hooks, message):
    with pytest.raises(hs.errors.HansaError, match=message):
        simulate(**hooks).raise_if_failed()
