"""By default, a secure sum trains the model that a plain mean would, or the run says why not."""

import numpy as np
import pytest

import hansa as hs
from hansa.config import registry
from hansa.core.pipeline import stages
from hansa.core.round_notes import Topic
from hansa.privacy.budget import PrivacyBudget
from hansa.privacy.statement import statement


@pytest.fixture(scope="module")
def data():
    return hs.data.load("sklearn:digits").partition(hs.data.Dirichlet(alpha=0.2), parties=6, seed=0)


def make_plan(aggregation, protocol=None, **settings):
    return hs.Plan(protocol or hs.FedAvg(rounds=2), hs.learners.Softmax(), aggregation, **settings)


def list_clipped_rounds(run):
    return [record.round for record in run.history if any(note.topic == Topic.CLIPPING for note in record.notes)]


@pytest.mark.parametrize("name", ["fedavg", "fedadam", "fednova", "scaffold", "term"])
def test_secure_sum_equals_the_mean(name, data):
    protocol = registry.find("protocols", name)(rounds=2)
    plain = hs.simulate(make_plan(hs.mean(), protocol), data)
    secure = hs.simulate(make_plan(hs.clip(100.0) | hs.secure_sum(), protocol), data)

    np.testing.assert_allclose(secure.params.flat, plain.params.flat, atol=1e-5)
    assert not list_clipped_rounds(secure)


def test_stated_weights_stay_equal(data):
    uniform = hs.simulate(make_plan(hs.mean("uniform")), data).params.flat
    plan = make_plan(hs.clip(100.0) | hs.secure_sum(weights="uniform"))
    np.testing.assert_allclose(hs.simulate(plan, data).params.flat, uniform, atol=1e-5)

    assert np.abs(uniform - hs.simulate(make_plan(hs.mean()), data).params.flat).max() > 1e-3


def test_only_weights_by_examples_reveal_the_counts():
    assert statement(make_plan(hs.clip(1.0) | hs.secure_sum()), 3).sums_example_counts
    assert not statement(make_plan(hs.clip(1.0) | hs.secure_sum(weights="uniform")), 3).sums_example_counts


@pytest.mark.parametrize(
    ("aggregator", "emulates"),
    [(hs.mean, False), (hs.secure_sum, False), (hs.secure_sum, True), (hs.two_server_sum, False)],
)
def test_run_notes_that_one_update_was_clipped(aggregator, emulates, data):
    first_round = hs.FedAvg(rounds=1)

    def simulate(clip_norm):
        plan = make_plan(hs.clip(clip_norm) | aggregator(), first_round)
        return hs.simulate(plan, data, emulate_secure_sums=emulates)

    # The note must appear exactly if the model differs from that of a norm which clips nothing.
    unclipped = simulate(50.0)
    outcomes = set()
    for clip_norm in (0.1, 1.0, 3.0, 20.0):
        run = simulate(clip_norm)
        has_changed = not np.allclose(run.params.flat, unclipped.params.flat, atol=1e-5)
        assert list_clipped_rounds(run) == ([1] if has_changed else [])
        assert ("clip_norm" in run.summary()) == has_changed
        assert run.metrics.keys() == unclipped.metrics.keys()
        outcomes.add(has_changed)

    assert outcomes == {False, True}


def test_noise_never_comes_with_a_report_of_clipping(data):
    noisy = hs.clip(0.01, reports_clipping=True) | hs.mean("uniform") | hs.gaussian(1.0)
    assert not noisy.reported_scalars
    assert not list_clipped_rounds(hs.simulate(make_plan(noisy), data))

    budgeted = make_plan(hs.clip(0.01) | hs.secure_sum(), privacy=PrivacyBudget(epsilon=3.0, unit="client"))
    assert stages(budgeted.aggregation)[-1].uniform
    assert not budgeted.aggregation.reported_scalars
