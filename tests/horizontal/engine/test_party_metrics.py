"""Without every site's consent, the submitter gets only pooled metrics, and a secure sum hides the others from the server."""

import math
from dataclasses import replace
from importlib import import_module

import numpy as np
import pandas as pd
import pytest
from msgspec import structs

import hansa as hs
from hansa.core.disclosure.checker import NEW_NODE_CHECKER
from hansa.decentralized import DecentralizedSGD
from hansa.horizontal import Hierarchical, SiteEvaluation
from hansa.learners import BoostedTrees, Linear, Softmax
from hansa.simulation.engine.message_log import MessageLog
from hansa.simulation.parties import Federation

SECURE = hs.clip(100.0) | hs.secure_sum()
CONSENTING = replace(NEW_NODE_CHECKER, allows_per_site_output=True)
EVERY_ROUND = hs.Evaluation(parties_every=1)
FEDAVG = hs.FedAvg(rounds=2, evaluation=EVERY_ROUND)
PLANS = {
    "open": lambda: hs.Plan(FEDAVG, Softmax()),
    "secure": lambda: hs.Plan(FEDAVG, Softmax(metrics=["accuracy", "f1", "pooled_roc_auc"]), aggregation=SECURE),
    "regression": lambda: hs.Plan(FEDAVG, Linear(metrics=["r2"]), aggregation=SECURE),
    "unseen": lambda: hs.Plan(
        hs.FedAvg(rounds=1, cohort=3, evaluation=hs.Evaluation(held_out_clients=3)), Softmax(), aggregation=SECURE
    ),
    "boosting": lambda: hs.Plan(
        hs.FederatedGBDT(rounds=2, evaluation=EVERY_ROUND), BoostedTrees(max_depth=1), aggregation=SECURE
    ),
    "hierarchy": lambda: hs.Plan(Hierarchical(rounds=1, edges=2, cohort=3), Softmax(), aggregation=SECURE),
    "cyclic": lambda: hs.Plan(hs.Cyclic(rounds=2), Softmax()),
    "gossip": lambda: hs.Plan(DecentralizedSGD(rounds=1), Softmax()),
    "validation": lambda: hs.Plan(hs.CrossSiteEvaluation(local_models=False), Softmax()),
}


def make_data(sizes=(200, 150, 300, 200, 250, 150), is_regression=False):
    rng = np.random.default_rng(0)
    sites = {}
    for index, size in enumerate(sizes):
        x = rng.normal(size=(size, 2))
        y = x[:, 0] + rng.normal(size=size)
        sites[f"site-{index}"] = (x, 1e7 * y if is_regression else 1 * (y > 0))
    return hs.data.from_parties(sites, test=0.2)


@pytest.fixture
def simulate(monkeypatch):
    """Return a function that runs a plan with a checker at each site, and also returns the losses that the server saw."""
    seen = []
    note = MessageLog.note

    def record(log, time, sender, to, message, nbytes):
        if isinstance(message, SiteEvaluation) and message.metrics.get("loss"):
            seen.append(sender)
        note(log, time, sender, to, message, nbytes)

    def run(plan, data, checker=NEW_NODE_CHECKER, **settings):
        seen.clear()
        monkeypatch.setattr(import_module("hansa.simulation.simulate"), "choose_checker", lambda *_: checker)
        result = hs.simulate(plan, data, progress=False, **settings)
        assert not result.failures
        return result, set(seen)

    monkeypatch.setattr(MessageLog, "note", record)
    return run


@pytest.mark.slow(except_for=["gossip"])
@pytest.mark.parametrize("name", PLANS)
def test_pooled_metrics_equal_those_of_consenting_sites(name, simulate):
    plan, data = PLANS[name](), make_data(is_regression=name == "regression")
    named, seen_with_consent = simulate(plan, data, CONSENTING)
    pooled, seen = simulate(plan, data)

    assert len(named.history[-1].parties) == 6
    assert not any(record.parties for record in pooled.history)
    assert "per_site_output = true" in pooled.history[-1].note
    assert pooled.time == named.time, "some party waited for a timeout"
    if plan.aggregation.is_secure:
        assert seen_with_consent and not seen

    for metric, value in named.metrics.items():
        if metric.endswith(("_mean", "_median", "_worst_decile")):
            assert math.isnan(pooled.metrics[metric])
        elif metric.startswith("party_"):
            assert pooled.metrics[metric] == pytest.approx(value, rel=1e-5)


@pytest.mark.slow
def test_one_refusal_hides_all_sites(simulate, monkeypatch):
    shard = Federation.shard

    def get_shard(federation, role, index):
        own = shard(federation, role, index)
        return structs.replace(own, output_checker=NEW_NODE_CHECKER) if index == 1 else own

    monkeypatch.setattr(Federation, "shard", get_shard)
    run, seen = simulate(PLANS["secure"](), make_data(), CONSENTING)

    assert not seen, "the others' values would give the refusing site's away"
    assert run.metrics["party_count"] == 6
    assert not run.history[-1].parties


@pytest.mark.parametrize("name", ["open", "secure"])
def test_metric_of_the_only_large_site_is_withheld(name, simulate):
    run, _ = simulate(PLANS[name](), make_data((200, 10, 10)))
    assert "party_loss" not in run.metrics


def test_early_stopping_on_the_spread_follows_the_pooled_value(simulate):
    stop = hs.EarlyStopping(metric="party_accuracy_worst_decile", target=0.6)
    run, _ = simulate(hs.Plan(replace(FEDAVG, rounds=9, stop=stop), Softmax()), make_data())

    assert run.history[-1].round < 9
    assert "it followed party_accuracy" in run.history[-1].note


def test_cross_site_table_is_blank_without_consent(simulate):
    run, _ = simulate(hs.Plan(hs.CrossSiteEvaluation(), Softmax()), make_data())

    assert np.isnan(run.results["server"].metrics["accuracy"].array).all()
    assert run.metrics["other_accuracy"] > 0.6


@pytest.mark.slow
@pytest.mark.parametrize("approval", ["manual", "automatic"])
def test_manual_approval_is_consent_to_a_comparison_of_sites(approval, tmp_path):
    (tmp_path / "node.toml").write_text(f'[policy]\napproval = "{approval}"\n')
    plan = PLANS["validation"]()
    run = hs.simulate(plan, make_data(), node=tmp_path / "node.toml", progress=False)

    assert bool(run.history[-1].parties) == (approval == "manual")


@pytest.mark.slow
def test_folder_keeps_its_columns_and_the_rehearsal_names_the_setting(simulate, tmp_path):
    run, _ = simulate(PLANS["secure"](), make_data(), folder=tmp_path)
    table = pd.read_csv(tmp_path / "parties.csv")

    assert set(table.party) == {"(all)"}
    assert table.examples.iloc[-1] == 250
    assert table.accuracy.iloc[-1] == pytest.approx(run.metrics["party_accuracy"])
    assert "withheld: the metrics of single sites" in str(run)
    assert "nan" not in str(run)
    assert "not finite" not in (tmp_path / "report.html").read_text()


@pytest.mark.slow
@pytest.mark.parametrize("name", ["secure", "hierarchy"])
def test_masked_sum_equals_its_emulation(name, simulate):
    emulated, _ = simulate(PLANS[name](), make_data())
    masked, seen = simulate(PLANS[name](), make_data(), emulate_secure_sums=False)

    assert not seen
    assert masked.metrics["party_loss"] == pytest.approx(emulated.metrics["party_loss"], rel=1e-5)


@pytest.mark.slow
def test_sum_goes_on_without_an_absent_site(simulate):
    faults = hs.simulation.FaultPlan(partitions=(hs.simulation.NetworkPartition(("site-1",), 0.0, math.inf),))
    plan = replace(PLANS["secure"](), protocol=replace(FEDAVG, quorum=0.66))
    run, seen = simulate(plan, make_data(), faults=faults)

    assert not seen
    assert run.metrics["party_count"] == 5
    assert run.history[-1].sums["examples"][0] == 220
