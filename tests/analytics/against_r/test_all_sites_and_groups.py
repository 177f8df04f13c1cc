"""Under a new node's rules, a number that combines sites or groups equals R's for all of them, or is not given."""

import dataclasses

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa.analytics import Analysis, Cox, MetaAnalysis, MixedModel, Regression, Survival
from hansa.errors import RunError
from tests.analytics.r_oracle import run_r
from tests.analytics.simulation import ask as ask_unchecked
from tests.generated.disclosure.hospitals import POLICY, simulate_at_nodes

pytestmark = pytest.mark.slow

NEW_NODE = dataclasses.replace(POLICY, min_rows=5, profile="checked", per_site_output=True)
LOGISTIC = Regression(formula="died ~ arm + age", family="logistic")
POOL = """
library(survival)
fits <- sapply(split(rows, rows$hospital), function(site) {
  site <- site[sapply(site, function(column) length(unique(na.omit(column))) > 1)]
  fit <- %s
  c(coef(fit)["arm"], vcov(fit)["arm", "arm"])
})
pooled <- lapply(c("FE", "DL", "REML"), function(method) metafor::rma(fits[1, ], fits[2, ], method = method))
list(estimates = unname(sapply(pooled, coef)), errors = sapply(pooled, function(fit) fit$se), p = pooled[[1]]$QEp)
"""
GLM = "glm(died ~ . - days, binomial, site)"
COXPH = "coxph(Surv(days, died) ~ ., site)"


def draw_trial(*deaths):
    """Return a hospital with 80 patients per arm for each pair of numbers of deaths."""
    rng = np.random.default_rng(3)
    died = 1 * np.concatenate([np.arange(80) < count for pair in deaths for count in pair])
    index = np.arange(len(died))
    rows = pd.DataFrame({"hospital": [f"h{number}" for number in index // 160], "arm": index // 80 % 2, "died": died})
    return rows.assign(age=rng.normal(60 + 3 * died, 10), days=rng.uniform(1, 300, len(died)))


def ask(query, rows, **settings):
    tables = {name: site.drop(columns="hospital") for name, site in rows.groupby("hospital")}
    if "optional_columns" in settings:
        tables = {name: site.dropna(axis=1, how="all") for name, site in tables.items()}

    plan = hs.Plan(Analysis(query=query), aggregation=hs.secure_sum(), **settings)
    return simulate_at_nodes(plan, hs.data.load(tables), NEW_NODE).raise_if_failed().results["server"]


def assert_equals_metafor(answer, rows, model=GLM, tolerance=0.0051):
    expected = run_r(POOL % model, rows=rows)
    np.testing.assert_allclose(answer.columns["coefficient"][-3:], expected["estimates"], atol=tolerance)
    np.testing.assert_allclose(answer.columns["standard_error"][-3:], expected["errors"], atol=tolerance)


def list_hidden(answer):
    return [label for label, value in answer["coefficient"].items() if np.isnan(value)]


@pytest.mark.parametrize(("model", "in_r"), [(LOGISTIC, GLM), (Cox(("arm", "age"), "days", event="died"), COXPH)])
def test_a_sparse_site_is_pooled_and_hidden_with_another(model, in_r):
    rows = draw_trial((10, 9), (8, 8), (24, 3))
    answer = ask(MetaAnalysis(model, terms="arm"), rows)

    assert_equals_metafor(answer, rows, in_r)
    assert list_hidden(answer) == ["h0", "h2"]
    assert np.isnan(answer["weight"]["h2"]) and "h2" not in " ".join(answer.sentences)


def test_an_infinite_estimate_gets_no_weight_although_its_robust_error_is_small():
    rows = draw_trial((10, 9), (8, 8), (12, 6), (14, 0))
    query = MetaAnalysis(dataclasses.replace(LOGISTIC, robust=True), terms="arm")
    answer = ask(query, rows)

    assert_equals_metafor(answer, rows[rows.hospital != "h3"], tolerance=0.06)
    assert "At 1 of the sites with hidden lines, the estimate is infinite" in " ".join(answer.sentences)
    assert "h3 is left out for arm" in str(ask_unchecked(query, rows))


def test_an_empty_cell_of_another_covariate_costs_no_site():
    rows = draw_trial((20, 19), (18, 18), (24, 8))
    rows["frail"] = 1 * ((rows.index % 3 == 0) & ((rows.hospital != "h2") | (rows.died == 0)))
    query = MetaAnalysis(Regression(formula="died ~ arm + age + frail", family="logistic"), terms="arm")

    assert_equals_metafor(ask_unchecked(query, rows), rows, tolerance=1e-3)


@pytest.mark.parametrize("size", [480, 323], ids=["few events", "small site"])
def test_a_withheld_fit_refuses_the_meta_analysis(size):
    with pytest.raises(RunError, match=r"no fit may be released for h2.*adjusts for site"):
        ask(MetaAnalysis(LOGISTIC), draw_trial((10, 9), (8, 8), (2, 1))[:size])


@pytest.mark.parametrize(
    ("model", "in_r", "settings"),
    [
        (Regression(formula="died ~ arm + age + smoker", family="logistic"), GLM, {"optional_columns": ("age",)}),
        (Cox(("arm", "age", "smoker"), "days", event="died", where="days > 0"), COXPH, {}),
    ],
)
def test_a_site_omits_a_covariate_that_it_lacks(model, in_r, settings):
    rows = draw_trial((20, 19), (18, 18), (24, 8))
    rows["age"] = rows.age.mask(rows.hospital == "h0").mask(rows.hospital == "h2", 65)
    rows["smoker"] = rows.index % 2
    answer = ask(MetaAnalysis(model), rows, **settings).tables["arm"]

    assert_equals_metafor(answer, rows, in_r, tolerance=1e-3)
    remarks = " ".join(answer.sentences)
    assert "h0 is not adjusted for age" in remarks and "h2 omits age" in remarks and "single" not in remarks


@pytest.mark.parametrize("smokers", [0, 2])
def test_a_site_with_few_flagged_people_looks_like_one_with_none(smokers):
    rows = draw_trial((20, 19), (18, 18), (24, 8))
    rows["smoker"] = np.where(rows.hospital == "h0", rows.index < smokers, rows.index % 2)

    with pytest.raises(RunError, match=r"no fit may be released for h0.*'smoker' has the same value"):
        ask(MetaAnalysis(Regression(formula="died ~ arm + age + smoker", family="logistic"), terms="arm"), rows)


def test_the_test_of_interaction_includes_a_hidden_group():
    rows = draw_trial((10, 9), (8, 8), (24, 3))
    mixed = rows.assign(ward=rows.hospital, hospital=[f"h{index % 3}" for index in rows.index])
    query = dataclasses.replace(LOGISTIC, by="ward")
    answer = ask(query, mixed)

    assert answer.notes["arm interaction_p_value"] == pytest.approx(run_r(POOL % GLM, rows=rows)["p"], rel=0.05)
    assert ["arm" in list_hidden(table) for table in answer.tables.values()] == [True, False, True]
    assert not answer.tables["ward=h0"].fit

    answer = ask(query, mixed.drop(range(320, 343)))
    assert not answer.notes and "it would leave out ward=h2" in " ".join(answer.sentences)


def test_the_log_rank_test_includes_a_group_whose_curve_is_hidden():
    rows = draw_trial((10, 9), (18, 18), (2, 1))
    rows = rows.assign(ward=rows.hospital, hospital=[f"h{index % 3}" for index in rows.index], days=rows.days // 60 + 1)
    answer = ask(Survival("days", (1, 2, 3, 4, 5), event="died", by="ward"), rows)

    expected = run_r("survival::survdiff(survival::Surv(days, died) ~ ward, rows)$chisq", rows=rows)
    assert answer.notes["chi_squared"] == pytest.approx(expected)


def test_a_single_withheld_site_effect_hides_a_second():
    query = MixedModel(formula="died ~ arm", family="logistic", site_effects=True)
    answer = ask(query, draw_trial((10, 9), (28, 28), (2, 1)))

    assert list_hidden(answer.tables["site effects"]) == ["h0", "h2"]
