"""Federated transfer learning equals the regressions on the joined table, and discloses only what it declares."""

from __future__ import annotations

import dataclasses

import numpy as np
import pytest
from msgspec.structs import replace

import hansa as hs
from hansa.core.message import decode, encode
from hansa.core.tensor import Tensor, softmax
from hansa.crypto.he.schemes import secret_key
from hansa.errors import ConfigError, DataError, MessageError, QuorumNotReached
from hansa.learners import GradientBoosting
from hansa.simulation.engine.party import SimulatedParty
from hansa.simulation.simulate import try_simulate
from hansa.testing import laws
from hansa.testing.interception import tampered
from hansa.vertical import SecureBoost, SplitLearning, TransferPart, VerticalRegression
from hansa.vertical.engine.checkpoint import SavedStates
from hansa.vertical.linear.he_gradients import TERM_FRAC_BITS
from hansa.vertical.psi import protocol as intersection
from hansa.vertical.psi.common_rows import SameRows
from hansa.vertical.psi.repeated_rows import RowCounts
from hansa.vertical.psi.shared_split import SplitRows
from hansa.vertical.transfer_learning import estimator, messages
from hansa.vertical.transfer_learning.he_matmul import EncryptedMatmul
from tests.vertical.row_parts import divide_rows
from tests.vertical.transfer_learning.cases import GUEST_END, HOST_START, RNG, X, Y, plan, tables


def tables_by_role():
    result = tables()
    return {"guest": hs.data.Columns({"guest": result["guest"]}), "host": hs.data.Columns({"shop": result["host"]})}


@pytest.mark.slow
@pytest.mark.parametrize("host_has_labels", [False, True])
def test_equals_statsmodels_on_the_joined_table(host_has_labels):
    sm = pytest.importorskip("statsmodels.api")
    rng = np.random.default_rng(0)
    x = rng.normal(size=(900, 4)) @ (np.eye(4) + 0.3)
    y = (x @ [0.6, -0.8, 1.0, -0.5] - 1 > rng.logistic(size=900)).astype(np.int64)
    guest, both, host = slice(0, 700), slice(500, 700), slice(500, 900)

    # Both have the first column, in different units. Their second columns have only the name in common.
    ids = np.arange(900)
    host_x = np.column_stack([100 * x[:, 0] + 7, x[:, 2:]])
    data = {
        "guest": hs.data.arrays(x[guest, :2], y[guest], ids=ids[guest]),
        "host": hs.data.arrays(host_x[host], y[host] if host_has_labels else None, ids=ids[host]),
    }
    run = hs.simulate(plan(test=0.0), data)
    assert run.history[-1].note.startswith("1 of the 2 features")

    def standardize(columns, rows):
        return (columns - columns[rows].mean(axis=0)) / columns[rows].std(axis=0)

    def fit(design, targets, rows, penalties, offset):
        """Return the logits of all rows, and the log marginal likelihood in Laplace's approximation."""
        model = sm.GLM(targets[rows], design[rows], family=sm.families.Binomial(), offset=offset[rows])
        penalties = np.broadcast_to(penalties, design.shape[1])
        weights = model.fit_regularized(alpha=penalties / model.nobs, L1_wt=0.0).params
        _, log_determinant = np.linalg.slogdet(np.diag(penalties) - model.hessian(weights))
        log_prior = (np.log(penalties).sum() - penalties @ weights**2) / 2
        return offset + design @ weights, model.loglike(weights) + log_prior - log_determinant / 2

    ones, zeros = np.ones((900, 1)), np.zeros(900)
    shared_logits, _ = fit(np.hstack([standardize(x[:, :1], guest), ones]), y, guest, [3.0, 1e-6], zeros)
    teacher_logits, _ = fit(np.hstack([standardize(x[:, :2], guest), ones]), y, guest, [10.0, 10.0, 1e-6], zeros)

    shared, own = standardize(x[:, :1], host), standardize(x[:, 2:], host)
    residuals = own - shared @ sm.OLS(own[host], shared[host]).fit().params.reshape(1, 2)
    design = np.hstack([shared / 2, residuals, (20 if host_has_labels else 2) * ones])
    imitation, _ = fit(design, 1 / (1 + np.exp(-teacher_logits)), both, 3.0, shared_logits)

    candidates = []
    for factor in 2.0 ** np.arange(-8, 3):
        logits, log_evidence = fit(design, y, host if host_has_labels else both, 80 * factor, imitation)
        candidates.append((log_evidence - np.log(factor) ** 2 / 2, logits))
    _, expected = max(candidates, key=lambda candidate: candidate[0])

    np.testing.assert_allclose(run.results["host"].predict(host_x), 1 / (1 + np.exp(-expected)), atol=1e-3)


@pytest.mark.slow
@pytest.mark.parametrize("classes", [2, 3, 5])
def test_regression_from_the_sufficient_statistic_equals_scikit_learn(classes):
    linear_model = pytest.importorskip("sklearn.linear_model")
    rng = np.random.default_rng(classes)
    x = rng.normal(size=(200, 4))
    y = (x @ rng.normal(size=(4, classes)) + rng.gumbel(size=(200, classes))).argmax(axis=1)

    weights = estimator.fit_guest_model(x, np.eye(classes)[y], penalty=5.0, dispersion=1.0)
    reference = linear_model.LogisticRegression(alpha=5.0 if classes == 2 else 10.0, tol=1e-10).fit(x, y)
    np.testing.assert_allclose(softmax(estimator.add_intercept(x) @ weights), reference.predict_proba(x), atol=1e-4)


def test_only_the_mask_holder_learns_the_products():
    sums, secret, mask = EncryptedMatmul("paillier", "toy", 6, 2), bytes(32), b"m" * 32
    matrix, factors = RNG.normal(size=(6, 2)), RNG.normal(size=(2, 6, 3))
    key = list(secret_key("paillier", secret, "toy").public.numbers)
    masked = sums.multiply(key, sums.encrypt(secret, matrix, b"c" * 32), factors, mask, b"d" * 32)
    opened = sums.decrypt_masked(secret, key, masked)
    expected = np.einsum("kra,rk->ka", factors, matrix) / 6
    np.testing.assert_allclose(sums.unmask(key, opened, mask, 6), expected, atol=1e-3)
    assert np.abs(sums.unmask(key, opened, b"n" * 32, 6)).min() > 1e6  # the key owner does not know the mask


def test_malicious_party_gets_a_decryption_oracle():
    """As the threat model states, nothing proves that a ciphertext is a well-formed sum."""
    sums, secret, matrix = EncryptedMatmul("paillier", "toy", 1, 2), bytes(32), np.array([[0.5, -0.25]])
    key = list(secret_key("paillier", secret, "toy").public.numbers)
    opened = sums.decrypt_masked(secret, key, sums.encrypt(secret, matrix, b"c" * 32))
    actual = [int.from_bytes(row.tobytes(), "little", signed=True) / 2**TERM_FRAC_BITS for row in opened]
    assert actual == [0.5, -0.25]


def test_discloses_only_declared_messages():
    both = {SavedStates, intersection.ListSize, intersection.Blinded, intersection.Places}
    to_guest = {messages.HostOutline, messages.SharedColumns, messages.HiddenSums, messages.HostScores}
    to_host = {messages.GuestOutline, messages.SharedModel, messages.EncryptedRepresentations, messages.DecryptedSums}
    received = {
        "guest": both | to_guest | {SameRows},
        "host": both | to_host | {intersection.Common, RowCounts, SplitRows},
    }
    laws.discloses_only(plan(), tables_by_role(), received)


@pytest.mark.parametrize(("labels", "n_targets"), [(None, 2), (Y[HOST_START:], 1)])
def test_a_wide_host_gets_one_equation_for_four_rows(labels, n_targets):
    """A host with labels gets the equations of the predictions only."""
    wide = hs.data.arrays(RNG.normal(size=(45, 30)), labels, ids=np.arange(HOST_START, 70))
    run = hs.simulate(plan(), tables() | {"host": wide}, record=("host",))
    (statistics,) = (message for message in run.view("host").of(messages.DecryptedSums) if message.round == 2)
    n_rows = len(divide_rows(run.results["host"].alignment).training)
    assert len(statistics.values.array) == n_targets * (n_rows // 4)


def test_guest_decrypts_no_more_sums_than_agreed():
    def ask_twice(sender, to, message):
        if isinstance(message, messages.HiddenSums):
            return replace(message, values=Tensor(np.tile(message.values.array, (2, 1))))
        return message

    run = try_simulate(hs.Plan(tampered(plan().protocol, ask_twice)), tables())
    assert isinstance(run.error, MessageError) and "must ask for" in str(run.error)


@pytest.mark.slow
def test_restart_resume_network_and_failure_conformance():
    laws.survives_state_loss(plan(), tables_by_role())
    laws.runs_over_a_network(plan(), tables_by_role(), atol=0.1)  # the noise on the 20 aligned targets is secret
    laws.never_deadlocks(plan(), tables_by_role(), examples=8)


@pytest.mark.parametrize(
    ("data", "kind", "error"),
    [
        (tables(20, 25), QuorumNotReached, "common"),
        (tables(28, 25), DataError, "only 2 aligned training rows"),
        (tables(y=X[:, 0]), DataError, "two or more classes"),
    ],
)
def test_small_overlap_or_real_targets_fail_the_run(data, kind, error):
    run = try_simulate(plan(), data)
    assert isinstance(run.error, kind) and error in f"{run.error} {[failure.error for failure in run.failures]}"


@pytest.mark.parametrize("setting", ["epochs = 3", "width = 2", "alignment = 0.5", 'optimizer = "sgd"'])
def test_a_plan_may_still_state_the_settings_of_a_network(setting):
    text = '[protocol]\nname = "transfer_learning"\n'
    assert hs.plan.parse(text + setting, {})[0].digest == hs.plan.parse(text, {})[0].digest


def make_network(part, **fields):
    """Return a stored part that is a network with a hidden layer."""
    weights = Tensor(np.ones((len(part.center.array) + 1, 4)))
    network = TransferPart(7, weights, [], part.center, part.scale, part.alignment, attempt=bytes(32), step=7, **fields)
    return decode(encode(network), TransferPart)


def test_a_stored_network_still_predicts():
    part = hs.simulate(plan(), tables()).results["host"]
    network = make_network(part, translator=Tensor(np.full(4, 0.5)), scores=Tensor(np.array([0.25])))

    hidden = np.tanh(((X[:, 2:] - part.center.array) / part.scale.array).sum(axis=1) + 1)
    np.testing.assert_allclose(network.predict(X[:, 2:]), 1 / (1 + np.exp(-2 * hidden)))
    assert list(network.table()) == ["row", "probability"] and network.to_model() is None


@pytest.mark.slow(except_for=["SplitLearning"])
@pytest.mark.parametrize(
    "protocol",
    [
        plan().protocol,
        VerticalRegression(epochs=1, security_level="toy"),
        SplitLearning(epochs=1),
        SecureBoost(trees=GradientBoosting(rounds=1, max_depth=1, min_samples_leaf=5), security_level="toy"),
    ],
    ids=lambda protocol: type(protocol).__name__,
)
def test_randomized_labels_are_stable_across_attempts(protocol, monkeypatch):
    """A host may have seen the first attempt's gradients, and a new attempt has different secrets."""
    secret, actual = SimulatedParty.secret, []
    for attempt in ("1", "2"):
        monkeypatch.setattr(
            SimulatedParty, "secret", lambda me, label, *of, attempt=attempt: secret(me, attempt + label, *of)
        )
        run = hs.simulate(hs.Plan(dataclasses.replace(protocol, label_epsilon=0.5), seed=0), tables())
        actual.append(run.raise_if_failed().results["guest"].labels.array)
    assert actual[0].tolist() == actual[1].tolist()


def test_training_uses_the_randomized_labels():
    part = hs.simulate(plan(label_epsilon=0.1), tables()).results["guest"]
    assert 0.2 < np.mean(part.labels.array != 2.0 * Y[:GUEST_END] - 1) < 0.8
    with pytest.raises(ConfigError, match="label_epsilon must be above 0"):
        plan(label_epsilon=0.0)


@pytest.mark.slow
def test_noisy_targets_of_a_rare_class_give_no_extreme_weights():
    """Targets below 0 reward ever lower logits, which must not drive the penalty down."""
    for seed in range(40):
        rng = np.random.default_rng(seed)
        design = estimator.add_intercept(rng.normal(size=(80, 19)))
        noisy = (rng.random(80) < 0.05) + 0.22 * rng.normal(size=80)
        statistic = design.T @ np.column_stack([1 - noisy, noisy])
        offsets = np.tile([0.0, -3.0], (80, 1))
        weights = estimator.fit_labels(design, statistic, estimator.LABEL_PENALTY, offsets, dispersion=2.0)
        assert np.abs(weights).max() < 0.2


def test_baselines_compare_with_no_model_without_features():
    run = hs.simulate(plan(), tables(), baselines=True)
    assert not run.baselines and "no such baseline" in run.gains.notes[0]
