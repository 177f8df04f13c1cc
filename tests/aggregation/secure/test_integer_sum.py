"""SecAgg's sums of 64-bit integers equal the limb-encoded sums, under the same thresholds."""

from dataclasses import replace

import numpy as np
import pytest

import hansa as hs
from hansa.aggregation.secure import secagg
from hansa.aggregation.secure.messages import Masked
from hansa.aggregation.statistics.exact_sum import ExactSum
from hansa.horizontal.gbdt import client, summation
from hansa.horizontal.gbdt.tasks import make_exact_sum
from hansa.simulation import FaultPlan
from hansa.simulation.simulate import try_simulate
from hansa.testing import laws

SECURE = hs.clip(1.0) | hs.secure_sum()


def make_data(parties=4):
    rng = np.random.default_rng(0)
    x = rng.normal(size=(120, 2))
    return hs.data.arrays(x, 1e6 * x[:, 0] + rng.normal(size=120)).partition(hs.data.IID(), parties=parties, test=0.0)


def make_plan(aggregation=SECURE, loss="squared_error", **settings):
    protocol = hs.FederatedGBDT(rounds=1, evaluation=hs.Evaluation(every=0, parties=0), propose_trees=False, **settings)
    return hs.Plan(
        protocol, hs.learners.BoostedTrees(max_depth=1, max_bins=4, min_samples_leaf=5, loss=loss), aggregation
    )


def train(plan, data, **settings):
    return hs.simulate(plan, data, **settings)


def use_limbs(monkeypatch):
    for module in (client, summation):
        monkeypatch.setattr(module, "make_exact_sum", lambda *args: replace(make_exact_sum(*args), integers=False))


@pytest.mark.parametrize(
    "stage",
    [hs.secure_sum(), hs.secure_sum(bits=24, weights="examples", max_weight=9.0)],
    ids=["default", "weighted"],
)
def test_trees_equal_those_from_limbs(stage, monkeypatch):
    plan, data = make_plan(hs.clip(1.0) | stage), make_data()
    integers = train(plan, data, record=("server",))
    assert {message.vector.dtype.name for message in integers.view("server").of(Masked)} == {"uint64"}
    use_limbs(monkeypatch)
    limbs = train(plan, data, record=("server",))
    assert "uint64" not in {message.vector.dtype.name for message in limbs.view("server").of(Masked)}
    assert integers.params.equals(limbs.params)


def test_masks_of_a_dropout_are_removed(monkeypatch):
    plan, data = make_plan(quorum=0.6), make_data(5)
    encode = secagg.encode_integers

    def fail_once(value):
        monkeypatch.setattr(secagg, "encode_integers", encode)
        raise MemoryError

    monkeypatch.setattr(secagg, "encode_integers", fail_once)
    secure = train(plan, data)
    (failure,) = secure.failures
    faults = FaultPlan(crashes=(hs.simulation.Crash(failure.party, at=0.0),))
    assert secure.params.equals(
        train(make_plan(hs.mean(), quorum=0.6, reveal_histograms=True), data, faults=faults).params
    )


def test_sums_of_groups_are_added(monkeypatch):
    monkeypatch.setattr(secagg, "MAX_GROUP_SIZE", 3)
    data = make_data(6)
    assert train(make_plan(), data).params.equals(train(make_plan(hs.mean(), reveal_histograms=True), data).params)


@pytest.mark.parametrize("value", [2.0**52, -(2.0**52), np.nan])
def test_value_out_of_range_is_rejected(value, monkeypatch):
    monkeypatch.setattr(client, "count_for_binning", lambda *_: np.array([0.0, value]))
    run = try_simulate(make_plan(), make_data())
    assert run.status == "failed" and "DataError" in run.cause


def test_client_rejects_quorum_below_the_plan(monkeypatch):
    make_header = summation.Summation.make_task_header
    monkeypatch.setattr(summation.Summation, "make_task_header", lambda *args: make_header(*args)._replace(quorum=3))
    run = try_simulate(make_plan(), make_data())
    assert run.status == "failed" and "MessageRefused" in run.cause


@pytest.mark.parametrize(
    ("aggregation", "parties", "applies"),
    [(SECURE, 2048, True), (SECURE, 2049, False), (hs.clip(1.0) | hs.encrypted_sum(), 4, False)],
)
def test_limbs_remain_where_words_could_overflow_or_are_unsupported(aggregation, parties, applies):
    exact_sum = ExactSum(aggregation, 1, 10, parties, parties, 1.0, 2.0**52, {}, integers=True)
    assert (exact_sum._encoding is None) == applies


@pytest.mark.slow
def test_survives_replay_and_runs_over_a_network():
    laws.survives_replay(make_plan(), make_data())
    laws.runs_over_a_network(make_plan(), make_data())
