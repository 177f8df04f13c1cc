"""Two parties that multiply by oblivious transfer get scikit-learn's penalized fit on their bands."""

import numpy as np
import pytest
from scipy.special import expit

import hansa as hs
from hansa.config.maturity import list_component_constructions
from hansa.errors import ConfigError, HansaError
from hansa.testing import laws
from hansa.vertical import MPCRegression
from hansa.vertical.engine.feature_bins import encode_woe, locate_all
from hansa.vertical.linear import ot_passes, ot_sigmoid
from tests.vertical.linear.default_fits import fit_joined

KINDS = ("plain", "separated", "rare_outcome", "collinear", "gaps", "only_labels", "three_classes", "linear")


def make_plan(**settings):
    return hs.Plan(MPCRegression(**{"bands": 8, "encryption": "112-bit", **settings}))


def draw_tables(kind, rows=900):
    """Return the columns of the guest and of the host, and the targets."""
    rng = np.random.default_rng(0)
    x = rng.normal(size=(rows, 5)).astype(np.float32)
    if kind == "collinear":
        x[:, 2] = x[:, 0]

    score = x[:, 0] + x[:, 3] ** 2 - (7 if kind == "rare_outcome" else 1) + rng.logistic(size=rows)
    y = {
        "linear": 1000 + 50 * score,
        "three_classes": np.digitize(score, [-1, 1]),
        "separated": (x[:, 3] > np.median(x[:, 3])).astype(int),
    }.get(kind, (score > 0).astype(int))

    if kind == "gaps":
        x[rng.random(x.shape) < 0.1] = np.nan
    return x[:, : 0 if kind == "only_labels" else 2], x[:, 2:], y


def to_parties(guest, host, y):
    ids = np.arange(len(y))
    return {
        "guest": hs.data.arrays(guest, y, ids=ids, missing="keep"),
        "host": hs.data.arrays(host, None, ids=ids, missing="keep"),
    }


def check_against_scikit_learn(kind, rows):
    guest, host, y = draw_tables(kind, rows)
    family = "linear" if kind == "linear" else "logistic"
    run = hs.simulate(make_plan(family=family, test=0.0), to_parties(guest, host, y))

    parts = [run.results["guest"], run.results["host"]]
    bands = [part.trained_on.bins for part in parts]
    indicators = [encode_woe(bins, locate_all(bins, x)) for bins, x in zip(bands, (guest, host), strict=True)]
    center, scale = parts[0].target
    scores = np.atleast_2d(sum(part.scores(x) for part, x in zip(parts, indicators, strict=True)).T)

    assert parts[0].fit.converged
    targets = [y == label for label in range(3)] if kind == "three_classes" else [(y - center) / scale]
    for model_scores, target in zip(scores, targets, strict=True):
        expected = fit_joined(family, np.hstack(indicators), target)

        # The distance under the Hessian, per weight, is the root mean square of the errors in standard errors.
        curvatures = expit(expected) * expit(-expected) if family == "logistic" else 1.0
        squared_distance = np.sum(curvatures * (model_scores - expected) ** 2)
        assert np.sqrt(squared_distance / sum(x.shape[1] for x in indicators)) < 0.1


@pytest.mark.usefixtures("exact_targets")
@pytest.mark.parametrize(
    "kind", [pytest.param(kind, marks=[] if kind == "plain" else pytest.mark.slow) for kind in KINDS]
)
def test_the_fit_equals_scikit_learn(kind):
    check_against_scikit_learn(kind, rows=900)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["plain", "rare_outcome", "linear"])
def test_sums_over_many_blocks_do_not_overflow(kind):
    check_against_scikit_learn(kind, rows=40_000)


@pytest.mark.slow
def test_a_party_recovers_at_any_point_also_after_a_new_setup(monkeypatch):
    monkeypatch.setattr(ot_passes, "_PASSES_PER_SETUP", 2)
    laws.survives_replay(make_plan(epochs=5), to_parties(*draw_tables("plain", rows=200)))


def test_scores_beyond_the_range_of_the_sigmoid_fail_the_run(monkeypatch):
    monkeypatch.setattr(ot_sigmoid, "MAX_SCORE", 2.0)
    with pytest.raises(HansaError, match="beyond the range"):
        hs.simulate(make_plan(), to_parties(*draw_tables("separated", rows=200)))


def test_the_defaults_need_no_unreviewed_scheme():
    constructions = list_component_constructions(make_plan(align=hs.vertical.PSI(method="ecdh")).protocol)
    assert [used.name for used in constructions if not (used.published or used.supplementary)] == []


@pytest.mark.parametrize(
    "settings",
    [
        {"bands": 0},
        {"encryption": None},
        {"encryption": "128-bit"},
        {"l2": 0.1},
        {"learning_rate": 0.1},
        {"batch_size": 50},
    ],
    ids=str,
)
def test_other_settings_keep_their_triples_or_are_rejected(settings):
    assert not make_plan(**settings).protocol.oblivious_transfer
    with pytest.raises(ConfigError, match="oblivious_transfer needs"):
        hs.simulate(make_plan(oblivious_transfer=True, **settings), to_parties(*draw_tables("plain")))


def test_the_setting_can_be_stated_while_the_plan_gives_the_ridge():
    plan = make_plan(oblivious_transfer=True, epochs=2)
    run = hs.simulate(plan, to_parties(*draw_tables("plain", rows=200)))
    assert run.results["guest"].epoch == 2
