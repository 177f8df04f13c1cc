"""The performance of predictions equals scikit-learn and statsmodels on the pooled rows."""

import re

import numpy as np
import pytest
from scipy import special

from hansa.analytics import Performance
from hansa.errors import ConfigError, HansaError, RunError
from tests.analytics.simulation import ask

pd = pytest.importorskip("pandas")
sm = pytest.importorskip("statsmodels.api")
metrics = pytest.importorskip("sklearn.metrics")

SEEDS = range(12)
RISK = Performance("risk", "ill")


def make_rows(seed=0, rows=300):
    """Return miscalibrated predictions with ties and missing values. The hospital c has no events."""
    rng = np.random.default_rng(seed)
    score = np.where(rng.random(rows) < 0.3, rng.normal(size=rows).round(), rng.normal(size=rows))
    ill = rng.random(rows) < special.expit(score)
    return pd.DataFrame(
        {
            "hospital": np.where(ill, rng.choice(["a", "b"], rows), rng.choice(["a", "b", "c"], rows)),
            "risk": np.where(rng.random(rows) < 0.05, np.nan, special.expit(1.4 * score - 0.3)),
            "ill": ill.astype(int),
            "fitted": 130 + 12 * score,
            "pressure": 128 + 10 * score + rng.normal(0, 8, rows),
            "rate": 3 * np.exp(0.5 * score),
            "visits": rng.poisson(4 * np.exp(0.4 * score)),
        }
    )


def measure_probabilities(y, p):
    wins = np.sign(p[y == 1][:, None] - p[y == 0]) / 2 + 0.5
    variance = wins.mean(axis=1).var(ddof=1) / wins.shape[0] + wins.mean(axis=0).var(ddof=1) / wins.shape[1]
    return {
        "rows": len(y),
        "events": y.sum(),
        "auc": metrics.roc_auc_score(y, p),
        "auc_standard_error": np.sqrt(variance),
        "brier": metrics.brier_score_loss(y, p),
        "observed/expected": y.sum() / p.sum(),
        **fit_calibration(y, special.logit(p), sm.families.Binomial()),
    }


def fit_calibration(y, link, family):
    return {
        "calibration_intercept": sm.GLM(y, np.ones(len(y)), family, offset=link).fit(tol=1e-12).params[0],
        "calibration_slope": sm.GLM(y, sm.add_constant(link), family).fit(tol=1e-12).params[1],
    }


def read_measures(answer):
    return {name: value for name, (value,) in answer.columns.items()}


def assert_calibration(answer, y, p):
    table = answer.tables["calibration"]
    edges = [-np.inf, *(float(label[:-1].split(", ")[1]) for label in table.rows)]
    bands = pd.DataFrame({"y": y, "p": p}).groupby(pd.cut(p, edges), observed=False)
    np.testing.assert_allclose(table.values, [bands.size(), bands.p.mean(), bands.y.mean()], rtol=1e-9)


@pytest.mark.slow(except_for=["False-9"])
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("secure", [False, True])
def test_probabilities_equal_the_oracles(seed, secure):
    rows = make_rows(seed)
    answer = ask(RISK, rows, secure=secure)

    y, p = rows.dropna()[["ill", "risk"]].to_numpy().T
    assert read_measures(answer) == pytest.approx(measure_probabilities(y, p), rel=1e-7)
    assert answer.tables["calibration"].rows == ["(0.0, 0.2]", "(0.2, 0.4]", "(0.4, 0.6]", "(0.6, 0.8]", "(0.8, 1.0]"]
    assert_calibration(answer, y, p)
    assert (answer.kind, answer.sentences, answer.accounting.rows_used) == ("performance", [], len(y))


@pytest.mark.slow(except_for=["linear-fitted-pressure-False-9", "poisson-rate-visits-False-9"])
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("secure", [False, True])
@pytest.mark.parametrize(
    ("family", "prediction", "target"), [("linear", "fitted", "pressure"), ("poisson", "rate", "visits")]
)
def test_other_outcomes_equal_the_oracles(seed, secure, family, prediction, target):
    rows = make_rows(seed)
    answer = ask(Performance(prediction, target, family=family), rows, secure=secure)

    y, p = rows[[target, prediction]].to_numpy().T
    expected = {
        "rows": len(y),
        "rmse": metrics.root_mean_squared_error(y, p),
        "mae": metrics.mean_absolute_error(y, p),
        "r_squared": metrics.r2_score(y, p),
    }
    if family == "linear":
        expected |= fit_calibration(y, p, sm.families.Gaussian())
    else:
        expected |= {"observed/expected": y.sum() / p.sum(), **fit_calibration(y, np.log(p), sm.families.Poisson())}

    assert read_measures(answer) == pytest.approx(expected, rel=1e-7)
    assert_calibration(answer, y, p)
    assert min(answer.tables["calibration"]["rows"].values()) > len(y) / 10


@pytest.mark.slow
def test_nodes_approximate_the_auc_and_suppress_small_cells():
    rows = make_rows(rows=600)
    answer = ask(Performance("risk", "ill", bands=(0.1, 0.3, 0.5, 0.7)), rows, at_nodes=True)

    y, p = rows.dropna()[["ill", "risk"]].to_numpy().T
    measures = read_measures(answer)
    exact = measure_probabilities(y, p)
    bound = float(re.search(r"within (\S+) of the exact", answer.sentences[0])[1])
    assert abs(measures.pop("auc") - exact.pop("auc")) <= bound < 0.01
    assert measures.pop("auc_standard_error") == pytest.approx(exact.pop("auc_standard_error"), rel=0.02)
    assert measures == pytest.approx(exact, rel=1e-7)

    # The first band has few events, which the others and the total would reveal.
    assert 0 < y[p <= 0.1].sum() < 10
    is_hidden = np.isnan(answer.tables["calibration"].columns["observed"])
    assert is_hidden[0] and 1 < is_hidden.sum() < len(is_hidden)


@pytest.mark.parametrize(
    ("changes", "undefined", "reason"),
    [
        ({"ill": 0}, {"auc", "auc_standard_error", "calibration_intercept", "calibration_slope"}, "ill is the same"),
        ({"risk": 0.3}, {"calibration_slope"}, "risk is the same"),
        ({"ill": lambda rows: (rows.risk > 0.5).astype(int)}, {"calibration_slope"}, "does not converge"),
    ],
    ids=["no events", "constant", "separation"],
)
def test_a_measure_without_an_estimate_says_why(changes, undefined, reason):
    answer = ask(RISK, make_rows(rows=60).assign(**changes))
    assert {name for name, value in read_measures(answer).items() if np.isnan(value)} == undefined
    assert reason in answer.sentences[-1]


def test_certain_predictions_and_a_named_event():
    rows = make_rows(rows=100).dropna()
    rows = rows.assign(risk=rows.risk.round(1), state=np.where(rows.ill, "bad", "good"))
    answer = ask(Performance("risk", "state", event_value="bad"), rows)

    assert answer["auc"]["risk"] == pytest.approx(metrics.roc_auc_score(rows.ill, rows.risk))
    assert sum(answer.tables["calibration"]["rows"].values()) == len(rows)
    assert "The event is state = bad." in answer.sentences and "end of their range" in answer.sentences[1]


@pytest.mark.parametrize(
    ("query", "column"), [(Performance("fitted", "ill"), "fitted"), (Performance("risk", "visits"), "visits")]
)
def test_invalid_values_are_an_error(query, column):
    with pytest.raises(RunError, match=f"'{column}' must be"):
        ask(query, make_rows(rows=40))


@pytest.mark.parametrize("query", [RISK, Performance("rate", "visits", family="poisson")], ids=["logistic", "poisson"])
def test_weights_count_as_repeated_rows(query):
    rows = make_rows(rows=100).assign(copies=np.arange(100) % 4)
    weighted = ask(query, rows, weight="copies")
    repeated = ask(query, rows.loc[rows.index.repeat(rows.copies)])

    assert read_measures(weighted) == pytest.approx(read_measures(repeated), rel=1e-7)
    np.testing.assert_allclose(weighted.tables["calibration"].values, repeated.tables["calibration"].values)


def test_visible_local_counts_are_rejected():
    with pytest.raises(HansaError, match="secure_sum"):
        ask(RISK, make_rows(rows=40), min_rows=5)


@pytest.mark.parametrize(
    "settings", [{"bands": 0}, {"bands": (0.5, 0.2)}, {"bands": (0.0, 0.5)}, {"family": "linear", "event_value": 1}]
)
def test_invalid_settings_are_rejected(settings):
    with pytest.raises(ConfigError, match=list(settings)[-1]):
        Performance("risk", **settings)
