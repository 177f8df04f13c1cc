"""How a private run's scores are worded: the cost of privacy, and an evaluation that is too noisy to use."""

import msgspec
import numpy as np
import pytest

import hansa as hs
from hansa.artifacts.assessment_text import describe_assessment
from hansa.artifacts.saved_run import read_run
from hansa.core.assessment import Assessment
from hansa.export.model_card import model_card
from hansa.privacy.budget import PrivacyBudget
from hansa.reporting.assessments import select_assessments
from hansa.reporting.privacy_cost import PrivacyCost
from hansa.reporting.quality import summarize_saved


def score(value, margin=0.05, headline="roc_auc", **fields):
    return Assessment(
        source="parties",
        rows=600,
        sites=3,
        headline=headline,
        metrics={headline: value},
        interval=(value - margin, value + margin),
        constant={headline: 0.5 if headline == "roc_auc" else 0.0},
        **fields,
    )


@pytest.mark.parametrize(
    ("noise", "figures"),
    [
        ("own", "0.7000 with each site's own noise (this plan) and 0.7500 with shared noise,"),
        ("shared", "0.7500 with each site's own noise and 0.7000 with shared noise (this plan),"),
    ],
)
def test_three_scores_are_stated_in_one_order(noise, figures):
    cost = PrivacyCost(
        private=score(0.7), plain=score(0.8), other_noise=score(0.75), starter_model="trees", noise=noise
    )
    lines = msgspec.convert(cost.to_status()["privacy_cost"], PrivacyCost).describe()

    assert lines[0].startswith(f"Cost of privacy: AUC 0.8000 without --private (boosted trees), {figures}")
    assert any('noise = "shared"' in line and "trusts the other sites" in line for line in lines) == (noise == "own")


def test_a_record_of_an_earlier_release_has_two_scores():
    stored = msgspec.to_builtins({"private": score(0.7), "plain": score(0.8), "has_codebook": True, "obstacle": ""})
    text = " ".join(msgspec.convert(stored, PrivacyCost).describe())

    assert "AUC 0.8000 for this plan without DP and 0.7000 with DP" in text
    assert "shared" not in text


@pytest.mark.parametrize(
    ("headline", "margin", "is_noised", "is_shown"),
    [
        ("roc_auc", 0.09, True, True),
        ("roc_auc", 0.11, True, False),
        ("roc_auc", 0.11, False, True),
        ("r2", 0.19, True, True),
        ("r2", 0.21, True, False),
    ],
)
def test_only_a_noised_figure_with_a_wide_interval_is_withheld(headline, margin, is_noised, is_shown):
    (shown,) = select_assessments([score(0.7123, margin, headline, is_noised=is_noised)], {})
    text = " ".join(describe_assessment(shown))

    assert ("0.7123" in text) == is_shown
    assert ("too noisy" in text) != is_shown
    assert f"{0.7123 - margin:.3f} to {0.7123 + margin:.3f}" in text


def test_a_wide_interval_below_a_constant_keeps_its_warning():
    (shown,) = select_assessments([score(-2.0, 1.0, "r2", is_noised=True)], {})
    assert "worse than a constant" in " ".join(describe_assessment(shown))


def test_one_noisy_target_is_withheld_beside_a_usable_mean():
    labels = [score(0.9, 0.01, is_noised=True), score(0.7123, 0.15, is_noised=True)]
    text = " ".join(describe_assessment(score(0.8, 0.08, is_noised=True, by_label=labels), ["a", "b"]))

    assert "Target 'a': AUC 0.9000" in text and "Target 'b': too noisy" in text


@pytest.mark.slow
def test_no_page_of_a_run_shows_a_figure_that_is_too_noisy(tmp_path):
    rng = np.random.default_rng(0)
    x = rng.normal(size=(3000, 2)).astype(np.float32)
    data = hs.data.arrays(x, (x[:, 0] + 2 * rng.normal(size=3000) > 0).astype(int)).partition(hs.data.IID(), parties=3)
    budget = PrivacyBudget(2.0, unit="example", evaluation_share=0.2)
    plan = hs.Plan(hs.FedAvg(rounds=3, cohort=3), hs.learners.Softmax(batch_size=200), privacy=budget)

    run = hs.simulate(plan, data, folder=tmp_path / "run", progress=False)
    saved = read_run(tmp_path / "run")
    (noised,) = [each for each in run.assessments if each.is_noised]
    figure = f"{noised.metrics['roc_auc']:.4f}"
    card = model_card(saved)

    for text in (run.summary(), " ".join(summarize_saved(saved)), card, (tmp_path / "run/report.html").read_text()):
        assert "too noisy to use" in text and figure not in text
    assert f"epsilon is at most {run.statement.dp[0].example_replace_epsilon:.3g}" in card
