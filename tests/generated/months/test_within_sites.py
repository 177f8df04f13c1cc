"""The verdicts on studies whose base rates and assays differ by site, and the score within sites against scikit-learn."""

import contextlib
import functools
import operator

import numpy as np
import pandas as pd
import pytest
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import roc_auc_score

import hansa as hs
from hansa.core.examples import Examples
from hansa.horizontal.engine.packed_totals import choose_packing
from hansa.learners.evaluation.assessing import assess
from hansa.learners.evaluation.paired import compare_pairs, pair_scores
from hansa.learners.evaluation.score_totals import make_layout, sum_scores
from tests.generated.months.commands import hansa

LAYOUT = make_layout(2).with_within_sites()
COLUMNS = [f"assay_{letter}" for letter in "abcdefgh"]


def draw_study(seed, effect):
    """Return each site's features and outcomes. Its first assay is calibrated in a way that betrays its base rate."""
    rng = np.random.default_rng(seed)
    sites = []
    for base_rate in rng.normal(-1.3, 0.9, rng.integers(4, 9)):
        x = rng.normal(size=(rng.integers(250, 700), len(COLUMNS)))
        y = (base_rate + effect * x[:, 1:].sum(axis=1) + rng.logistic(size=len(x)) > 0).astype(int)
        x[:, 0] += 1.5 * base_rate * (effect == 0) + rng.normal(0, 0.3)
        sites.append((x, y))
    return sites


def fit(sites):
    """Return a logistic regression on the first four fifths of these sites' rows."""
    x, y = (np.concatenate([part[len(part) // 5 :] for part in parts]) for parts in zip(*sites, strict=True))
    return LogisticRegression().fit(x, y)


def hold_out(site):
    return Examples(*(part[: len(part) // 5] for part in site))


def sum_securely(totals):
    """Add the sites' totals in the form that a secure sum takes."""
    packing = choose_packing(totals[0].layout, 2**16, len(totals))
    return packing.unpack(sum(map(packing.pack, totals)))


def test_auc_is_the_share_of_correctly_ordered_pairs_within_sites():
    sites = draw_study(0, effect=0.3)
    scores = [fit(sites).predict_proba(x)[:, 1].round(2) for x, _ in sites]
    totals = sum_securely([sum_scores(LAYOUT, y, score) for (_, y), score in zip(sites, scores, strict=True)])

    aucs = [roc_auc_score(y, score) for (_, y), score in zip(sites, scores, strict=True)]
    pairs = [y.sum() * (1 - y).sum() for _, y in sites]
    assert assess(totals, "parties").within_sites.value == pytest.approx(np.average(aucs, weights=pairs))


def test_r2_compares_with_each_sites_own_mean():
    rng = np.random.default_rng(0)
    targets = [rng.normal(mean, size=200) for mean in (0, 5, 20)]
    layout = make_layout(0).with_within_sites()
    totals = sum_securely([sum_scores(layout, y, np.full(200, y.mean() + 0.5)) for y in targets])

    assessment = assess(totals, "parties")
    squares = sum(np.square(y - y.mean()).sum() for y in targets)
    assert assessment.metrics["r2"] > 0.95
    assert assessment.within_sites.value == pytest.approx(-0.25 * 600 / squares)
    assert assessment.beats_constant is False


def test_score_of_a_single_site_with_both_classes_is_withheld():
    rng = np.random.default_rng(0)
    labels = [rng.integers(0, 2, 100), np.zeros(100, int), np.ones(100, int)]
    totals = functools.reduce(operator.add, (sum_scores(LAYOUT, y, rng.random(100)) for y in labels))

    assert assess(totals, "parties").within_sites is None


@pytest.mark.slow
def test_model_that_only_tells_the_sites_apart_is_called_useless():
    assessments = []
    for seed in range(200):
        sites = draw_study(seed, effect=0)
        model = fit(sites)
        totals = [sum_scores(LAYOUT, test.y, model.predict_proba(test.x)) for test in map(hold_out, sites)]
        assessments.append(assess(sum_securely(totals), "parties"))

    assert np.mean([assessment.interval[0] > 0.5 for assessment in assessments]) > 0.5
    assert np.mean([assessment.beats_constant is False for assessment in assessments]) >= 0.9


@pytest.mark.slow
def test_better_model_is_rarely_called_worse():
    pooled = []
    within = []
    for seed in range(200):
        sites = draw_study(seed, effect=0.2)
        model = fit(sites)
        pairs = [
            pair_scores(make_layout(2), model.predict_proba(test.x), fit([site]).predict_proba(test.x), test)
            for site, test in zip(sites, map(hold_out, sites), strict=True)
        ]
        pooled.append(compare_pairs(pairs, "parties").verdict == "worse")
        within.append(compare_pairs(pairs, "parties", within_sites=True).verdict == "worse")

    assert np.mean(pooled) > 0.5
    assert np.mean(within) <= 0.05


def rehearse(folder, seed, effect):
    """Return the starter's run on a study."""
    folder.mkdir()
    with contextlib.chdir(folder):
        for index, (x, y) in enumerate(draw_study(seed, effect)):
            pd.DataFrame(x.round(3), columns=COLUMNS).assign(died=y).to_csv(f"site-{index}.csv", index=False)
        hansa("init", "--data", "site-*.csv", "--target", "died")
        return hs.simulate(hs.Plan.load("plan.toml"), baselines=effect > 0, progress=False)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize("n_studies", [3, pytest.param(200, marks=pytest.mark.explore)])
def test_verdicts_of_the_starter(tmp_path, record_property, n_studies):
    is_useless = []
    is_worse = []
    for seed in range(n_studies):
        summary = rehearse(tmp_path / f"useless-{seed}", seed, effect=0).summary()
        is_useless.append("Within sites: AUC" in summary and "within a site" in summary)
        is_worse.append(rehearse(tmp_path / f"better-{seed}", seed, effect=0.2).gains.overall.verdict == "worse")

    record_property("called useless, and called worse", (sum(is_useless), sum(is_worse)))
    assert np.mean(is_useless) >= 0.9
    assert np.mean(is_worse) <= 0.05
