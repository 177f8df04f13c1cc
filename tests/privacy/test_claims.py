"""A plan's DP claims: their epsilons against Opacus and closed forms, their scope, and their assumptions."""

from __future__ import annotations

import math
import re

import numpy as np
import pandas as pd
import pytest
from scipy.optimize import brentq
from scipy.stats import norm

import hansa as hs
from hansa.analytics import Analysis, RecordLevelDP, Statistics
from hansa.artifacts.saved_run import read_run
from hansa.core.privacy.events import DPSGDEvent, GaussianEvent, PoissonSampled, SelfComposed
from hansa.core.rng import Key
from hansa.export.model_card import model_card
from hansa.horizontal import Poisson, RoundRobin, Uniform
from hansa.privacy import PrivacyBudget, account
from hansa.privacy.accountant import account_replacement
from hansa.privacy.claims import list_claims
from hansa.privacy.statement import statement
from hansa.reporting.report import report

CLIP, UNIFORM = hs.clip(1.0), hs.mean("uniform")


def make_plan(aggregation, rounds, cohort, sampling=None, **settings):
    protocol = hs.FedAvg(rounds=rounds, cohort=cohort, sampling=sampling or Uniform())
    return hs.Plan(protocol, hs.learners.Softmax(), aggregation, **settings)


def exact_epsilon(mu, delta=1e-5):
    """The analytic Gaussian mechanism with sensitivity / standard deviation = mu (Balle and Wang, ICML 2018)."""
    return brentq(lambda e: norm.cdf(mu / 2 - e / mu) - math.exp(e + norm.logcdf(-mu / 2 - e / mu)) - delta, 0, 2e4)


def opacus_epsilon(accountant, multiplier, rate, steps, delta):
    instance = pytest.importorskip("opacus.accountants").create_accountant(accountant)
    instance.history = [(multiplier, rate, steps)]
    return instance.get_epsilon(delta)


# The plan's stages, rounds, cohort and sampling; the population; Opacus's noise multiplier, sampling rate and steps.
CLIENT_LEVEL = {
    "skellam": ((CLIP | hs.skellam(9.883) | hs.secure_sum(), 50, 100), 100, (9.883, 1.0, 50)),
    "round-robin": ((CLIP | hs.skellam(4.421) | hs.secure_sum(), 200, 50, RoundRobin()), 1000, (4.421, 1.0, 10)),
    "poisson": ((CLIP | UNIFORM | hs.gaussian(0.6508), 100, 100, Poisson()), 10_000, (0.6508, 0.01, 100)),
    "long poisson": ((CLIP | UNIFORM | hs.gaussian(1.0), 1000, 100, Poisson()), 10_000, (1.0, 0.01, 1000)),
    "discrete gaussian": ((CLIP | hs.discrete_gaussian(5.0) | hs.secure_sum(), 20, 10), 10, (5.0, 1.0, 20)),
    "no amplification behind a secure sum": ((CLIP | hs.secure_sum() | hs.gaussian(4.0), 30, 10), 100, (4.0, 1.0, 30)),
    "local, replace-one": ((CLIP | hs.local_gaussian(10.0) | hs.mean(), 10, 10), 10, (5.0, 1.0, 10)),
}


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::RuntimeWarning:opacus", "ignore::UserWarning:opacus")
@pytest.mark.parametrize(("settings", "population", "history"), CLIENT_LEVEL.values(), ids=CLIENT_LEVEL)
def test_client_level_epsilon_matches_opacus(settings, population, history):
    (claim,) = list_claims(make_plan(*settings), population)
    # Opacus's PRV accountant adds its error bound of 0.01.
    assert claim.epsilon == pytest.approx(opacus_epsilon("prv", *history, 1e-5) - 0.01, abs=0.005)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::RuntimeWarning:opacus", "ignore::UserWarning:opacus")
@pytest.mark.parametrize(("history", "delta"), [((1.459, 0.064, 240), 1e-4), ((1.0, 0.1, 100), 1e-5)])
def test_dp_sgd_epsilon_matches_opacus(history, delta):
    event = DPSGDEvent(*history)
    assert account(event, delta).epsilon == pytest.approx(opacus_epsilon("prv", *history, delta) - 0.01, abs=0.005)
    assert account(event, delta, "rdp").epsilon == pytest.approx(opacus_epsilon("rdp", *history, delta), rel=0.01)


def test_replace_one_epsilon_doubles_the_sensitivity():
    stated = statement(make_plan(CLIP | UNIFORM | hs.gaussian(5.0), 20, 10), 10)
    (claim,) = stated.dp
    assert claim.replace_epsilon == pytest.approx(exact_epsilon(2 * math.sqrt(20) / 5.0), rel=1e-3)
    for text in (stated.guarantee, "\n".join(stated.lines())):
        assert f"{claim.replace_epsilon:.3g}" in text
    assert not claim.assumptions


@pytest.mark.slow
def test_replace_one_epsilon_under_poisson_sampling_matches_integration():
    rate, epsilon = 0.2, account_replacement(SelfComposed(PoissonSampled(GaussianEvent(1.0), 0.2), 1)).epsilon
    x, step = np.linspace(-12, 12, 240_001, retstep=True)
    p, q = ((1 - rate) * norm.pdf(x) + rate * norm.pdf(x - shift) for shift in (1, -1))
    assert np.maximum(p - math.exp(epsilon) * q, 0).sum() * step == pytest.approx(1e-5, rel=0.01)


@pytest.mark.slow
@pytest.mark.parametrize(("sampling", "sensitivity"), [(Poisson(), 1), (Uniform(), 2)])
def test_amplified_claim_names_its_observers_and_the_epsilon_against_them(sampling, sensitivity):
    stated = statement(make_plan(CLIP | UNIFORM | hs.gaussian(4.0), 9, 10, sampling), 100)
    once, always = exact_epsilon(sensitivity / 4.0), exact_epsilon(sensitivity * 3 / 4.0)
    for text in (stated.guarantee, "\n".join(stated.lines())):
        assert "the network and the hub" in text
        assert f"{once:.3g} for a client sampled once and {always:.3g} for one sampled in every round" in text


def test_distributed_noise_assumes_real_peers():
    stated = statement(make_plan(CLIP | hs.skellam(5.0) | hs.secure_sum(), 2, 10), 10)
    assert "are real" in stated.guarantee and "are real" in dict(stated.dp[0].rows())["assumes"]


@pytest.mark.slow
@pytest.mark.parametrize("unit", ["client", "example"])
def test_summary_card_and_report_print_the_scope(unit, tmp_path):
    data = hs.data.arrays(np.eye(4)[[0, 1, 2, 3] * 20], [0, 1] * 40).partition(hs.data.IID(), parties=4)
    run = hs.simulate(make_plan(hs.mean(), 1, 4, privacy=PrivacyBudget(3.0, 1e-6, unit)), data, folder=tmp_path / "run")
    for text in (run.summary(), model_card(read_run(tmp_path / "run")), report(tmp_path / "run")):
        assert f"at delta 1e-06, {unit}-level, add/remove adjacency" in text
        assert ("for one record of a known member" in text) == (unit == "client")


@pytest.mark.parametrize("unit", ["client", "example"])
def test_summary_prints_epsilon_without_a_budget(unit):
    data = hs.data.arrays(np.eye(4)[[0, 1, 2, 3] * 20], [0, 1] * 40).partition(hs.data.IID(), parties=4)
    if unit == "client":
        plan = make_plan(CLIP | UNIFORM | hs.gaussian(5.0), 2, 4)
    else:
        learner = hs.learners.Softmax(batch_size=100, dp_sgd=hs.learners.DPSGDConfig(5.0))
        plan = hs.Plan(hs.FedAvg(rounds=2, cohort=4), learner)

    summary = hs.simulate(plan, data).summary()

    # Both plans are two Gaussian mechanisms without sampling, whose delta has a closed form (Balle and Wang 2018).
    mu = math.sqrt(2) / 5.0
    expected = brentq(lambda e: norm.cdf(mu / 2 - e / mu) - math.exp(e) * norm.cdf(-mu / 2 - e / mu) - 1e-5, 0, 10)
    printed = re.search(rf"epsilon +([\d.]+) for the whole plan, at delta 1e-05, {unit}-level", summary)
    assert float(printed[1]) == pytest.approx(expected, rel=0.01)


def test_summary_prints_the_epsilon_of_a_protocols_own_noise():
    data = hs.data.load({site: pd.DataFrame({"age": np.arange(20.0, 80.0)}) for site in ("north", "south", "west")})
    analysis = Analysis(
        query=Statistics(columns=("age",), low=(0.0,), high=(100.0,)), record_level_dp=RecordLevelDP(epsilon=1.5)
    )

    summary = hs.simulate(hs.Plan(analysis), data).summary()

    assert re.search(r"epsilon +1\.5000 for the whole plan", summary)


@pytest.mark.parametrize("sampling", [Poisson(), Uniform()])
def test_secret_cohorts_come_from_the_keystream(sampling, monkeypatch):
    monkeypatch.delattr(np.random, "Philox")
    names, key = [str(n) for n in range(20)], Key.of_secret(bytes(32))
    member = np.array([np.isin(names, sampling.draw(key.child("round", n), names, 5)) for n in range(2000)])
    assert member.mean(axis=0) == pytest.approx(0.25, abs=0.04)
    assert member.sum(axis=1).var() == pytest.approx(20 * 0.25 * 0.75 if sampling == Poisson() else 0, rel=0.1)
    assert sampling.draw(key, names, 5) == sampling.draw(key, names, 5)
