"""Vertical logistic regression minimizes the log loss: it equals statsmodels and scikit-learn, or says why it cannot."""

import numpy as np
import pytest
import statsmodels.api as sm
from scipy.special import expit
from sklearn.linear_model import LogisticRegression

import hansa as hs
from hansa.testing import laws
from tests.vertical.linear.default_fits import BOTH, he, mpc, predict, read_coefficients, split, train, unpenalized

pytestmark = pytest.mark.slow


def no_dealer(**settings):
    return mpc(encryption="toy", **settings)


def make_table(kind, rows):
    rng = np.random.default_rng(0)
    x = rng.normal(size=(rows, 3))
    intercept = -2.0
    coefficients = [0.7, -0.5, 1.0]
    if kind == "rare flag":
        x[:, 2] = rng.random(rows) < 0.05
        coefficients[2] = 3.0
    if kind == "skewed":
        x[:, 1:] = np.exp(2 * x[:, 1:])
    if kind == "outlier":
        x[0, 2] = 2000
    if kind == "unbalanced":
        intercept = -5.0
    return x, (rng.random(rows) < expit(x @ coefficients + intercept)).astype(int)


def fit_statsmodels(x, y, **options):
    """Return the coefficients with the intercept last."""
    with np.errstate(over="ignore"):
        return sm.GLM(y, sm.add_constant(x, prepend=False), sm.families.Binomial(), **options).fit().params


@pytest.mark.filterwarnings("ignore::statsmodels.tools.sm_exceptions.PerfectSeparationWarning")
@pytest.mark.parametrize(
    ("make", "kind", "rows", "hosts"),
    [
        (mpc, "rare flag", 600, 2),
        (mpc, "skewed", 600, 1),
        (mpc, "unbalanced", 2500, 1),
        (mpc, "outlier", 600, 2),
        (he, "rare flag", 300, 2),
        (he, "skewed", 300, 1),
        (he, "unbalanced", 1200, 1),
        (no_dealer, "skewed", 100, 1),
    ],
)
def test_coefficients_and_probabilities_equal_statsmodels(make, kind, rows, hosts):
    x, y = make_table(kind, rows)
    data = split(x, y, guest=1, hosts=hosts)
    run = train(unpenalized(make), data)
    expected = fit_statsmodels(x, y)

    np.testing.assert_allclose(np.append(*read_coefficients(run)), expected, rtol=0.005)
    np.testing.assert_allclose(predict(run, data), expit(x @ expected[:-1] + expected[-1]), atol=2e-3)
    assert run.results["guest"].fit.converged and "fit:" not in run.summary()


@BOTH
def test_weights_and_offset_equal_statsmodels(make):
    x, y = make_table("rare flag", 300)
    weights = np.random.default_rng(1).exponential(size=len(y)) * (1 + 2 * y)
    run = train(unpenalized(make, offset="c0"), split(x, y, weights=weights))
    expected = fit_statsmodels(x[:, 1:], y, offset=x[:, 0], freq_weights=weights)
    np.testing.assert_allclose(np.append(*read_coefficients(run)), [1, *expected], rtol=0.005)


@BOTH
@pytest.mark.parametrize("l2", [0.01, 30.0])
def test_one_vs_rest_ridge_equals_scikit_learn(make, l2):
    x, y = make_table("rare flag", 300)
    y = np.where(y == 0, x[:, 1] > np.random.default_rng(1).logistic(size=len(y)), 2)
    run = train(make(classes=3, l2=l2), split(x, y))
    actual = np.hstack([run.results[name].weights.array for name in ("host0", "guest")])

    z = ((x - x.mean(axis=0)) / x.std(axis=0))[:, [2, 0, 1]]
    for label in range(3):
        pooled = LogisticRegression(alpha=l2 * len(y), tol=1e-10).fit(z, y == label)
        np.testing.assert_allclose(actual[label], [*pooled.coef_[0], *pooled.intercept_], rtol=0.005, atol=2e-4)
    assert run.results["guest"].fit.converged


@pytest.mark.parametrize("rows", [300, 2000])
def test_lasso_on_shares_meets_the_optimality_conditions(rows):
    """The gradient is -l1 times the sign of a nonzero weight, and at most l1 in magnitude for a weight of 0."""
    x, y = make_table("rare flag", rows)
    x = np.column_stack([x, np.arange(rows) % 2])
    run = train(mpc(l1=0.03), split(x, y))
    coefficients, intercept = read_coefficients(run)

    z = (x - x.mean(axis=0)) / x.std(axis=0)
    gradient = z.T @ (expit(x @ coefficients + intercept) - y) / rows
    np.testing.assert_allclose(gradient[:3], -0.03 * np.sign(coefficients[:3]), atol=2e-4)
    assert coefficients[3] == 0 and abs(gradient[3]) < 0.03
    assert run.results["guest"].fit.converged


@pytest.mark.parametrize("make", [mpc, he])
@pytest.mark.parametrize("is_complete", [False, True])
def test_separation_is_reported(make, is_complete):
    x, y = make_table("rare flag", 300)
    y = (x[:, 0] > x[:, 1]).astype(int) if is_complete else np.where(x[:, 2] == 1, 0, y)
    run = train(unpenalized(make), split(x, y))

    assert not run.results["host0"].fit.converged
    assert "separate the classes" in run.summary() and ("set l2" if make is he else "set ridge") in run.summary()
    assert train(make(l2=0.01), split(x, y)).results["guest"].fit.converged


def test_too_few_epochs_are_reported():
    run = train(mpc(epochs=4), split(*make_table("skewed", 300)))
    assert "not converged after 4 epochs" in run.summary()


@pytest.mark.parametrize("make", [mpc, he, no_dealer])
def test_solver_resumes(make):
    laws.survives_state_loss(hs.Plan(make(epochs=3)), split(*make_table("plain", 40)))
