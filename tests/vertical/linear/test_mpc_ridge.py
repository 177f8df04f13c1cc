"""At its defaults, MPC regression gives scikit-learn's penalized fit, also on awkward tables."""

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa.errors import HansaError
from hansa.vertical import MPCRegression
from tests.vertical.linear.default_fits import fit_joined, he, mpc, read_coefficients, split, train, unpenalized

ROWS = 600
TABLES = ("rare_levels", "separated", "collinear", "huge_scales", "outlier", "rare_outcome", "weighted")


def draw_table(kind, family, rows=ROWS):
    """Return the features, targets and row weights. Each half of the features has two numbers and twelve indicators."""
    rng = np.random.default_rng(0)
    levels = np.where(rng.random((2, rows)) < 30 / rows, rng.integers(1, 12, (2, rows)), 0)
    x = np.hstack([np.hstack([rng.normal(size=(rows, 2)), np.eye(12)[column]]) for column in levels])

    score = (x[:, 0] + x[:, 14]) / 2 - (4.5 if kind == "rare_outcome" else 1)
    y = score if kind == "separated" else score + rng.logistic(size=rows)
    if family == "logistic":
        y = (y > 0).astype(int)
    elif family == "poisson":
        y = rng.poisson(np.exp(score)).astype(float)

    if kind == "collinear":  # both parties know a number and a category
        x[:, 15] = 3 * x[:, 0]
        x[:, 16:] = x[:, 2:14]
    elif kind == "huge_scales":
        x *= np.logspace(-12, 12, x.shape[1])
    elif kind == "outlier":
        x[0, 14] = 1e4

    weights = rng.lognormal(sigma=2, size=rows) * (rng.random(rows) < 0.9) if kind == "weighted" else None
    return x, y, weights


def simulate_defaults(data, **settings):
    return hs.simulate(hs.Plan(mpc(**settings)), data)


def check_fit(run, x, expected):
    coefficients, intercept = read_coefficients(run)
    assert run.results["guest"].fit.converged
    np.testing.assert_allclose(x @ coefficients + intercept, expected, atol=0.03, rtol=0.01)


@pytest.mark.slow
@pytest.mark.parametrize("family", ["logistic", "linear"])
@pytest.mark.parametrize("kind", TABLES)
def test_defaults_equal_scikit_learn(kind, family, exact_targets):
    x, y, weights = draw_table(kind, family)
    run = simulate_defaults(split(x, y, guest=14, weights=weights), family=family)

    check_fit(run, x, fit_joined(family, x, y, weights))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("family", "hosts", "settings"),
    [
        ("poisson", 1, {"ridge": 1.0}),
        ("logistic", 3, {"ridge": 1.0}),
        ("logistic", 1, {"ridge": 1e5}),
        ("linear", 1, {"ridge": 10.0, "l2": 0.1}),
        ("linear", 1, {"ridge": 100.0, "learning_rate": 0.5}),
        ("logistic", 1, {"ridge": 100.0, "l1": 1e-6}),
    ],
)
def test_every_solver_applies_the_penalty(family, hosts, settings):
    x, y, _ = draw_table("rare_levels", family)
    run = simulate_defaults(split(x, y, guest=14, hosts=hosts), family=family, **settings)

    check_fit(run, x, fit_joined(family, x, y, ridge=settings["ridge"] + ROWS * settings.get("l2", 0)))


@pytest.mark.slow
@pytest.mark.parametrize("family", ["logistic", "linear"])
def test_two_parties_apply_the_penalty_without_a_dealer(family):
    x, y, _ = draw_table("rare_levels", family, rows=60)
    x = x[:, [0, 2, 14, 16]]
    run = simulate_defaults(split(x, y), family=family, ridge=10.0, encryption="toy")

    check_fit(run, x, fit_joined(family, x, y, ridge=10.0))
    assert "ridge = 10 shrinks" in run.results["host0"].table()["note"][0]


@pytest.mark.slow
def test_the_labels_give_the_classes_even_if_some_are_rare_or_not_shared(tmp_path):
    x, score, _ = draw_table("rare_levels", "linear")
    x = x[:, [0, 1, 2, 3, 14, 17]]
    grades = np.array(["b", "d", "e"])[np.digitize(score, [-2, 0])]
    grades[:2] = ["a", "c"]
    table = pd.DataFrame(x).add_prefix("x")
    table.iloc[:, :4].assign(grade=grades).to_csv(tmp_path / "bank.csv", index_label="id")
    table.iloc[1:, 4:].to_csv(tmp_path / "shop.csv", index_label="id")

    guest = hs.data.load(f"csv:{tmp_path}/bank.csv?ids=id&target=grade")
    run = simulate_defaults({"guest": guest, "host": hs.data.load(f"csv:{tmp_path}/shop.csv?ids=id")})

    bank, shop = (part.table() for _, part in sorted(run.results.items()) if part is not None)
    assert bank["converged"].all()
    assert bank["coefficient_a"][-1] < -8
    for index, grade in enumerate("bcde", start=1):
        *own, intercept = bank[f"coefficient_{grade}"]
        scores = x[1:] @ [*own, *shop[f"coefficient_{index}"]] + intercept
        np.testing.assert_allclose(scores, fit_joined("logistic", x[1:], grades[1:] == grade), atol=0.03)


def test_a_number_is_not_taken_for_classes():
    x, y, _ = draw_table("rare_levels", "linear", rows=60)

    with pytest.raises(HansaError, match="family = 'linear'"):
        simulate_defaults(split(x, y))


@pytest.mark.parametrize(
    ("settings", "ridge", "infers"),
    [({}, 1, True), ({"family": "linear"}, 1, False), ({"l1": 0.1}, 0, True), ({"l2": 0.1, "classes": 3}, 0, False)],
)
def test_the_defaults_fill_only_what_the_plan_leaves_open(settings, ridge, infers):
    protocol = hs.Plan(MPCRegression(**settings)).protocol

    assert (protocol.ridge, protocol.infers_classes) == (ridge, infers)


@pytest.mark.slow
@pytest.mark.parametrize("make", [mpc, he])
def test_an_unpenalized_fit_names_a_value_that_mends_it(make):
    x, y, _ = draw_table("separated", "logistic", rows=100)
    data = split(x[:, [0, 1, 14]], y)

    summary = " ".join(train(unpenalized(make), data).summary().split())
    name, value = ("ridge", 1) if make is mpc else ("l2", 0.01)
    assert f"set {name} = {value}" in summary
    assert train(make(**{name: value}), data).results["guest"].fit.converged
