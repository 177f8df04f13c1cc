"""The main personalized, asynchronous, hierarchical and decentralized methods give results that are known independently."""

import numpy as np
import pytest

import hansa as hs
from hansa.decentralized import DecentralizedSGD, Ring
from hansa.horizontal import FedBuff, Hierarchical
from hansa.simulation.engine.network import Device, Devices
from hansa.testing import LeastSquares, SmallData, regression

pytestmark = pytest.mark.slow

SIZES = (40, 12, 25, 9, 16)
RATE = 0.1
ONE_STEP = LeastSquares(hs.SGD(RATE), batch_size=max(SIZES), epochs=1)


def train(protocol, data, learner=ONE_STEP, **settings):
    """Return the run under the plain mean, because the comparisons are finer than a secure sum's rounding."""
    return hs.simulate(hs.Plan(protocol, learner, hs.mean()), data, progress=False, **settings)


def fit_pooled(data):
    from sklearn.linear_model import LinearRegression

    x, y = (np.concatenate(arrays) for arrays in zip(*data.arrays, strict=True))
    return LinearRegression(fit_intercept=False).fit(x, y).coef_


def test_ditto_equals_ridge_regression_around_the_pooled_fit():
    from sklearn.linear_model import Ridge

    data = regression(SIZES)
    run = train(hs.Ditto(rounds=300, lam=0.7), data)

    pooled = fit_pooled(data)
    for name, (x, y) in zip(data.names, data.arrays, strict=True):
        offset = Ridge(alpha=0.7 * len(y), fit_intercept=False).fit(x, y - x @ pooled).coef_
        np.testing.assert_allclose(run.personal(name).flat, pooled + offset, atol=1e-6)


def test_fedbuff_is_fedavg_without_staleness_and_finds_the_pooled_fit_with_it():
    data = regression(SIZES)
    synchronous = train(hs.FedAvg(rounds=5), data)
    np.testing.assert_allclose(train(FedBuff(rounds=5, buffer_size=5), data).params.flat, synchronous.params.flat)

    # Without noise, all parties have the same optimum, so the order in which they answer cannot matter.
    noiseless = SmallData([(x, x @ [1.0, -2.0, 0.5]) for x, _ in data.arrays])
    speeds = {name: Device(examples_per_second=100.0 / (1 + index)) for index, name in enumerate(noiseless.names)}
    run = train(FedBuff(rounds=400), noiseless, devices=Devices(named=speeds))

    assert max(record.metrics.get("staleness_max", 0) for record in run.history) >= 3
    np.testing.assert_allclose(run.params.flat, fit_pooled(noiseless), atol=1e-6)


def test_hierarchy_averages_the_fedavg_models_of_its_regions():
    data = regression(SIZES)
    regions = {"east": (0, 1, 2), "west": (3, 4)}
    edges = {edge: tuple(data.names[index] for index in indices) for edge, indices in regions.items()}

    models = []
    for indices in regions.values():
        regional = SmallData([data.arrays[index] for index in indices])
        models.append(train(hs.FedAvg(rounds=4), regional).params.flat)
    rows = [sum(SIZES[index] for index in indices) for indices in regions.values()]

    one_round = train(Hierarchical(rounds=1, edges=edges, edge_rounds=4), data)
    np.testing.assert_allclose(one_round.params.flat, np.average(models, axis=0, weights=rows))
    np.testing.assert_allclose(train(Hierarchical(rounds=200, edges=edges), data).params.flat, fit_pooled(data))


def test_d_psgd_is_gradient_descent_on_the_losses_plus_a_penalty_on_disagreement():
    """The identity is in Yuan, Ling and Yin, "On the Convergence of Decentralized Gradient Descent", 2016."""
    torch = pytest.importorskip("torch")
    data = regression(SIZES)
    first, last = (train(DecentralizedSGD(rounds=rounds, topology=Ring()), data) for rounds in (1, 11))

    models = torch.tensor(np.array([first.results[name].flat for name in data.names]), requires_grad=True)
    optimizer = torch.optim.SGD([models], lr=RATE)
    for _ in range(10):
        errors = [torch.tensor(x) @ model - torch.tensor(y) for model, (x, y) in zip(models, data.arrays, strict=True)]
        losses = sum(error.square().mean() / 2 for error in errors)
        disagreement = (models - models.roll(1, 0)).square().sum() / 3  # each edge of the ring has the weight 1 / 3

        optimizer.zero_grad()
        (losses + disagreement / (2 * RATE)).backward()
        optimizer.step()

    np.testing.assert_allclose([last.results[name].flat for name in data.names], models.detach(), atol=1e-9)
