"""A regression on bands equals scikit-learn's on the joined table, and sets no few rows apart."""

import numpy as np
import pandas as pd
import pytest
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import roc_auc_score

import hansa as hs
from hansa.errors import HansaError
from hansa.vertical.linear.bands import MIN_ROWS
from tests.generated.months.commands import hansa

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::UserWarning")]


def draw(size, seed=0):
    rng = np.random.default_rng(seed)
    people = pd.DataFrame(rng.normal(size=(size, 2)).round(2), columns=["income", "bill"])
    people["customer"] = [f"C{seed}-{number}" for number in range(size)]
    people["tariff"] = np.where(people.index < 3, "gold", rng.choice(["basic", "plus"], size))
    people["cost"] = (
        2 * people.bill.abs() - people.income + (people.tariff == "basic") + rng.normal(0, 0.3, size)
    ).round(2)
    people["defaulted"] = np.where(people.cost + rng.logistic(size=size) > 3.5, "bad", "good")
    people["grade"] = np.array(["A", "B", "C"])[np.digitize(people.cost, [1.5, 3])]
    return people.assign(bill=people.bill.mask(rng.random(size) < 0.05))


def train(bank, telecom, target, omitted=()):
    """Rehearse the starter's plan without the ``omitted`` keys, and with a dealer, which gives the same model sooner."""
    bank.to_csv("bank.csv", columns=["customer", "income", target], index=False)
    telecom.to_csv("telecom.csv", columns=["customer", "bill", "tariff"], index=False)
    hansa("init", "--data", "bank.csv", "telecom.csv", "--target", target)

    with open("plan.toml") as file:
        lines = [line for line in file if not line.startswith(("encryption", *omitted))]
    with open("plan.toml", "w") as file:
        file.writelines(lines)
    return hs.simulate(hs.Plan.load("plan.toml"), folder="run", baselines=True, progress=False)


def predict(applicants):
    applicants.to_csv("applicants.csv", columns=["customer", "income"], index=False)
    hansa("predict", "run", "applicants.csv", "--out", "scores.csv")
    return pd.read_csv("scores.csv").sort_values("row")


@pytest.fixture(autouse=True)
def _in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def test_additive_model_equals_scikit_learn_on_the_same_steps():
    known, new = draw(1500), draw(1500, seed=1)
    run = train(known, pd.concat([known, new]), "defaulted", omitted=["scorecard"])  # a card shapes and rounds
    scores = predict(new)

    cuts = {
        feature.name: feature.bin_map.cuts
        for part in ("guest", "telecom")
        for feature in run.results[part].trained_on.bins
    }

    def expand(table):
        steps = [table[name].fillna(0).to_numpy()[:, None] >= cuts[name] for name in ("income", "bill")]
        return np.column_stack([*steps, table.bill.isna(), table.tariff == "basic", table.tariff != "basic"])

    training = known.iloc[run.results["guest"].alignment.rows.array[~run.results["guest"].alignment.is_test.array]]
    expected = LogisticRegression().fit(expand(training), training.defaulted == "bad").predict_proba(expand(new))[:, 1]
    assert np.quantile(np.abs(scores.prediction_bad - expected), 0.9) < 0.005

    linear = LogisticRegression().fit(training[["income", "bill"]].fillna(0), training.defaulted == "bad")
    linear_auc = roc_auc_score(new.defaulted == "bad", linear.decision_function(new[["income", "bill"]].fillna(0)))
    assert roc_auc_score(new.defaulted == "bad", scores.prediction_bad) > linear_auc + 0.05


def test_the_starters_scorecard_gives_points_and_reasons():
    known, new = draw(1500), draw(1500, seed=1)
    train(known, pd.concat([known, new]), "defaulted")
    scores = predict(new)

    good_odds = (1 - scores.prediction_bad) / scores.prediction_bad
    np.testing.assert_allclose(scores.points, 600 + 20 * np.log2(good_odds / 50), atol=1e-6)
    assert set(scores.reason_1.dropna()) == {"income"}
    assert np.corrcoef(scores.shortfall_telecom, new.bill.abs().fillna(0.8))[0, 1] > 0.5


@pytest.mark.parametrize(("target", "metric", "bound"), [("cost", "test_r2", 0.85), ("grade", "test_accuracy", 0.7)])
def test_numbers_and_several_classes(target, metric, bound):
    people = draw(1500)
    run = train(people, people, target)

    assert run.metrics[metric] > bound
    assert len(predict(people[:20])) == 20

    # Rows with the same indicators cannot be told apart, so each such group must be large.
    for feature in run.results["telecom"].trained_on.bins:
        _, groups = np.unique(feature.woe.array, axis=0, return_inverse=True)
        assert np.bincount(groups.ravel(), feature.rows).min() >= MIN_ROWS


def test_several_loans_of_a_customer_train_and_stay_in_one_part():
    people = draw(600)
    loans = pd.concat([people, people[:300].assign(income=0.5), people[:100].assign(income=-1.0)], ignore_index=True)
    run = train(loans, people, "defaulted")

    alignment = run.results["guest"].alignment
    customers = loans.customer.to_numpy()[alignment.rows.array]
    is_test = alignment.is_test.array
    assert sorted(alignment.rows.array) == list(range(1000))
    assert np.array_equal(customers, people.customer.to_numpy()[run.results["telecom"].alignment.rows.array])
    assert set(customers[is_test]).isdisjoint(customers[~is_test])

    together = predict(loans).prediction_bad.to_numpy()
    np.testing.assert_array_equal(together[600:900], predict(loans[600:900]).prediction_bad)


def test_a_hosts_repeated_id_is_refused_with_the_remedy():
    people = draw(600)
    train(people, people, "defaulted")
    pd.concat([people, people[:1]]).to_csv("telecom.csv", columns=["customer", "bill", "tariff"], index=False)

    with pytest.raises(HansaError, match="combine each person's rows"):
        hs.simulate(hs.Plan.load("plan.toml"), progress=False)
    assert "combine each ID's rows" in hansa(
        "init", "other.toml", "--data", "bank.csv", "telecom.csv", "--target", "defaulted", code=2
    )
