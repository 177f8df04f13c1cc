"""Trains both vertical regressions with their default settings, and reads the fit."""

import numpy as np
import pytest
from sklearn.linear_model import LogisticRegression, PoissonRegressor, Ridge

import hansa as hs
from hansa.vertical import JointPrediction, MPCRegression, VerticalRegression


def he(**settings):
    scheme = "paillier" if settings.get("family") in ("poisson", "exponential") else "okamoto-uchiyama"
    return VerticalRegression(**{"test": 0.0, "security_level": "toy", "scheme": scheme, **settings})


def mpc(**settings):
    return MPCRegression(**{"test": 0.0, **settings})


def unpenalized(make, **settings):
    """Return a protocol without a penalty. Only the regression on shares has one by default."""
    return make(**settings) if make is he else make(ridge=0.0, **settings)


BOTH = pytest.mark.parametrize("make", [he, mpc])


def split(x, y, guest=2, weights=None, hosts=1, **options):
    ids, names = np.arange(len(x)), np.array([f"c{j}" for j in range(x.shape[1])])

    def table(columns, y=None, weights=None):
        return hs.data.arrays(x[:, columns], y, ids=ids, weights=weights, features=names[columns].tolist(), **options)

    blocks = np.array_split(np.arange(guest, x.shape[1]), hosts)
    host_tables = hs.data.Columns({f"host{i}": table(block) for i, block in enumerate(blocks)})
    return {"guest": table(np.arange(guest), y, weights), "host": host_tables}


def train(protocol, data, **options):
    return hs.simulate(hs.Plan(protocol), data, **options)


def read_coefficients(run):
    """Return the coefficients in column order, and the intercept."""
    tables = [part.table() for _, part in sorted(run.results.items()) if part is not None]
    values = {name: value for t in tables for name, value in zip(t["column"], t["coefficient"], strict=True)}
    intercept = values.pop("(intercept)")
    return np.array([*values.values()]), intercept


def predict(run, data):
    plan = hs.Plan(JointPrediction(), inputs={"model": "run:model"})
    result = hs.simulate(plan, data, inputs={"model": run}).results["guest"]
    return result.values.array[np.argsort(result.rows.array)]


def fit_joined(family, x, y, weights=None, ridge=1.0):
    """Return scikit-learn's linear predictor of each row."""
    weights = np.ones(len(x)) if weights is None else weights / weights.mean()
    centered = x - np.average(x, axis=0, weights=weights)
    deviations = np.sqrt(np.average(centered**2, axis=0, weights=weights))
    scales = np.where([len(set(column)) == 2 for column in x.T], np.ptp(x, axis=0), deviations)
    scaled = centered / np.where(scales > 0, scales, 1)

    exact = {"solver": "newton-cholesky", "tol": 1e-9}
    if family == "logistic":
        model = LogisticRegression(alpha=ridge, **exact)
    elif family == "poisson":
        model = PoissonRegressor(alpha=ridge * np.average(y, weights=weights) / len(x), **exact)
    else:
        model = Ridge(alpha=ridge)

    model.fit(scaled, y, sample_weight=weights)
    return scaled @ model.coef_.ravel() + model.intercept_
