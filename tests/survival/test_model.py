"""The survival loss and its risks, and the models that learners fit with it."""

import numpy as np
import pytest
from scipy.integrate import solve_ivp

import hansa as hs
from hansa.core.horizon import CENSORED, COMPETING, EVENT, Horizon
from hansa.errors import ConfigError
from hansa.export import to_onnx, to_xgboost
from hansa.learners import survival
from hansa.learners.boosting.encoding import encode_trees
from tests.export.onnx_runs import run_onnx
from tests.survival.patients import HORIZON, make_patients, predict, train, write_sites

EDGES = np.append(0, survival.WIDTHS.cumsum())
COMPETES = "&event_value=1&competing_value=2"


@pytest.mark.parametrize("horizon", [0.1, 1 / 3, 3652.5])
def test_follow_up_survives_float32(horizon):
    times = horizon * np.array([0.25, 1, 1, 1, 1e-9, 3, 3])
    endings = np.array([COMPETING, EVENT, CENSORED, COMPETING, COMPETING, EVENT, COMPETING])
    stored = Horizon(horizon).write(times, endings).astype(np.float32)

    read = Horizon(horizon, has_competing=True).read(stored)
    assert read.endings.tolist() == [*endings[:5], CENSORED, CENSORED]
    np.testing.assert_allclose(read.times, [0.25, 1, 1, 1, 0, 1, 1], atol=1e-6)


@pytest.mark.parametrize("causes", [1, 2])
def test_the_loss_is_that_of_a_poisson_regression_on_split_follow_up(causes):
    statsmodels = pytest.importorskip("statsmodels.api")
    rng = np.random.default_rng(0)
    times, endings = rng.uniform(0.001, 1, 200), rng.integers(causes + 1, size=200)
    target = Horizon(1.0).write(times, endings)

    # There is a row for each person and interval at risk, and its count is 1 in the interval of the event.
    people, intervals = np.nonzero(times[:, None] > EDGES[:-1])
    exposure = np.minimum(times[people], EDGES[intervals + 1]) - EDGES[intervals]
    is_last = times[people] <= EDGES[intervals + 1]
    models = [
        statsmodels.GLM(
            1.0 * (is_last & (endings[people] == cause + 1)),
            survival.CURVES.T[intervals],
            statsmodels.families.Poisson(),
            exposure=exposure,
        )
        for cause in range(causes)
    ]

    first, second = rng.normal(0, 0.5, (2, causes, 3))
    terms, other_terms = (survival.compute_terms(np.tile(point.ravel(), (200, 1)), target) for point in (first, second))
    by_cause = list(zip(models, first, second, strict=True))

    gain = sum(model.loglike(point) - model.loglike(other) for model, point, other in by_cause)
    assert other_terms.losses.sum() - terms.losses.sum() == pytest.approx(gain)
    np.testing.assert_allclose(-terms.gradients.sum(0), np.ravel([model.score(point) for model, point, _ in by_cause]))
    curvatures = [np.diag(model.hessian(point)) for model, point, _ in by_cause]
    np.testing.assert_allclose(-terms.hessians.sum(0), np.ravel(curvatures))


def test_the_risk_solves_the_equations_of_competing_hazards():
    outputs = np.random.default_rng(1).normal(size=(1, 6))
    hazards = np.exp(outputs.reshape(2, 3) @ survival.CURVES)

    def change(time, state):
        of_event, of_other = hazards[:, min(np.searchsorted(EDGES[1:], time), 9)]
        return [-(of_event + of_other) * state[0], of_event * state[0]]

    solved = solve_ivp(change, (0, 1), [1.0, 0.0], rtol=1e-9, atol=1e-11, max_step=0.005)
    assert survival.compute_risks(outputs).item() == pytest.approx(solved.y[1, -1], abs=1e-6)


@pytest.mark.slow
@pytest.mark.essential
@pytest.mark.parametrize(
    ("kind", "options", "choices", "max_error"),
    [
        ({"crosses": True}, "", {}, 0.04),  # a Cox model errs by 0.067
        ({"competes": True}, COMPETES, {}, 0.04),
        ({"competes": True}, COMPETES, {"model": "linear"}, 0.04),
        ({"competes": True}, COMPETES, {"private": True}, 0.06),
        ({}, "", {"private": True, "model": "trees"}, 0.08),
    ],
    ids=["crossing", "competing", "linear", "private", "private-trees"],
)
def test_predicted_risks_are_near_the_true_ones(tmp_path, kind, options, choices, max_error):
    table, _ = make_patients(3000, **kind)
    new, truth = make_patients(2000, seed=1, **kind)
    write_sites(tmp_path, table)

    risks = predict(train(tmp_path, f"&horizon={HORIZON}{options}", **choices), new)
    assert np.abs(risks - truth).mean() < max_error < np.abs(truth.mean() - truth).mean()


def make_arrays(competes):
    table, _ = make_patients(300, competes=competes)
    x = ((table[["age", "surgery", "weight"]] - [62, 0, 78]) / [11, 1, 14]).to_numpy(np.float32)
    y = Horizon(HORIZON if competes else np.inf).write(table.time.to_numpy(), table.event.to_numpy())
    return x, y, hs.data.arrays(x, y).partition(hs.data.IID(), parties=3)


def test_a_plan_without_a_horizon_gets_one_that_the_follow_up_supports():
    _, y, data = make_arrays(competes=False)
    run = hs.simulate(hs.Plan(hs.FederatedGBDT(rounds=2), hs.learners.BoostedTrees("survival")), data)

    horizon = run.plan.learner.get_horizon(run.params).time
    assert 0.12 < (np.abs(y) >= horizon).mean() < 0.35


@pytest.mark.parametrize("competes", [False, True])
@pytest.mark.parametrize(
    "protocol", [hs.FederatedGBDT(rounds=4), hs.FedAvg(rounds=3, cohort=3)], ids=["trees", "linear"]
)
def test_an_onnx_file_predicts_the_same_risks(protocol, competes):
    x, _, data = make_arrays(competes)
    kind = hs.learners.BoostedTrees if isinstance(protocol, hs.FederatedGBDT) else hs.learners.Linear
    learner = kind(loss="survival", horizon=HORIZON, competing_event=competes)
    params = hs.simulate(hs.Plan(protocol, learner), data).params

    risks = np.ravel(learner.predict(params, x))
    assert risks.std() > 0
    np.testing.assert_allclose(run_onnx(to_onnx(learner, params, (3,)), x).ravel(), risks, atol=1e-6)
    if kind is hs.learners.BoostedTrees:
        with pytest.raises(ConfigError, match="onnx"):
            to_xgboost(learner, params)


def test_a_stored_cox_model_keeps_its_hazard_ratios_under_the_survival_loss():
    x, y, _ = make_arrays(competes=False)
    trees = hs.learners.GradientBoosting(rounds=3, loss="cox").train(x, y)
    learner = hs.learners.BoostedTrees("survival")

    assert learner.get_horizon(encode_trees(trees)) is None
    np.testing.assert_allclose(learner.predict(encode_trees(trees), x), np.exp(trees.scores(x)[:, 0]))
