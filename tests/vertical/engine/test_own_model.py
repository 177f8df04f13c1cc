"""The guest's own model trains on all its rows outside the test set, and its verdict holds for new applicants."""

from dataclasses import replace

import numpy as np
import pandas as pd
import pytest
from sklearn import linear_model
from sklearn.ensemble import HistGradientBoostingClassifier
from sklearn.metrics import log_loss, mean_squared_error, roc_auc_score
from sklearn.neural_network import MLPClassifier

import hansa as hs
from hansa.aggregation.attribution import Attribution
from hansa.artifacts.saved_run import read_tail
from hansa.core.party import public_rng
from hansa.core.tensor import Tensor
from hansa.incentives import payouts
from hansa.reporting.report import report
from hansa.vertical import JointPrediction, MPCRegression, VerticalRegression
from hansa.vertical.engine.aligned_rows import Alignment, fingerprint_ids
from hansa.vertical.engine.own_rows import OwnRows
from hansa.vertical.secureboost.own_model import OwnTrees
from tests.vertical.row_parts import divide_rows

pytestmark = pytest.mark.slow

MODELS = ("secureboost", "mpc_regression", "split_learning")
STUMPS = hs.learners.GradientBoosting(rounds=3, max_depth=1, max_bins=8)


def make_plan(model, seed=0, **settings):
    plan, _ = hs.plan.parse(f'seed = {seed}\n[protocol]\nname = "{model}"', {})
    if model == "secureboost":
        settings |= {"scheme": "oblivious_transfer", "security_level": "toy"}
    return replace(plan, protocol=replace(plan.protocol, **settings))


def draw_customers(rows, strength, seed=0):
    """Return the bank's ten columns, the partner's two, and the labels."""
    rng = np.random.default_rng(seed)
    own = rng.normal(size=(rows, 10))
    partner = rng.normal(size=(rows, 2))
    risk = 0.5 * own.sum(axis=1) + strength * partner[:, 0]
    return own, partner, (risk > rng.logistic(size=rows)).astype(int)


def make_tables(own, partner, y, shared=None, **options):
    ids = np.arange(len(own))
    return {
        "guest": hs.data.arrays(own, y, ids=ids, **options),
        "host": hs.data.arrays(partner[:shared], None, ids=ids[:shared]),
    }


def get_test_rows(run):
    part = run.results["guest"]
    alignment = getattr(part, "own", part).alignment
    return alignment.sort_training_first()[alignment.count_training_rows(run.plan.protocol.test) :]


@pytest.fixture
def fits(monkeypatch):
    """The results of the guest's own trees."""
    results = []
    fit = OwnTrees.fit

    def record(*arguments):
        results.append(fit(*arguments))
        return results[-1]

    monkeypatch.setattr(OwnTrees, "fit", record)
    return results


def predict_alone(run, x, y, n_new):
    """Return the predictions of the run's own model for the last rows, which are added to its test rows."""
    state = getattr(run.results["guest"], "own", run.results["guest"])
    shard = hs.data.Columns({"guest": hs.data.arrays(x, y, ids=np.arange(len(x)))}).shard(0)
    rows = np.append(state.alignment.sort_training_first(), np.arange(len(x) - n_new, len(x)))
    is_test = np.arange(len(rows)) >= state.alignment.count_training_rows(0.2)
    alignment = Alignment(
        len(rows), Tensor(rows), state.alignment.order, fingerprint_ids(shard.train.ids), is_test=Tensor(is_test)
    )
    if state.alignment.is_validation:
        is_validation = np.isin(rows[~is_test], divide_rows(state.alignment).validation)
        alignment = alignment.with_validation(is_validation, 0.2)

    model = run.plan.protocol.facts().vertical.own_model
    key = public_rng(run.plan.seed, "guest", model.rng_label)
    fit = model.fit(OwnRows.of(shard, state.trained_on, alignment, 0.2, y), "guest", key)
    predicted = fit.predicted.reshape(len(fit.test), -1)[:, -1]

    test_auc = roc_auc_score(fit.test.y[:-n_new], predicted[:-n_new])
    assert test_auc == pytest.approx(run.baselines["guest alone"]["roc_auc"], abs=0.002)
    return predicted[-n_new:]


def compare_on_applicants(model, rows, shared, strength, seed):
    """Return a run's comparison, and the AUCs on new applicants of its model, the guest's own and scikit-learn's."""
    own, partner, y = draw_customers(rows, strength, seed)
    run = hs.simulate(make_plan(model, seed), make_tables(own, partner, y, shared), baselines=True)

    test = get_test_rows(run)
    reference = {
        "secureboost": HistGradientBoostingClassifier(max_depth=3, random_state=0),
        "mpc_regression": linear_model.LogisticRegression(),
        "split_learning": MLPClassifier((16,), learning_rate_init=0.01, early_stopping=True, random_state=0),
    }[model].fit(np.delete(own, test, axis=0), np.delete(y, test))

    new_own, new_partner, new_y = draw_customers(1500, strength, seed + 1000)
    applicants = make_tables(new_own, new_partner, new_y)
    scored = hs.simulate(hs.Plan(JointPrediction()), applicants, inputs={"model": run})
    predictions = scored.results["guest"].table()
    column = "prediction_1" if "prediction_1" in predictions else "prediction"
    alone = predict_alone(run, np.vstack([own, new_own]), np.append(y, new_y), len(new_y))

    assert run.gains.overall.federated.metrics["roc_auc"] == pytest.approx(run.metrics["test_roc_auc"])
    return (
        run.gains.overall,
        roc_auc_score(new_y[predictions["id"].astype(int)], predictions[column]),
        roc_auc_score(new_y, alone),
        roc_auc_score(new_y, reference.predict_proba(new_own)[:, 1]),
    )


PARTNERS = {"useless": (800, 800, 0.0), "tenth": (2500, 250, 0.3), "useful": (1000, 800, 3.0)}


@pytest.mark.parametrize("model", MODELS)
@pytest.mark.parametrize("partner", PARTNERS)
def test_a_gain_is_claimed_only_if_new_applicants_show_it(model, partner):
    comparison, joint, alone, reference = compare_on_applicants(model, *PARTNERS[partner], seed=0)

    assert (comparison.verdict == "better") == (joint > max(alone, reference) + 0.03) == (partner == "useful")
    assert alone > reference - 0.03


@pytest.mark.parametrize(
    ("protocol", "reference"),
    [
        (MPCRegression(ridge=30.0, epochs=2), linear_model.LogisticRegression(alpha=30.0, tol=1e-9)),
        (MPCRegression(family="linear", l1=0.1, l2=0.1, epochs=2), linear_model.ElasticNet(0.2, tol=1e-9)),
        (
            VerticalRegression(family="poisson", l2=0.5, epochs=1, security_level="toy"),
            linear_model.PoissonRegressor(alpha=0.5, tol=1e-9),
        ),
    ],
    ids=["logistic", "linear", "poisson"],
)
def test_own_regression_equals_scikit_learn(protocol, reference):
    rng = np.random.default_rng(0)
    own, partner, y = draw_customers(400, 1.0)
    if protocol.family != "logistic":
        y = rng.poisson(np.exp(0.5 * own[:, 0] + y)).astype(float)
    weights = rng.integers(1, 4, len(y)).astype(float)
    tables = make_tables(own, partner, y, 100, weights=weights)
    run = hs.simulate(hs.Plan(protocol), tables, baselines=True)

    test = get_test_rows(run)
    train = np.delete(np.arange(len(y)), test)

    def find_deviation(values):
        center = np.average(values[train], axis=0, weights=weights[train])
        return np.sqrt(np.average((values[train] - center) ** 2, axis=0, weights=weights[train]))

    x = own / find_deviation(own)
    unit = find_deviation(y) if protocol.family == "linear" else 1
    reference.fit(x[train], y[train] / unit, sample_weight=weights[train] / weights[train].mean())

    alone = run.baselines["guest alone"]
    if protocol.family == "logistic":
        expected = log_loss(y[test], reference.predict_proba(x[test]), sample_weight=weights[test])
        assert alone["log_loss"] == pytest.approx(expected, rel=1e-4)
    else:
        expected = mean_squared_error(y[test], unit * reference.predict(x[test]), sample_weight=weights[test])
        assert alone["root_mean_squared_error"] ** 2 == pytest.approx(expected, rel=1e-4)
    assert run.gains.primary.gain().interval == run.gains.overall.interval is not None


@pytest.mark.parametrize("option", ["person=key", "split_by=group:key", "split_by=time:key", "split_by=column:key"])
def test_rows_that_would_give_the_test_rows_away_do_not_train(option, tmp_path, fits):
    own, partner, y = draw_customers(300, 1.0)
    key = np.arange(300) % 50
    if "column" in option:
        key = np.where(key < 10, "test", "train")
    pd.DataFrame({"a": own[:, 0], "key": key, "y": y}).to_csv(tmp_path / "bank.csv", index_label="id")
    pd.DataFrame({"b": partner[:100, 0]}).to_csv(tmp_path / "shop.csv", index_label="id")
    tables = {
        "guest": hs.data.load(f"csv:{tmp_path}/bank.csv?ids=id&target=y&{option}"),
        "host": hs.data.load(f"csv:{tmp_path}/shop.csv?ids=id"),
    }

    run = hs.simulate(make_plan("secureboost", trees=STUMPS), tables, baselines=True)

    (fit,) = fits
    assert sorted(fit.train.rows) == np.flatnonzero(~np.isin(key, key[get_test_rows(run)])).tolist()
    assert len(fit.train) > 200


@pytest.mark.parametrize("model", MODELS)
@pytest.mark.parametrize("table", ["numbers", "a class that is not shared", "no features"])
def test_other_tables_get_a_verdict(model, table):
    own, partner, y = draw_customers(400, 9.0)
    settings = {"trees": replace(STUMPS, learning_rate=0.5)} if model == "secureboost" else {"epochs": 15}
    if table == "numbers":
        y = 1000 + own[:, 0] + 3 * partner[:, 0]
        if model == "mpc_regression":
            settings["family"] = "linear"
    elif table == "no features":
        own = own[:, :0]
    else:
        y = np.digitize(partner[:, 0], [-0.5, 0.5])
        y[-5:] = 3

    run = hs.simulate(make_plan(model, **settings), make_tables(own, partner, y, 300), baselines=True)

    assert run.gains.primary.metric == ("r2" if table == "numbers" else "roc_auc")
    assert run.gains.overall.verdict == "better"


@pytest.mark.parametrize(("strength", "verdict"), [(0.0, "unclear"), (3.0, "better")])
def test_survival_times_are_compared_by_the_c_index(strength, verdict):
    own, partner, _ = draw_customers(400, 0.0)
    times = np.random.default_rng(1).exponential(np.exp(0.3 * own[:, 0] + strength * partner[:, 0]))
    plan = make_plan("secureboost", trees=replace(STUMPS, loss="cox"))

    run = hs.simulate(plan, make_tables(own, partner, times, 300), baselines=True)

    assert (run.gains.primary.metric, run.gains.overall.verdict) == ("c_index", verdict)


@pytest.mark.parametrize("model", MODELS)
def test_summary_and_report_give_the_verdict_and_the_coverage(model, tmp_path):
    plan = make_plan(model, **({"trees": STUMPS} if model == "secureboost" else {"epochs": 10}))
    tables = make_tables(*draw_customers(400, 0.0), 100)
    run = hs.simulate(plan, tables, baselines=True, folder=tmp_path / "run")

    assert read_tail(tmp_path / "run").gains.verdict == run.gains.verdict
    for text in (run.summary(), report(tmp_path / "run")):
        words = " ".join(text.split())
        assert run.gains.primary.judge("federated") in words and "400 (25%)" in words
        assert "scores better" not in words and "it is better" not in words


def test_a_run_without_test_rows_says_why_it_has_no_comparison():
    plan = make_plan("secureboost", trees=STUMPS, test=0.0)
    run = hs.simulate(plan, make_tables(*draw_customers(100, 0.0)), baselines=True)

    assert "held out no rows" in run.gains.verdict


@pytest.mark.parametrize("model", MODELS)
def test_hosts_earn_nothing_for_a_model_that_the_guest_can_match(model):
    own, partner, y = draw_customers(1500, 0.3)
    hosts = {name: hs.data.arrays(partner[:150, [i]], None, ids=np.arange(150)) for i, name in enumerate("ab")}
    tables = make_tables(own, partner, y) | {"host": hs.data.Columns(hosts)}
    settings = {"trees": STUMPS} if model == "secureboost" else {"epochs": 5}

    run = hs.simulate(make_plan(model, attribution=Attribution(seeds=2), **settings), tables)

    (credits,) = [record.credits for record in run.history if record.credits]
    assert payouts({host: credit.value for host, credit in credits.items()}, 100.0) == {"a": 0.0, "b": 0.0}


def test_valuation_trains_alone_on_the_runs_randomized_labels(fits):
    own, partner, y = draw_customers(1000, 3.0)
    plan = make_plan("secureboost", trees=STUMPS, label_epsilon=1.0, attribution=Attribution(seeds=1))

    run = hs.simulate(plan, make_tables(own, partner, y, 100))

    first, second = fits
    np.testing.assert_array_equal(first.train.own.y, second.train.own.y)
    shared_rows = divide_rows(run.results["guest"].own.alignment).training
    np.testing.assert_array_equal(first.train.own.y[shared_rows], run.results["guest"].labels.array)
    assert np.mean(first.train.own.y[100:] == y[100:]) == pytest.approx(np.e / (np.e + 1), abs=0.05)


def test_composite_ids_leave_out_only_the_test_rows(tmp_path, fits):
    own, partner, y = draw_customers(200, strength=1)
    table = pd.DataFrame({"branch": np.arange(200) % 4, "account": np.arange(200) // 4})
    table.assign(income=own[:, 0], default=y).to_csv(tmp_path / "bank.csv", index=False)
    table.assign(spending=partner[:, 0])[:100].to_csv(tmp_path / "shop.csv", index=False)
    tables = {
        "guest": hs.data.load(f"csv:{tmp_path}/bank.csv?ids=branch,account&target=default"),
        "host": hs.data.load(f"csv:{tmp_path}/shop.csv?ids=branch,account"),
    }
    plan = make_plan("secureboost", trees=STUMPS, align=hs.vertical.PSI(key=("text", "text")))

    run = hs.simulate(plan, tables, baselines=True)

    assert sorted(fits[0].train.rows) == sorted(set(range(200)) - set(get_test_rows(run)))
