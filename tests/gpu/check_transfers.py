"""The data, the updates and their sum stay on the device, and what it computes on them equals NumPy's result."""

import gc

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import Subset, TensorDataset

import hansa as hs
from hansa import _noise
from hansa.aggregation.secure.fixed_point import FixedPoint
from hansa.aggregation.secure.update_encoding import encode_update, sum_encoded_updates
from hansa.client.round_spec import PrivateSpec
from hansa.client.torch import noise
from hansa.client.torch.private_round import PrivateRound
from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.core.tensor import Dense, Tensor
from hansa.learners import DPSGDConfig, Torch
from hansa.learners.torch.engines import device_rows
from hansa.learners.torch.engines.device_rows import DeviceRows, make_rows
from hansa.privacy.secure_sampling import add_gaussian_noise
from tests.gpu.device import DEVICE, count_transfers, needs_float64
from tests.gpu.runs import simulate

pytestmark = needs_float64

KEY = bytes(range(32))
PARTIES = 6
WIDTH = 500
X = np.random.default_rng(0).normal(size=(PARTIES * 40, WIDTH)).astype(np.float32)
Y = (X[:, 0] > 0).astype(np.int64)
MODEL_BYTES = 4 * WIDTH * 40
MATRIX = np.random.default_rng(1).normal(size=(4, 1001)).astype(np.float32)


def wide():
    return nn.Sequential(nn.Linear(WIDTH, 40), nn.Tanh(), nn.Linear(40, 2))


def normalized():
    return nn.Sequential(nn.Linear(WIDTH, 40), nn.BatchNorm1d(40), nn.Tanh(), nn.Linear(40, 2))


def count_last_round(learner, aggregation, data=None, **settings):
    """Return the bytes that a third round moves to the host and to the device, counted in models."""
    data = data or hs.data.arrays(X, Y).partition(hs.data.IID(), parties=PARTIES, test=0.0)
    cohort = len(data)

    totals = []
    for rounds in (1, 2, 3):  # the first run also has the trials of the model
        protocol = hs.FedAvg(rounds=rounds, cohort=cohort, evaluation=hs.Evaluation(every=0, parties=0))
        with count_transfers() as transfers:
            simulate(protocol, learner, data, aggregation=aggregation, **settings)
        totals.append(np.array([transfers.to_host, transfers.to_device]))

    return (totals[2] - totals[1]) / MODEL_BYTES


@pytest.mark.emulated
@pytest.mark.parametrize(
    ("model", "aggregation"),
    [
        (wide, hs.mean()),
        (normalized, hs.mean()),
        (normalized, hs.clip(0.01) | hs.mean()),
        (wide, hs.clip(0.01) | hs.mean("uniform") | hs.gaussian(0.1)),
    ],
    ids=["mean", "statistics", "clipped statistics", "central DP"],
)
def test_a_round_moves_one_model_each_way(model, aggregation, backend):
    assert count_last_round(Torch(model=model, device=DEVICE), aggregation) == pytest.approx([1, 1], abs=0.1)


@pytest.mark.emulated
def test_several_batches_are_summed_on_the_device(backend, monkeypatch):
    monkeypatch.setattr(Torch, "clients_per_batch", lambda learner, params: 2)
    to_host, _ = count_last_round(Torch(model=wide, device=DEVICE), hs.mean())
    assert to_host == pytest.approx(1, abs=0.1)


@pytest.mark.emulated
@pytest.mark.parametrize("model", [wide, normalized])
@pytest.mark.parametrize(("weights", "bits"), [("examples", 64), ("uniform", 32)])
def test_an_emulated_secure_sum_moves_one_sum_to_the_host(model, weights, bits, backend):
    aggregation = hs.clip(0.01) | hs.secure_sum(weights=weights)
    to_host, _ = count_last_round(Torch(model=model, device=DEVICE), aggregation, emulate_secure_sums=True)
    assert to_host == pytest.approx(bits / 32, abs=0.1)


@pytest.mark.emulated
def test_lazy_data_moves_one_model_to_the_host(backend):
    dataset = TensorDataset(torch.from_numpy(X), torch.from_numpy(Y))
    data = hs.data.from_parties({f"p{party}": Subset(dataset, range(party, 60, 3)) for party in range(3)}, test=0.0)

    to_host, _ = count_last_round(Torch(model=wide, device=DEVICE), hs.mean(), data)
    assert to_host == pytest.approx(1, abs=0.1)


@pytest.mark.emulated
def test_the_gradients_of_dp_sgd_stay_on_the_device(backend):
    learner = Torch(model=wide, device=DEVICE, dp_sgd=DPSGDConfig(1.0), batch_size=10)
    to_host, _ = count_last_round(learner, hs.mean())
    assert to_host == pytest.approx(1, abs=0.1)


@pytest.mark.emulated
def test_the_gradients_of_a_private_script_stay_on_the_device(backend):
    spec = PrivateSpec(noise_multiplier=2.0, max_grad_norm=1.0, sample_rate=0.1, steps=1, examples=9, key=KEY.hex())
    zeros = torch.zeros(50_000, device=DEVICE)
    with count_transfers() as transfers:
        (first,) = PrivateRound(spec).add_noise([zeros])
    assert transfers.to_host < zeros.nbytes / 100

    # The same sum must get the same noise, and a sum that differs in one value must get other noise.
    changed = zeros.clone()
    changed[-1] = 1e-30
    same, other = (PrivateRound(spec).add_noise([total])[0].cpu().numpy() for total in (zeros, changed))
    np.testing.assert_array_equal(same, first.cpu().numpy())
    assert abs(np.corrcoef(same, other)[0, 1]) < 0.02
    assert same.std() == pytest.approx(2.0, rel=0.02)


@pytest.mark.real_gpu
def test_a_simulation_frees_its_memory(backend):
    def run_and_measure(width):
        learner = Torch(model=lambda: nn.Sequential(nn.Linear(WIDTH, width), nn.Linear(width, 2)), device=DEVICE)
        simulate(hs.FedAvg(rounds=2, cohort=2), learner, hs.data.arrays(X, Y).partition(hs.data.IID(), parties=2))
        gc.collect()
        torch._C._cuda_clearCublasWorkspaces()
        return torch.accelerator.memory_allocated()

    if DEVICE != "cuda":
        pytest.skip("only CUDA's allocator is known to count bytes")
    before = run_and_measure(10)
    assert run_and_measure(20_000) - before < 4 * WIDTH * 20_000 / 10


def test_examples_that_change_between_runs_are_read_again(backend):
    x, y = X.copy(), Y.copy()
    learner = Torch(model=wide, device=DEVICE)
    data = hs.data.arrays(x, y).partition(hs.data.IID(), parties=2, test=0.0)
    before = simulate(hs.FedAvg(rounds=2, cohort=2), learner, data).params.flat

    data.x *= 2
    after = simulate(hs.FedAvg(rounds=2, cohort=2), learner, data).params.flat
    expected = simulate(hs.FedAvg(rounds=2, cohort=2), Torch(model=wide, device="cpu"), data).params.flat
    np.testing.assert_allclose(after, expected, atol=1e-4)
    assert np.abs(after - before).max() > 1e-3


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
def test_noise_equals_that_of_numpy(dtype, backend, monkeypatch):
    monkeypatch.setattr(noise, "MAX_WORDS", 1_000_000)
    values = np.random.default_rng(0).normal(size=600_001).astype(dtype)

    steps = noise.draw_steps(_noise.SecretStream(KEY), values.size, torch.device(DEVICE))
    noised = noise.add_steps(torch.from_numpy(values).to(DEVICE), 1.7, steps)
    np.testing.assert_array_equal(noised.cpu().numpy(), add_gaussian_noise(values, 1.7, KEY), strict=True)


def test_noise_equals_that_of_numpy_at_every_entry_of_the_table(backend, monkeypatch):
    high_words = _noise.get_digit_table().high_words
    words = np.concatenate([high_words - 1, high_words, high_words + 1])
    monkeypatch.setattr(_noise.SecretStream, "fill", lambda stream, offset, out: np.copyto(out, words))

    stream = _noise.SecretStream(KEY)
    steps = noise.draw_steps(stream, len(high_words), torch.device(DEVICE))
    np.testing.assert_array_equal(steps.cpu().numpy(), _noise.draw_steps(stream, 0, len(high_words)))


def test_rows_equal_those_of_numpy(backend, monkeypatch):
    monkeypatch.setattr(device_rows, "_BLOCK_ELEMENTS", 1500)
    rows, reference = DeviceRows(torch.tensor(MATRIX, device=DEVICE)), Dense(MATRIX)
    coefficients = np.array([0.5, 0.0, -2.0, 3.0])

    np.testing.assert_allclose(rows.weighted_sum(coefficients), reference.weighted_sum(coefficients), atol=1e-5)
    np.testing.assert_allclose(rows.gram(), reference.gram(), rtol=1e-10)
    np.testing.assert_allclose(rows.norms(700), reference.norms(700), rtol=1e-12)

    ours, theirs = (Tensor(None, batch, 2, 0.3) for batch in (rows, reference))
    np.testing.assert_array_equal(ours.read_tail(990), theirs.array[990:])
    np.testing.assert_array_equal(ours.scaled(0.7, 990).array, theirs.scaled(0.7, 990).array)
    np.testing.assert_array_equal(rows.stack([ours, theirs]).row(1, 1.0), ours.array)


def test_a_diverged_row_is_recognized_and_not_read(backend):
    matrix = MATRIX.copy()
    matrix[1, 5] = np.nan
    rows = DeviceRows(torch.tensor(matrix, device=DEVICE))

    assert rows.finite().tolist() == [True, False, True, True]
    np.testing.assert_array_equal(rows.weighted_sum(np.array([1.0, 0.0, 0.0, 0.0])), matrix[0])


def test_updates_go_to_the_host_when_the_device_is_full(backend, monkeypatch):
    monkeypatch.setattr(device_rows, "_LIVING", type(device_rows._LIVING)())
    monkeypatch.setattr(device_rows, "get_total_memory", lambda device: 6 * MATRIX.nbytes)

    first, second = (make_rows(torch.tensor(MATRIX, device=DEVICE)) for _ in range(2))
    assert isinstance(first, DeviceRows)
    np.testing.assert_array_equal(second.matrix, MATRIX, strict=True)

    del first
    assert isinstance(make_rows(torch.tensor(MATRIX, device=DEVICE)), DeviceRows)


@pytest.mark.parametrize(("bits", "max_code"), [(16, None), (32, None), (32, 10**8), (64, None)])
def test_the_emulated_secure_sum_equals_the_clients_encodings(bits, max_code, backend, monkeypatch):
    monkeypatch.setattr(device_rows, "MAX_WORDS", 300)
    rows = DeviceRows(torch.tensor(MATRIX, device=DEVICE))
    deltas = [Tensor(None, rows, index, 0.9) for index in range(3)] + [Tensor(MATRIX[3])]
    factors = [0.1, 0.7, 0.33, 1.0]
    seeds = [bytes([party]) * 32 for party in range(4)]
    encoding = FixedPoint(bits, 4)

    actual = sum_encoded_updates(deltas, factors, seeds, 11, encoding, max_code)

    expected = np.zeros(MATRIX.shape[1], encoding.signed_dtype)
    for delta, factor, seed in zip(deltas, factors, seeds, strict=True):
        codes = encode_update(Tensor(delta.array), factor, 11, encoding, seed).view(encoding.signed_dtype)
        expected += codes if max_code is None else codes.clip(-max_code, max_code)
    np.testing.assert_array_equal(actual, expected.view(encoding.dtype), strict=True)


def test_an_update_of_a_single_party_can_be_read(backend):
    learner = Torch(model=wide, device=DEVICE)
    data = Examples(X, Y)
    delta = learner.fit(learner.init(Key.root(0), data), data, LocalWork(), Key.root(1)).delta

    assert isinstance(delta.rows, DeviceRows)
    assert delta.norm() == pytest.approx(np.linalg.norm(delta.array))
