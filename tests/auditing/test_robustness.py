"""The robustness audit: each row matches a direct run of its attack, and it says what it left out."""

from __future__ import annotations

import re
from pathlib import Path

import numpy as np
import pytest

import hansa as hs
from hansa.attacks.poisoning import Backdoor, FreeRider, SignFlip
from hansa.auditing import audit_attacks
from hansa.auditing.robustness import list_omitted_attacks, select_attacks, select_defences
from hansa.config import registry
from hansa.errors import ConfigError
from hansa.simulation.plan_data import load_data

ROOT = Path(__file__).parents[2]

PLAN = hs.Plan(hs.FedAvg(rounds=3, cohort=5, quorum=1.0), hs.learners.Softmax(optimizer=hs.SGD(0.1)))


def digits() -> hs.data.FederatedData:
    return hs.data.load("sklearn:digits").partition(hs.data.IID(), parties=5, seed=0)


@pytest.mark.slow
def test_row_matches_direct_run() -> None:
    attacks = {"flip": SignFlip(scale=20.0), "backdoor": Backdoor(target=1, value=3.0)}
    none, flip, backdoor = audit_attacks(PLAN, digits(), attacks=attacks, defences={"mean": PLAN.aggregation})
    attacked = hs.simulate(PLAN, digits(), attacks=(attacks["flip"],))
    assert (
        flip.scores == {"mean": attacked.metrics["test_accuracy"]}
        and not flip.attack_success_rate
        and flip.baseline_success_rate is None
    )
    assert flip.scores["mean"] < none.scores["mean"] - 0.2
    assert (
        backdoor.baseline_success_rate is not None
        and backdoor.attack_success_rate["mean"] > backdoor.baseline_success_rate
    )


def test_regression_omits_label_attacks() -> None:
    rng = np.random.default_rng(0)
    data = hs.data.from_parties({f"site-{i}": (rng.normal(size=(20, 3)), rng.normal(size=20)) for i in range(5)})
    plan = hs.Plan(PLAN.protocol, hs.learners.Linear(optimizer=hs.SGD(0.1)))
    allowed = select_attacks(plan, data)
    assert "sign_flip" in allowed and not {"label_flip", "backdoor"} & {*allowed}

    omitted = list_omitted_attacks(plan, data)
    assert "classification" in omitted["label_flip"]
    assert "classification" in omitted["backdoor"]
    assert {*allowed, *omitted} >= {*registry.names("attacks")}
    assert next(audit_attacks(plan, data, defences={"mean": plan.aggregation})).omitted == omitted

    attacks = {"flip": SignFlip(scale=20.0)}
    none, flip = audit_attacks(plan, data, attacks=attacks, defences={"mean": plan.aggregation})
    assert none.metric == "loss" and flip.scores["mean"] > none.scores["mean"]


@pytest.mark.slow
def test_defence_is_credited_only_against_an_attack_that_harms_the_mean() -> None:
    """The plain mean is not among the defences, so the audit must train it in addition."""
    attacks = {"strong": SignFlip(scale=20.0), "weak": FreeRider(end_round=1)}
    plan = hs.Plan(hs.FedAvg(rounds=8, cohort=5, quorum=1.0), hs.learners.Softmax(optimizer=hs.SGD(0.5)))
    defences = {"median": hs.median(), "loose clip": hs.clip(1000.0) | hs.mean()}
    none, strong, weak = audit_attacks(plan, digits(), attacks=attacks, defences=defences)

    assert strong.harms_mean is True
    assert strong.withstood_by == ("median",)
    assert weak.scores["median"] == pytest.approx(none.scores["median"], abs=0.02)
    assert weak.harms_mean is False
    assert weak.withstood_by == ()


def test_every_registered_attack_applies_to_a_small_classification_task() -> None:
    assert list_omitted_attacks(PLAN, digits()) == {}


def test_robust_plan_is_compared_only_with_the_mean() -> None:
    assert len(select_defences(PLAN)) > 5
    assert [*select_defences(hs.Plan(PLAN.protocol, PLAN.learner, hs.median()))] == ["mean", "the plan's"]


def test_decentralized_protocol_is_rejected() -> None:
    with pytest.raises(ConfigError, match=r"DecentralizedSGD has no .*rounds"):
        next(audit_attacks(hs.Plan(hs.decentralized.DecentralizedSGD(rounds=1), PLAN.learner), digits()))


@pytest.mark.slow
def test_documented_table_is_reproduced() -> None:
    plan = hs.Plan.load(ROOT / "bench" / "quality" / "attacked.toml")
    attacks = {
        name: attack for name, attack in select_attacks(plan, digits()).items() if name in ("sign_flip", "backdoor")
    }
    defences = {name: rule for name, rule in select_defences(plan).items() if name in ("mean", "median")}
    rows = re.findall(
        r"^\| (\w+) +((?:\| [\d.]+ +)+)\|",
        (ROOT / "bench" / "accuracy.md").read_text().replace(" *", ""),
        re.MULTILINE,
    )
    printed = [(name, [float(cell) for cell in cells.split("|")[1:]]) for name, cells in rows]
    for row in audit_attacks(plan, load_data(plan), attacks=attacks, defences=defences):
        scores, *success_rates = [cells for name, cells in printed if name == row.attack]
        assert [*row.scores.values()] == pytest.approx(scores[:2], abs=0.05)
        if row.baseline_success_rate is not None:
            assert [row.baseline_success_rate, *row.attack_success_rate.values()] == pytest.approx(
                success_rates[0][:3], abs=0.1
            )


def make_sites(parties: int, positive_above: float = 0.0) -> hs.data.FederatedData:
    x = np.random.default_rng(0).normal(size=(parties, 100, 3))
    return hs.data.from_parties(
        {f"site-{i}": (x[i], (x[i, :, 0] > positive_above).astype(int)) for i in range(parties)}
    )


@pytest.mark.slow
@pytest.mark.parametrize(("parties", "omitted"), [(3, {"multi_krum"}), (5, set())])
def test_default_defences_fit_a_small_cohort_with_the_default_quorum(parties: int, omitted: set[str]) -> None:
    plan = hs.Plan(hs.FedAvg(rounds=1, cohort="all"), PLAN.learner)
    (clean,) = audit_attacks(plan, make_sites(parties), attacks={})
    assert set(clean.omitted_defences) == omitted
    assert set(clean.scores) == set(select_defences(plan)) - omitted


def test_rare_events_are_judged_by_auc_as_in_a_simulation() -> None:
    plan = hs.Plan(PLAN.protocol, hs.learners.Softmax(metrics=("accuracy", "roc_auc")))
    data = make_sites(5, positive_above=1.5)
    (clean,) = audit_attacks(plan, data, attacks={}, defences={"mean": plan.aggregation})
    assert clean.metric == "roc_auc"
    assert clean.scores == {"mean": hs.simulate(plan, data).metrics["test_roc_auc"]}


def test_personal_layers_are_scored_by_the_parties_and_leave_a_backdoor_unknown() -> None:
    plan = hs.Plan(hs.FedPer(rounds=1, cohort=5), hs.learners.MLP((4,)))
    data = make_sites(5)
    clean, backdoor = audit_attacks(plan, data, attacks={"backdoor": Backdoor()}, defences={"mean": plan.aggregation})
    assert clean.metric == "roc_auc"
    assert clean.scores == {"mean": hs.simulate(plan, data).metrics["party_roc_auc"]}
    assert backdoor.harms_mean is None
