"""The figures of predicted risks against statsmodels and scikit-learn, and the rules for subgroups."""

import msgspec
import numpy as np
import pytest
from scipy.special import expit
from sklearn.metrics import brier_score_loss, roc_auc_score

from hansa.learners.evaluation.assessing import assess
from hansa.learners.evaluation.score_bands import band_own_totals
from hansa.learners.evaluation.score_totals import make_layout, sum_scores
from hansa.learners.evaluation.subgroups import UNNAMED, Grouping, add_subgroups, add_up_subgroups, choose_grouping
from tests.learners.evaluation.risk_oracle import compute_figures, fit_calibration, read_figures


def draw(rows=2000, shift=0.0, seed=0):
    rng = np.random.default_rng(seed)
    scores = rng.normal(-1.5, 1.5, rows)
    return rng.random(rows) < expit(0.7 * scores), expit(scores + shift)


@pytest.mark.parametrize("shift", [0.0, -6.0, 5.0])
def test_figures_of_one_machine(shift):
    events, risks = draw(shift=shift)
    result = assess(sum_scores(make_layout(2), events, risks), "file")

    assert read_figures(msgspec.to_builtins(result)) == pytest.approx(compute_figures(events, risks), abs=1e-3)
    slope, intercept = fit_calibration(events, risks)
    assert result.risks.slope.interval == pytest.approx(slope.conf_int()[1], abs=1e-3)
    assert result.risks.intercept.interval == pytest.approx(intercept.conf_int()[0], abs=1e-3)

    assert len(result.risks.net_benefit) > 10
    for point in result.risks.net_benefit:
        worth = np.where(events, 1, -point.threshold / (1 - point.threshold))
        assert point.model == pytest.approx(np.mean(worth * (risks >= point.threshold)), abs=1e-6)
        assert point.treat_all == pytest.approx(worth.mean(), abs=1e-6)


def test_figures_of_bands():
    events, risks = draw()
    result = assess(band_own_totals(sum_scores(make_layout(2), events, risks)), "site", min_rows=5)

    assert read_figures(msgspec.to_builtins(result)) == pytest.approx(compute_figures(events, risks), abs=0.01)


def test_weighted_rows_have_no_intervals():
    events, risks = draw()
    weights = np.where(events, 3.0, 1.0)
    figures = assess(sum_scores(make_layout(2, is_weighted=True), events, risks, weights), "file").risks

    assert figures.brier == pytest.approx(brier_score_loss(events, risks, sample_weight=weights), abs=1e-4)
    assert figures.intercept.value == pytest.approx(fit_calibration(events, risks, weights)[1].params[0], abs=1e-3)
    assert figures.slope.interval is None


@pytest.mark.parametrize("risks", [[0.1, 0.2, 0.7, 0.8], [0.3, 0.3, 0.3, 0.3]], ids=["separated", "constant"])
def test_an_undefined_slope_is_left_out(risks):
    figures = assess(sum_scores(make_layout(2), np.array([0, 0, 1, 1]), np.array(risks)), "file").risks

    assert figures.slope is None and figures.intercept is not None


def test_subgroups_are_a_partition_into_ten_people_or_more():
    rng = np.random.default_rng(0)
    for _ in range(200):
        values = rng.choice([UNNAMED, *"abcde"], rng.integers(10, 150), p=rng.dirichlet(np.full(6, 0.5)))
        sizes = {value: int(sum(values == value)) for value in set(values.tolist())}
        grouping = choose_grouping(sizes, lambda some, sizes=sizes: sum(map(sizes.get, some)) >= 10)

        masks = np.array(list(grouping.divide(values)))
        assert (masks.sum(axis=0) == 1).all() and masks.sum(axis=1).min() >= 10


def test_the_whole_does_not_give_away_a_subgroups_few_events():
    risks = np.linspace(0.1, 0.9, 60)
    parts = [
        sum_scores(make_layout(2), np.arange(rows) < events, risks[:rows])
        for rows, events in [(30, 2), (40, 9), (60, 20)]
    ]
    results = [assess(part, "parties", min_rows=5) for part in parts]
    whole = assess(add_up_subgroups(parts), "parties", min_rows=5)

    subgroups = add_subgroups(whole, "ward", Grouping(["a", "b", "c"]), parts, results).subgroups
    assert [group.assessment.events for group in subgroups] == [None, None, 20]


def assess_by_ward(wards, outputs=1):
    """Return the assessment of some wards, each of which is a pair of outcomes and risks."""
    parts = [sum_scores(make_layout(2, outputs=outputs), *ward) for ward in wards]
    results = [assess(part, "parties", min_rows=5) for part in parts]
    whole = assess(add_up_subgroups(parts), "parties", min_rows=5)
    return add_subgroups(whole, "ward", Grouping(list("abc")), parts, results)


@pytest.mark.parametrize("deaths", [2, 5])
def test_no_count_at_a_threshold_stands_beside_a_withheld_subgroup(deaths):
    # The threshold 0.5 separates the first two wards, so the whole minus the third would count the first one's deaths.
    maternity = np.arange(97) < deaths, np.full(97, 0.03)
    intensive_care = np.arange(120) < 70, np.full(120, 0.7)
    events, risks = draw()
    whole = assess_by_ward([maternity, intensive_care, (events, risks)])
    first, second, shown = (group.assessment for group in whole.subgroups)

    assert whole.risks.net_benefit and "accuracy" in whole.metrics
    assert read_figures(msgspec.to_builtins(shown)) == pytest.approx(compute_figures(events, risks), abs=1e-3)
    if deaths < 5:
        assert first.events is None and second.events is None
        assert not shown.risks.net_benefit and list(shown.metrics) == ["roc_auc"]
        assert "no decision curve" in shown.caveats[-1]
    else:
        assert first.events == deaths
        assert shown.risks.net_benefit and "accuracy" in shown.metrics


@pytest.mark.parametrize("rare", [0, 1])
def test_each_label_is_protected_on_its_own(rare):
    rng = np.random.default_rng(0)
    wards = []
    for rows in (100, 200, 400):
        risks = rng.uniform(0.05, 0.95, (rows, 2))
        wards.append(((rng.random((rows, 2)) < risks).astype(float), risks))
    wards[0][0][:, rare] = np.arange(100) < 2
    common = 1 - rare

    subgroups = [group.assessment for group in assess_by_ward(wards, outputs=2).subgroups]

    assert [group.by_label[rare].events for group in subgroups] == [None, None, wards[2][0][:, rare].sum()]
    assert not subgroups[2].by_label[rare].risks.net_benefit
    for group, (events, _) in zip(subgroups, wards, strict=True):
        assert group.by_label[common].events == events[:, common].sum()
        assert group.by_label[common].risks.net_benefit

    events, risks = wards[1]
    common_auc = roc_auc_score(events[:, common], risks[:, common])
    assert subgroups[1].metrics["roc_auc"] == pytest.approx(common_auc, abs=1e-3)


def draw_wards(seed):
    """Return a small ward and two large ones. Their risks are round, so that the wards have thresholds in common."""
    wards = [draw(rows, seed=seed + rows) for rows in (70, 900, 1500)]
    return [(events, np.floor(risks * 20) / 20 + 0.025) for events, risks in wards]


def read_curve(assessment):
    """Return the net benefit at each threshold as a count, which can be added up over subgroups."""
    outcome = assessment.by_label[-1] if assessment.by_label else assessment
    return {point.threshold: point.model * assessment.rows for point in outcome.risks.net_benefit}


def count_between(thresholds, events, risks):
    """Return the people of each class between neighbouring thresholds."""
    edges = [0, *sorted(thresholds), 1]
    return np.array([np.histogram(risks[events == outcome], edges)[0] for outcome in (False, True)])


@pytest.mark.parametrize("outputs", [1, 2])
@pytest.mark.parametrize("seed", range(4))
def test_subtracting_decision_curves_sets_apart_no_few_people(seed, outputs):
    wards = draw_wards(seed)
    labelled = [(np.column_stack([events * 1.0] * 2), np.column_stack([risks] * 2)) for events, risks in wards]
    result = assess_by_ward(wards if outputs == 1 else labelled, outputs)

    assessments = [result, *(group.assessment for group in result.subgroups)]
    whole, *curves = map(read_curve, assessments)

    for ward, curve in zip(wards, curves, strict=True):
        others = [other for other in curves if other is not curve]
        derived = {cut: whole[cut] - sum(other[cut] for other in others) for cut in set(whole).intersection(*others)}

        # What a reader knows of this ward is true, and still a curve.
        events, risks = ward
        known = derived | curve
        for cut, benefit in known.items():
            assert benefit == pytest.approx(np.where(events, 1, -cut / (1 - cut)) @ (risks >= cut), abs=0.01)
        assert curve

        counts = count_between(known, events, risks)
        assert not ((counts > 0) & (counts < 5)).any()

    # The sum of the subgroups' curves must not cut the whole's steps finer either.
    assert set(curves[0]).intersection(*curves[1:]) <= set(whole)


def test_a_subgroup_that_no_threshold_may_divide_leaves_the_others_no_curve():
    spread = np.array([1e-6, 1 - 1e-6] * 5)
    tiny = np.arange(10) < 5, spread
    result = assess_by_ward([tiny, draw(seed=1), draw(seed=2)])

    assert result.risks.net_benefit
    for group in result.subgroups:
        assert group.assessment.events and not group.assessment.risks.net_benefit
        assert "no decision curve" in group.assessment.caveats[-1]
