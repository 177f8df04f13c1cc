"""Contribution valuation in a run: what the credits sum to, who gets none, and which plans cannot support it."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import hansa as hs
from hansa.aggregation.attribution import Evaluator, Method
from hansa.artifacts.credit import total_credits
from hansa.attacks import poisoning
from hansa.cli.local.payouts import show_payouts
from hansa.core.params import Params
from hansa.core.patterns.progress import decode_progress
from hansa.core.privacy.allowance import Allowance
from hansa.core.rng import Key
from hansa.core.update import Seen
from hansa.deployment.audit_log.reader import records
from hansa.deployment.wire import api
from hansa.errors import ConfigError
from hansa.incentives import Attribution, payouts
from hansa.reporting import report
from hansa.simulation import Crash, FaultPlan
from hansa.testing import LeastSquares, laws, loopback, regression

DATA = regression((6, 9, 8, 7))
METHODS: tuple[Method, ...] = ("shapley", "comfedsv", "gtg_shapley")


def make_plan(method: Method = "shapley", aggregation: Any = None, metric: str = "", **settings: Any) -> hs.Plan:
    protocol = hs.FedAvg(**{"rounds": 2, "cohort": 4, "attribution": Attribution(method, metric), **settings})
    return hs.Plan(protocol, LeastSquares(), aggregation or hs.mean())


@pytest.mark.parametrize("method", ["shapley", "gtg_shapley"])
@pytest.mark.parametrize("aggregation", [hs.mean(), hs.mean("uniform"), hs.clip(0.1) | hs.mean()], ids=str)
def test_round_credits_sum_to_loss_improvement(method: Method, aggregation: Any) -> None:
    run = hs.simulate(make_plan(method, aggregation), DATA)
    for before, after in zip(run.history, run.history[1:], strict=False):
        gain = before.metrics["test_loss"] - after.metrics["test_loss"]
        assert sum(credit.value for credit in after.credits.values()) == pytest.approx(gain, rel=1e-3, abs=1e-6)
        assert after.credits.keys() == {"client-0", "client-1", "client-2", "client-3"}


def test_comfedsv_values_identical_clients_equally_under_sampling() -> None:
    x = np.random.default_rng(0).normal(size=(40, 3))
    y = x @ [1.0, -2.0, 0.5]
    rows = {"twin-0": slice(20), "twin-1": slice(20), "other": slice(20, 30), "least": slice(30, 33)}
    data = hs.data.from_parties({name: (x[part], y[part], x[35:], y[35:]) for name, part in rows.items()})
    gap, runs = dict[str, float](), list[hs.Run]()
    for method in METHODS[:2]:
        runs.append(hs.simulate(replace(make_plan(method, rounds=6, cohort=2), seed=4), data))
        totals = {total.party: total.value for total in total_credits(runs[-1].history)}
        gap[method] = abs(totals["twin-0"] - totals["twin-1"]) / np.ptp([*totals.values()])
    assert gap["comfedsv"] < 0.1 < 0.5 < gap["shapley"]
    assert [record.metrics["contributors"] for record in runs[-1].history[1:]] == [4.0] + [2.0] * 5
    assert all(record.credits.keys() == rows.keys() for record in runs[-1].history[1:])


def test_client_that_misses_full_round_gets_no_credit() -> None:
    late = FaultPlan(crashes=(Crash("client-1", at=0.0, restart=5.0),), delay=(0.1, 0.1))
    run = hs.simulate(make_plan("comfedsv", cohort=3, deadline=5.0, rounds=4), DATA, faults=late)
    assert all(record.credits.keys() == {"client-0", "client-2", "client-3"} for record in run.history[1:])
    assert any("client-1: has no credit, because it missed the first round" in record.note for record in run.history)


@pytest.mark.slow
@pytest.mark.parametrize("method", METHODS[1:])
def test_credits_survive_resume_and_restart(method: Method) -> None:
    plan = make_plan(method, deadline=20.0, cohort=3)
    laws.resumes_identically(plan, DATA)
    laws.survives_state_loss(plan, DATA)


@pytest.mark.slow  # a hub and four nodes
def test_deployed_credits_match_simulation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    deployed: dict[int, Any] = {}

    async def completed(caller: Any, request: Any, uploads: Any, reports: Any) -> str:
        run: str = (await caller.ask(request, api.Submitted)).run
        async for event in caller.events(run):
            if event.progress is not None:
                progress = decode_progress(event.progress)
                deployed[progress.round] = progress.credits
        return run

    monkeypatch.setattr(loopback, "_submit_and_wait", completed)
    plan = hs.Plan(make_plan("gtg_shapley").protocol, hs.learners.Linear())
    loopback.run(plan, DATA, tmp_path)
    for record in hs.simulate(plan, DATA).history:
        assert deployed[record.round].keys() == record.credits.keys()
        for party, credit in record.credits.items():
            assert deployed[record.round][party].value == pytest.approx(credit.value, rel=1e-3, abs=1e-6)
    logged = [entry.fields for entry in records(tmp_path / "hub" / "audit.log") if entry.kind == "round"]
    assert {party: about["credit"] for party, about in logged[-1]["parties"].items()} == {
        party: credit.value for party, credit in deployed[logged[-1]["round"]].items()
    }


def test_credits_are_saved_and_reported(tmp_path: Path) -> None:
    run = hs.simulate(make_plan(), DATA, folder=tmp_path / "run")
    assert hs.read_run(tmp_path / "run").records[-1].credits == run.history[-1].credits != {}
    assert "Contribution valuation" in report.report(tmp_path / "run")
    assert "credit    " in run.summary()


def test_payouts_are_reproducible_from_run_folder(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    folder = tmp_path / "run"
    run = hs.simulate(make_plan(), DATA, folder=folder)
    show_payouts(folder, budget=1000.0, floor=50.0, json=True)
    rows = json.loads(capsys.readouterr().out)
    credits = {party: sum(record.credits[party].value for record in run.history[1:]) for party in rows}
    assert {party: row["payout"] for party, row in rows.items()} == payouts(credits, 1000.0, floor=50.0)
    show_payouts(folder, budget=1000.0)
    assert "payout" in capsys.readouterr().out
    hs.simulate(make_plan(attribution=None), DATA, folder=tmp_path / "other")
    with pytest.raises(ConfigError, match="has no contribution credits"):
        show_payouts(tmp_path / "other", budget=1.0)


@pytest.mark.slow
def test_free_rider_is_flagged_and_invalid_update_gets_no_credit() -> None:
    rider = poisoning.FreeRider(parties=("client-2",))
    run = hs.simulate(make_plan("inner_product"), DATA, attacks=(rider,))
    assert run.history[1].credits["client-2"].value == 0.0
    assert "client-2: its update has 0.0% of the median norm" in run.history[1].note
    broken = poisoning.RandomUpdate(parties=("client-1",), deviation=float("1e300"))
    run = hs.simulate(make_plan(quorum=0.75), DATA, attacks=(broken,))
    assert run.history[1].credits.keys() == {"client-0", "client-2", "client-3"}
    assert "client-1: an update" in run.history[1].note


def test_non_finite_loss_gives_no_credits() -> None:
    updates: Seen = {("a",): (np.array([1.0]), 1.0), ("b",): (np.array([2.0]), 1.0)}
    before = Params.of({"w": np.zeros(1)})
    evaluated = Evaluator(before.replaced, before, lambda params: {"loss": float(np.log(1.5 - params.flat[0]))}, {})
    with np.errstate(invalid="ignore"):
        credits, notes, valuation = Attribution("shapley").credits(updates, 1, evaluated, Key.root(0))
    assert credits == {} and valuation is None
    assert notes == {"attribution": "no credits in this round, because the loss of a model of 1 of 2 updates is nan"}


def test_credits_are_independent_of_arrival_order() -> None:
    rng = np.random.default_rng(0)
    updates: Seen = {(f"party-{number}",): (rng.normal(size=5), 1.0 + number) for number in range(9)}
    late = dict(reversed(updates.items()))
    forward, backward = (Attribution().credits(order, 5, None, Key.root(0)) for order in (updates, late))
    assert forward == backward
    assert any(credit.error > 0 for credit in forward[0].values())


def test_secure_groups_split_their_credit_equally() -> None:
    data = regression((6,) * 9)
    groups = hs.clip(1.0) | hs.secure_groups(hs.trimmed_mean(1), groups=3, min_group_size=3)
    plan = make_plan("shapley", groups, rounds=1, cohort=9)
    credits = hs.simulate(plan, data).history[1].credits
    assert len(credits) == 9
    assert len({credit.value for credit in credits.values()}) == 3


@pytest.mark.parametrize(
    ("aggregation", "pattern"),
    [
        (hs.clip(1.0) | hs.secure_sum(), "needs individual updates"),
        (hs.clip(1.0) | hs.mean("uniform") | hs.gaussian(noise_multiplier=1.0), "credits would reveal"),
        (hs.random_k(0.5) | hs.mean(), "cannot read updates after RandomK"),
        (hs.adaptive_clip() | hs.mean("uniform"), "cannot read updates after AdaptiveClip"),
    ],
    ids=["secure sum", "noise", "projection", "adaptive"],
)
def test_incompatible_aggregation_is_rejected(aggregation: Any, pattern: str) -> None:
    with pytest.raises(ConfigError, match=pattern):
        hs.simulate(make_plan("shapley", aggregation), DATA)


def test_credits_conflict_with_privacy_budget() -> None:
    with pytest.raises(ConfigError, match="does not cover the clients' credits"):
        make_plan().protocol.within(Allowance(8.0, 1e-5, None, rounds=2, population=4))


def test_invalid_settings_are_rejected() -> None:
    with pytest.raises(ConfigError, match="'cosine' evaluates no model, so remove the metric"):
        Attribution("cosine", metric="accuracy")
    with pytest.raises(ConfigError, match=r"Attribution\.method 'shapely' is unknown"):
        Attribution("shapely")  # type: ignore[arg-type]
    with pytest.raises(ConfigError, match="no metric 'accuracy'"):
        hs.simulate(make_plan(metric="accuracy"), DATA)
    with pytest.raises(ConfigError, match="use 'gtg_shapley' above 16"):
        make_plan(cohort=17).protocol.roles(LeastSquares(), hs.mean())
    with pytest.raises(ConfigError, match="needs all sites in the first round; remove over_selection"):
        make_plan("comfedsv", over_selection=1.5)
    with pytest.raises(ConfigError, match="'comfedsv' takes at most 12 parties, and this run has 13"):
        hs.simulate(make_plan("comfedsv"), regression((3,) * 13))
    with pytest.raises(ConfigError, match="FedNova cannot step on the mean of a subset"):
        settings: Any = {"rounds": 1, "cohort": 4, "attribution": Attribution("gtg_shapley")}
        hs.simulate(hs.Plan(hs.FedNova(**settings), LeastSquares(), hs.mean()), DATA)
