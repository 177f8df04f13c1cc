"""At new nodes, a centre of fewer than five people is in an estimate, or its people are counted as left out."""

import dataclasses
import tempfile
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa.analytics import Analysis, Cox, MetaAnalysis, MixedModel, PerSite, Regression, Statistics, Survival
from hansa.errors import RunError
from tests.analytics.r_oracle import run_r

pytestmark = pytest.mark.slow

TINY = ("h4", "h5", "h6")
NODE = """
[data.rows]
source = "csv:rows.csv"

[policy]
submitters = ["ada"]
data = ["rows"]
protocols = ["analysis"]
per_site_output = {}
disclosure.check_implied_counts = {}
"""


def draw_centres(sizes=(90, 80, 70, 9, 4, 3, 1)):
    rng = np.random.default_rng(1)
    centre = np.repeat(np.arange(len(sizes)), sizes)
    index = np.arange(len(centre))
    rows = pd.DataFrame({"hospital": [f"h{number}" for number in centre], "arm": index % 2, "ward": index // 6})
    return rows.assign(
        age=rng.normal(60, 10, len(rows)),
        score=rng.normal(rows.arm + centre % 3 + rows.ward % 2),
        died=rng.binomial(1, 0.6, len(rows)),
        days=rng.uniform(1, 300, len(rows)),
    )


def ask(query, rows, per_site_output=False, check_implied_counts=False):
    tables = {name: site.drop(columns="hospital") for name, site in rows.groupby("hospital")}
    plan = hs.Plan(Analysis(query=query), aggregation=hs.secure_sum())
    with tempfile.TemporaryDirectory() as folder:
        node = Path(folder, "node.toml")
        node.write_text(NODE.format(per_site_output, check_implied_counts).lower())
        run = hs.simulate(plan, hs.data.load(tables), node=str(node), progress=False)
    return run.raise_if_failed().results["server"]


def assert_effect_equals(answer, fit, rows, tolerance=1e-4):
    expected = run_r(f"library(survival); list(effect = coef(summary({fit}))['arm', 1])", rows=rows)
    assert answer["coefficient"]["arm"] == pytest.approx(expected["effect"], abs=tolerance)
    assert answer.accounting.rows_used == len(rows)


@pytest.mark.parametrize("strata", ["site", "site, ward"])
def test_cox_with_strata_by_site_has_everyone(strata):
    rows = draw_centres()
    formula = f"Surv(days, died) ~ arm + age + strata({strata})"
    assert_effect_equals(ask(Cox(formula=formula), rows), f"coxph({formula.replace('site', 'hospital')}, rows)", rows)


def test_stratified_log_rank_test_has_everyone():
    rows = draw_centres()
    answer = ask(Survival(time="days", event="died", by="arm", strata="site", grid=(100, 200, 300)), rows)
    script = "library(survival); list(p = survdiff(Surv(days, died) ~ arm + strata(hospital), rows)$pvalue)"
    assert answer.notes["stratified p_value"] == pytest.approx(run_r(script, rows=rows)["p"])


def test_clusters_by_site_have_everyone():
    rows = draw_centres()
    answer = ask(Regression(formula="score ~ arm", cluster="site", where="age > 0"), rows, per_site_output=True)
    assert_effect_equals(answer, "lm(score ~ arm, rows)", rows, tolerance=0.005)  # chosen clusters are rounded
    assert answer.notes["clusters"] == 7


def test_mixed_model_with_clusters_within_sites_has_everyone():
    rows = draw_centres()
    answer = ask(MixedModel(formula="score ~ arm + age + (1 | ward)"), rows)
    assert_effect_equals(answer, "lme4::lmer(score ~ arm + age + (1 | hospital:ward), rows)", rows, tolerance=0.005)


@pytest.mark.parametrize(
    ("model", "fit"),
    [
        (Regression(formula="score ~ arm + age + site"), "lm(score ~ arm + age + hospital, rows)"),
        (MixedModel(formula="score ~ arm + age"), "lme4::lmer(score ~ arm + age + (1 | hospital), rows)"),
    ],
)
def test_intercept_per_site_leaves_out_few_people_and_counts_them(model, fit):
    rows = draw_centres()
    rows.loc[[*range(20), 250], "age"] = 35
    cohort = rows[rows.age > 36]
    answer = ask(dataclasses.replace(model, where="age > 36"), rows)

    assert_effect_equals(answer, fit, cohort[~cohort.hospital.isin(TINY)], tolerance=0.005)
    accounting = answer.accounting
    assert accounting.rows_read == len(rows)
    assert [step.rows for step in (*accounting.excluded, *accounting.left_out)] == [len(rows) - len(cohort), 7]
    assert str(answer).startswith("The answer is incomplete: 3 of 7 sites are missing")
    assert "Some people are left out of this model" in str(answer)
    assert "no count" not in " ".join(answer.sentences)

    with pytest.raises(RunError, match=r"more than 10%.*without a term or a random intercept"):
        ask(model, draw_centres((30, 30, 30, 4, 4, 4)))


def test_lines_per_site_count_the_tiny_centres_only_together():
    answer = ask(Statistics(("age",), by="site"), draw_centres(), per_site_output=True)
    assert "Some people are left out of this analysis" in str(answer)

    answer = ask(PerSite(Statistics(("age",))), draw_centres(), per_site_output=True)
    assert "left out of" not in str(answer)


def test_stricter_nodes_tell_nothing_of_tiny_centres():
    rows = draw_centres()
    rows.loc[240:245, "age"] = np.nan  # this leaves h3 with three complete rows
    answer = ask(MixedModel(formula="score ~ age + (1 | ward)"), rows, check_implied_counts=True)

    assert (answer.accounting.rows_read, answer.accounting.rows_used) == (249, 240)
    assert "Those people are in no count" in " ".join(answer.sentences)


def test_remedies_of_a_refused_meta_analysis_work():
    rows = draw_centres()
    rows.loc[rows.hospital == "h3", "died"] = 0
    model = Regression(formula="died ~ arm + age", family="logistic")
    with pytest.raises(RunError, match=r"adjusts for site.*to include very small sites"):
        ask(MetaAnalysis(model), rows, per_site_output=True)

    assert_effect_equals(ask(model, rows), "glm(died ~ arm + age, binomial, rows)", rows)
    adjusted = ask(Regression(formula="died ~ arm + age + site", family="logistic"), rows)
    fit = "glm(died ~ arm + age + hospital, binomial, rows)"
    assert_effect_equals(adjusted, fit, rows[~rows.hospital.isin(TINY)], tolerance=0.005)
