"""Stages, aggregations, protocols and parties written for 0.1.0 run today, with the results that they had then."""

import dataclasses
import warnings
from dataclasses import dataclass
from importlib import import_module

import numpy as np
import pytest

import hansa as hs
from hansa.config import registry, schema
from hansa.core.party import Party
from hansa.core.pipeline import ClientStage
from hansa.core.protocol import Role, Withdraw
from hansa.core.rng import Key
from hansa.core.tensor import Tensor
from hansa.core.update import Update
from hansa.errors import ConfigError, PlanError, QuorumNotReached
from hansa.horizontal import EvaluateTask
from hansa.testing import loopback

pytestmark = pytest.mark.filterwarnings("ignore:.* is deprecated; use:DeprecationWarning")

with warnings.catch_warnings():
    warnings.simplefilter("ignore", DeprecationWarning)
    old = import_module("tests.compat.extensions_v0_1")

RESULTS_OF_0_1 = {
    "client stage": [-0.418428, -0.287779, -0.215771, 0.355985],
    "all three kinds": [-0.137943, -0.092557, -0.060757, 0.120081],
    "asynchronous server stage": [-0.135135, -0.094083, -0.082917, 0.135588],
    "aggregation": [-0.51281, -0.29756, -0.319416, 0.51281],
    "wrapped aggregation": [-0.242897, -0.162775, -0.113068, 0.209528],
    "protocol": [-0.49894, -0.347926, -0.335708, 0.49894],
    "protocol with stages": [-0.159198, -0.101508, -0.091174, 0.154635],
}
UPDATE = Update(Tensor(np.array([3.0, 4.0])), 1.0, {})


def plan_of(aggregation, protocol=None):
    return hs.Plan(protocol or hs.FedAvg(rounds=1, cohort=4), hs.learners.Softmax(), aggregation)


@pytest.mark.parametrize("name", RESULTS_OF_0_1)
def test_result_equals_that_of_the_release(name):
    run = hs.simulate(old.make_plans()[name], old.make_data()).raise_if_failed()
    np.testing.assert_allclose(run.params.flat[:4], RESULTS_OF_0_1[name], atol=1e-5)


@pytest.mark.slow
def test_former_protocol_and_stage_run_over_a_network(tmp_path, monkeypatch):
    monkeypatch.setattr(schema, "_type_name", schema._type_name.__wrapped__)  # its cache outlives these entries
    monkeypatch.setitem(registry.BUILT_IN["protocols"], "plain", f"{old.__name__}:Plain")
    monkeypatch.setitem(registry.BUILT_IN["stages"], "noise", f"{old.__name__}:Noise")
    results = loopback.run(old.make_plans()["protocol with stages"], old.make_data(), tmp_path)
    simulated = hs.simulate(old.make_plans()["protocol with stages"], old.make_data())
    np.testing.assert_allclose(results["coordinator"].flat, simulated.params.flat, atol=1e-5)


def test_collector_enforces_a_former_stages_bound():
    plan = plan_of(old.OwnClip(factor=2.0, bound=1e-3) | hs.mean())
    with pytest.raises(QuorumNotReached, match=r"above the bound 0\.001"):
        hs.simulate(plan, old.make_data()).raise_if_failed()


def test_flow_refuses_stages_that_do_not_fit():
    with pytest.raises(PlanError, match=r"takes a mean of updates with bounded norms.*noise is scaled to a bound"):
        plan_of(hs.mean() | old.Noise())


def test_former_stage_composes_with_later_stages_if_it_has_type_arguments():
    hs.simulate(plan_of(old.OwnClip(bound=1.0) | hs.secure_sum()), old.make_data()).raise_if_failed()
    with pytest.raises(PlanError, match="Dropout needs type arguments"):
        plan_of(old.Dropout() | hs.median())


def test_former_call_never_runs_secure_aggregation_without_its_round_context():
    run = hs.simulate(plan_of(hs.clip(1.0) | hs.secure_sum(), old.Plain()), old.make_data())
    assert run.status == "failed" and "needs the round's context" in run.cause


def test_built_in_stages_take_former_calls():
    assert hs.clip(2.5).on_client(UPDATE, Key.root(0)).update.delta.array.tolist() == [1.5, 2.0]
    chain = old.Dropout(0.0) | hs.clip(2.5)
    assert chain.on_client(value=UPDATE, rng=Key.root(0)).update.delta.array.tolist() == [1.5, 2.0]
    assert hs.clip(1.0).flow == {"update": "bounded"}
    assert hs.mean().flow == {"update": "mean", "bounded": "bounded mean", "noised update": "noised"}
    assert old.Dropout().bound is None


def test_former_attributes_give_no_defaults_to_a_current_stages_fields():
    @dataclass(frozen=True)
    class Current(ClientStage[Update, Update]):
        bound: float
        flow: float

        def on_client(self, value, turn, memory):
            return value, memory

    assert [field.default for field in dataclasses.fields(Current)] == [dataclasses.MISSING] * 2


def test_terms_come_from_settings_and_needed_parties():
    terms = old.Plain(rounds=7, least=5).terms()
    assert (terms.rounds, terms.wait, terms.needs, terms.setting) == (7, 60.0, 5, "least")
    assert hs.FedAvg(rounds=1, cohort=3).needed_parties() == (3, "cohort")
    assert hs.FedBuff(rounds=1, concurrency=4, buffer=2).needed_parties() == (4, "concurrency")


def test_needed_parties_may_extend_the_inherited_one():
    @dataclass(frozen=True, kw_only=True)
    class Reserve(hs.horizontal.Synchronous):
        def algorithm(self, learner):
            raise NotImplementedError

        def needed_parties(self):
            return super().needed_parties()[0] + 2, "reserve"

    terms = Reserve(rounds=5, cohort=3).terms()
    assert (terms.needs, terms.setting, terms.rounds, terms.drawing) == (5, "reserve", 5, "uniform")


def test_role_takes_the_former_positional_order():
    role = Role(print, (Withdraw,), False, (Withdraw,), True, True, EvaluateTask, True)
    assert (role.several, role.owns, role.peers, role.saves, role.continuous) == (True, True, True, EvaluateTask, True)
    assert role.many and tuple(role.receives) == (Withdraw,)
    assert not dataclasses.replace(role, many=False).several


def test_own_party_runs_a_built_in_program_and_refuses_to_fake_secrets():
    plan, data = plan_of(hs.mean()), old.make_data()
    params = plan.learner.init(Key.root(0), data.shard(0).train)

    class Scripted(Party):
        def __init__(self):
            self.name, self.data, self.saved, self.sent = "client-0", data.shard(0), None, []
            self.roster = {"server": ["server"], "client": ["client-0"]}

        async def send(self, to, message):
            self.sent.append(message)

        async def recv(self, kind, *, within, sender=None):
            return "server", hs.horizontal.TrainTask(1, params)

        async def compute(self, function, *arguments):
            return function(*arguments)

        async def save(self, state): ...
        async def sleep(self, seconds): ...

        def now(self):
            return 0.0

        def rng(self, label, *indices):
            return Key.root(0)

    party = Scripted()
    with pytest.raises(StopIteration):
        plan.protocol.roles(plan.learner, plan.aggregation)["client"].program(party).send(None)
    assert [type(message).__name__ for message in party.sent] == ["Contribution"]
    with pytest.raises(ConfigError, match=r"needs Party\.secret; implement it in Scripted"):
        party.secret("mask")


def test_definition_warns_at_the_users_line():
    with pytest.warns(DeprecationWarning, match=r"use on_client\(value, context, state\)") as caught:

        class Former(ClientStage):
            def on_client(self, value, rng): ...

    assert [warning.filename for warning in caught] == [__file__]
