"""Noise on the targets stops lattice attacks on a host's gradients and weights, and vanishes for large tables."""

import numpy as np
import pytest
from scipy.optimize import nnls

import hansa as hs
from hansa.attacks import lattice_attack
from hansa.vertical import MPCRegression, VerticalRegression
from hansa.vertical.linear import he_regression
from hansa.vertical.linear import target_noise as noise_module
from hansa.vertical.linear.design import encode_features
from hansa.vertical.linear.target_noise import calibrate_noise

ROWS, FEATURES = 60, 12
HE = {"epochs": 1, "test": 0.0, "optimizer": hs.SGD(1.0), "scheme": "okamoto-uchiyama", "security_level": "toy"}


def tables(hosts=1):
    rng, ids = np.random.default_rng(1), np.arange(ROWS)
    y, x = (rng.random(ROWS) < 0.3).astype(int), rng.normal(size=(ROWS, FEATURES))
    columns = {f"host-{i}": hs.data.arrays(part, None, ids=ids) for i, part in enumerate(np.split(x, hosts, axis=1))}
    return {"guest": hs.data.arrays(rng.normal(size=(ROWS, 2)), y, ids=ids), "host": hs.data.Columns(columns)}, x, y


@pytest.mark.slow
@pytest.mark.parametrize("family", ["logistic", "exponential"])
def test_lattice_attack_succeeds_only_without_noise(family, monkeypatch):
    pytest.importorskip("fpylll")
    protocol = VerticalRegression(family=family, **HE)

    def recovers_labels():
        data, _, y = tables()
        part = hs.simulate(hs.Plan(protocol), data).results["host-0"]
        rows = part.alignment.rows.array
        columns = encode_features(part, data["host"].table(0).x[rows])
        guess = lattice_attack(columns, part.weights.array * 2 * ROWS * 2**12, block_size=10)
        return guess is not None and (guess == y[rows]).all()

    assert not recovers_labels()
    monkeypatch.setattr(noise_module, "calibrate_noise", lambda *arguments: 0.0)
    assert recovers_labels()


@pytest.mark.parametrize("protocol", [VerticalRegression(**HE), MPCRegression(epochs=1, test=0.0)])
def test_noise_counts_the_features_of_all_hosts(protocol, monkeypatch):
    calls = []
    monkeypatch.setattr(noise_module, "calibrate_noise", lambda targets, *sizes: calls.append(sizes) or 0.0)
    hs.simulate(hs.Plan(protocol), tables(hosts=3)[0])
    assert calls == [(ROWS, FEATURES)]


@pytest.mark.parametrize("frequencies", [(0.5, 0.5), (0.98, 0.02), (0.5, 0.3, 0.2)])
def test_channel_capacity_is_half_of_the_entropy(frequencies):
    y = np.repeat(np.arange(len(frequencies)), np.rint(np.multiply(frequencies, 1000)).astype(int))
    targets = y.astype(float) if len(frequencies) == 2 else np.eye(3)[y]
    sigma = calibrate_noise(targets, 200, 16)
    capacity = np.sum(16 / 2 * np.log2(1 + targets.var(axis=0) / sigma**2))
    assert capacity == pytest.approx(-200 * np.dot(frequencies, np.log2(frequencies)) / 2)


def test_large_tables_and_constant_targets_get_no_noise():
    assert calibrate_noise(np.arange(100_000) % 2, 100_000, 10) == calibrate_noise(np.ones(9), 9, 3) == 0
    assert calibrate_noise(np.arange(9) % 2, 9, 0) == 0  # hosts without features


@pytest.mark.slow
def test_exponential_gradients_of_all_epochs_do_not_determine_labels(monkeypatch):
    """The strongest case: the guest has no features, and the host is told the intercept."""
    rng, ids, steps = np.random.default_rng(1), np.arange(80), []
    x, y = rng.normal(size=(80, 8)), rng.integers(0, 2, 80)
    data = {"guest": hs.data.arrays(x[:, :0], y, ids=ids), "host": hs.data.arrays(x, None, ids=ids)}
    apply_step = he_regression.apply_step

    def record(protocol, part, gradient, *rest):
        steps.append((part.weights.array, gradient.copy()))
        return apply_step(protocol, part, gradient, *rest)

    async def pinned_key(*arguments):
        return bytes(32)

    def attack():
        steps.clear()
        protocol = VerticalRegression(family="exponential", test=0.0, scheme="okamoto-uchiyama", security_level="toy")
        part = hs.simulate(hs.Plan(protocol), data).results["host"]
        rows = part.alignment.rows.array
        columns = encode_features(part, data["host"].x[rows]) / 2**12
        guest, host = ([step for step in steps if len(step[0]) == size] for size in (1, 8))
        factors = [np.exp((columns @ w + b) / 2) for (w, _), (b, _) in zip(host, guest, strict=True)]
        equations = np.vstack([np.hstack([columns.T * factor, -columns.T / factor]) for factor in factors])
        solution = nnls(equations / 80, np.concatenate([gradient for _, gradient in host]), maxiter=10**5)[0]
        return ((solution[80:] > solution[:80]) == y[rows]).mean()

    monkeypatch.setattr(he_regression, "apply_step", record)
    monkeypatch.setattr(noise_module, "derive_noise_key", pinned_key)
    assert attack() < 0.75
    monkeypatch.setattr(
        he_regression, "draw_target_noise", lambda me, y, *sizes, epoch=0: noise_module.draw_target_noise(me, y, 80, 8)
    )
    assert attack() > 0.95  # noise that is fixed and calibrated for one epoch
