"""With default settings, both vertical regressions give the fit of the joined table, or say that they do not."""

import csv

import numpy as np
import pytest
from sklearn.linear_model import LinearRegression, PoissonRegressor, Ridge

import hansa as hs
from hansa.data import sources
from hansa.errors import ConfigError
from hansa.simulation.simulate import try_simulate
from hansa.testing import laws
from hansa.vertical.linear import target_noise
from tests.vertical.linear.default_fits import BOTH, he, mpc, predict, read_coefficients, split, train, unpenalized


def make_table(kind, rows=160):
    rng = np.random.default_rng(3)
    x = rng.normal(size=(rows, 5))
    if kind == "correlated":
        x[:, 1] = x[:, 0] + 0.01 * x[:, 1]
        x[:, 2] = x[:, 0] + 0.15 * x[:, 2]
        x[:, 4] = x[:, 3] + 0.15 * x[:, 4]
    if kind == "skewed":
        x = np.exp(1.5 * x)
    if kind == "outlier":
        x[0, 3] = 1e4
    if kind == "one-hot":
        x[:, 2:] = np.eye(3)[rng.choice(3, rows, p=[0.8, 0.15, 0.05])]
    if kind == "constant":
        x[:, 1], x[:, 4] = 0.1, 1e9 + 0.1
    y = x @ [2.0, 1.0, -1.5, 0.5, 1.0 * (kind != "constant")] + rng.normal(size=rows) + 3
    if kind == "units":
        x, y = x * [1e-15, 1e9, 1, 1e3, 1e-6] + [0, 0, 1.7e9, 0, 0], y * 1e9 + 1e18
    return x, y


@pytest.mark.slow
@BOTH
@pytest.mark.parametrize(
    ("kind", "layout"),
    [
        ("units", {}),
        ("correlated", {"hosts": 2}),
        ("skewed", {"guest": 0}),
        ("outlier", {}),
        ("one-hot", {}),
        ("constant", {}),
    ],
)
def test_linear_fit_is_least_squares(make, kind, layout):
    x, y = make_table(kind)
    data = split(x, y, **layout)
    run, scale = train(unpenalized(make, family="linear"), data), np.where(np.ptp(x, axis=0) > 0, x.std(axis=0), np.inf)
    z = (x - x[0]) / scale
    pooled = LinearRegression(tol=1e-9).fit(z, y)
    coefficients, intercept = read_coefficients(run)
    np.testing.assert_allclose(x @ coefficients + intercept, pooled.predict(z), atol=2e-3 * y.std())
    np.testing.assert_allclose(predict(run, data), pooled.predict(z), atol=2e-3 * y.std())
    np.testing.assert_allclose(coefficients * x.std(axis=0), pooled.coef_, atol=0.01 * np.abs(pooled.coef_).max())
    assert run.results["guest"].fit.converged and "fit:" not in run.summary()


@pytest.mark.slow
@BOTH
@pytest.mark.parametrize("family", ["linear", "logistic", "poisson"])
def test_weight_two_equals_a_duplicated_row(make, family):
    rng = np.random.default_rng(0)
    x, counts = rng.normal(size=(100, 2)), rng.integers(0, 4, 100)
    score = x @ [0.7, -0.5] + counts * x[:, 1] / 4
    y = {"linear": score, "logistic": (score > rng.logistic(size=100)) * 1, "poisson": rng.poisson(np.exp(score)) * 1.0}
    protocol, rows = make(family=family, **({"epochs": 50} if make is mpc else {})), np.repeat(np.arange(100), counts)
    weighted = train(protocol, split(x, y[family], 1, counts))
    duplicated = train(protocol, split(x[rows], y[family][rows], 1))
    np.testing.assert_allclose(
        np.append(*read_coefficients(weighted)), np.append(*read_coefficients(duplicated)), atol=0.02
    )


@pytest.mark.slow
@BOTH
@pytest.mark.parametrize(
    ("setting", "rate", "options"),
    [("exposure", 0.2, {"standardize": "party"}), ("offset", 1e13, {})],
)
def test_poisson_rates_use_the_exposure(make, setting, rate, options):
    rng = np.random.default_rng(0)
    treated, age = rng.integers(0, 2, 200), rng.normal(50, 10, 200)
    years = rng.uniform(0.5, 2, 200) * (1 + 2 * treated)
    y = rng.poisson(years * rate * 0.5**treated * np.exp((age - 50) / 20)) * 1.0
    x = np.column_stack([years if setting == "exposure" else np.log(years), age, treated])
    data = split(x, y, **options)
    run = train(unpenalized(make, family="poisson", **{setting: "c0"}), data)
    pooled = PoissonRegressor(alpha=0, solver="newton-cholesky", tol=1e-9).fit(x[:, 1:], y / years / rate, years)
    coefficients, intercept = read_coefficients(run)
    np.testing.assert_allclose(coefficients, [1, *pooled.coef_], rtol=0.02)
    assert intercept == pytest.approx(pooled.intercept_ + np.log(rate), abs=0.03)
    np.testing.assert_allclose(predict(run, data), pooled.predict(x[:, 1:]) * years * rate, rtol=0.02)


@pytest.mark.slow
@BOTH
def test_poisson_fit_with_skewed_columns(make):
    rng = np.random.default_rng(1)
    x = np.exp(rng.normal(size=(200, 4)))
    y = rng.poisson(np.exp(x @ [0.15, -0.2, 0.2, 0.05])) * 1.0
    pooled = PoissonRegressor(alpha=0, solver="newton-cholesky", tol=1e-9).fit(x, y)
    actual = np.append(*read_coefficients(train(unpenalized(make, family="poisson"), split(x, y))))
    np.testing.assert_allclose(actual, [*pooled.coef_, pooled.intercept_], atol=0.01)


@pytest.mark.slow
@pytest.mark.parametrize("protocol", [he(family="linear", evaluate_every=2, test=0.2), mpc(family="linear", epochs=6)])
def test_default_solvers_resume_with_row_weights(protocol):
    data = split(*make_table("plain", 40), weights=1 + np.arange(40) % 3)
    laws.survives_state_loss(hs.Plan(protocol), data)
    laws.survives_network_partitions(hs.Plan(protocol), data, cuts=(5, 6), atol=5e-3)


@pytest.mark.slow
@BOTH
def test_ridge_with_an_offset(make):
    x, y = make_table("plain")
    run, z = train(make(family="linear", l2=0.3, offset="c1"), split(x, y)), np.delete(x / x.std(axis=0), 1, axis=1)
    np.testing.assert_allclose(
        predict(run, split(x, y)), Ridge(0.3 * len(y)).fit(z, y - x[:, 1]).predict(z) + x[:, 1], atol=0.01
    )


@pytest.mark.slow
def test_coefficients_undo_a_codebook_scale(tmp_path):
    x, y = make_table("plain")
    x = x * 100 + 500
    np.savetxt(
        tmp_path / "g.csv",
        np.column_stack([np.arange(len(y)), x[:, 0], y]),
        "%.10g",
        ",",
        header="id,c0,y",
        comments="",
    )
    guest = sources.csv(tmp_path / "g.csv", target="y", ids="id", codebook={"c0": {"mean": 400.0, "deviation": 50.0}})
    train(mpc(family="linear", ridge=0.0), split(x, y, 1) | {"guest": guest}, folder=tmp_path / "run")
    rows, pooled = (
        csv.DictReader((tmp_path / "run/result-guest.csv").read_text().splitlines()),
        LinearRegression().fit(x, y),
    )
    actual = {row["column"]: float(row["coefficient"]) for row in rows}
    assert actual == pytest.approx({"c0": pooled.coef_[0], "(intercept)": pooled.intercept_}, rel=5e-3)


@pytest.mark.slow
@pytest.mark.parametrize(
    "protocol",
    [
        he(family="linear", epochs=2),
        he(family="linear", epochs=4, optimizer=hs.SGD(0.1)),
        mpc(family="linear", epochs=8),
        mpc(family="linear", epochs=8, learning_rate=0.05),
    ],
)
def test_non_convergence_is_reported(protocol, tmp_path):
    run = train(protocol, split(*make_table("correlated")), folder=tmp_path / "run")
    assert not any(run.results[name].table()["converged"].any() for name in ("guest", "host0"))
    for text in (
        run.summary(),
        *((tmp_path / "run" / name).read_text() for name in ("report.html", "result-guest.csv")),
    ):
        assert "not converged" in text and "raise epochs" in text


def test_noise_on_few_rows_is_reported(monkeypatch):
    async def pinned_key(*arguments):
        return bytes(32)

    monkeypatch.setattr(target_noise, "derive_noise_key", pinned_key)
    x = np.random.default_rng(0).normal(size=(40, 12))
    assert "noise that protects the targets has 0.2 of" in train(mpc(epochs=2), split(x, np.arange(40) % 2)).summary()


def test_unsupported_weights_and_offsets_are_rejected():
    x, y = make_table("plain", 30)
    host = hs.data.arrays(x, None, ids=np.arange(30), weights=np.arange(30))
    for protocol, data, error in (
        (mpc(family="linear", encryption="toy"), split(x, y, weights=np.arange(30)), "row weights need a dealer"),
        (mpc(family="linear"), split(x, y, weights=1.0 * (np.arange(30) < 3)), "too few weighted rows"),
        (mpc(family="linear"), split(x, y) | {"host": host}, "move weight= to the guest"),
        (mpc(family="linear", offset="c3"), split(x, y), "not among the guest's"),
        (mpc(family="poisson", exposure="c0"), split(x, np.abs(y)), "exposure must be positive"),
    ):
        run = try_simulate(hs.Plan(protocol), data)
        assert error in str(run.error) and not any(record.round for record in run.history)
    for settings in (
        {"exposure": "a"},
        {"offset": "a", "classes": 3},
        {"family": "poisson", "exposure": "a", "offset": "b"},
    ):
        with pytest.raises(ConfigError, match=r"exposure|offset"):
            mpc(**settings)
