"""Repeating each person's row adds no information, so no query may silently become more certain."""

import re
from dataclasses import replace

import numpy as np
import pytest
from scipy import stats

from hansa import analytics as queries
from hansa.analytics.cluster_robust import SEVERAL_ROWS
from hansa.config import registry
from tests.analytics.pooled import make_cohort
from tests.analytics.simulation import ask
from tests.generated.stable import stable_query

pytestmark = pytest.mark.slow

INFERENCE = re.compile(r".*(p_value|p_kruskal|standard_error|low|high|margin)")
WARNING = re.compile(rf"{SEVERAL_ROWS}.*(as independent|ignores that)")
COLUMNS = ("age", "pressure")
RANGES = ((20.0, 80.0), (100.0, 180.0))
MODEL = queries.Regression(formula="died ~ age + sex", family="logistic", contrasts=("Intercept + age",))

QUERIES = {
    "attrition": queries.Attrition(),
    "balance": queries.Balance("died", COLUMNS),
    "comparison": queries.GroupComparison("pressure", "sex"),
    "contingency": queries.Contingency("sex", "died"),
    "correlation": queries.Correlation(COLUMNS),
    "cox": queries.Cox(("age",), "years", event="died", strata="site", ties="breslow"),  # copies are ties
    "distinct_values": queries.DistinctValues(("arm",)),
    "drift": queries.Drift("age", (60.0,)),
    "frequency_sketch": queries.FrequencySketch("ward", 1),
    "frequent_values": queries.HeavyHitters("ward"),
    "gaussian_mixture": queries.GaussianMixture(COLUMNS, 1, *RANGES),
    "histogram": queries.Histogram("age", (60.0,)),
    "kmeans": queries.KMeans(COLUMNS, 2, *RANGES, rounds=3),
    "meta_analysis": queries.MetaAnalysis(replace(MODEL, contrasts=()), terms="age"),
    "mixed_model": queries.MixedModel(formula="pressure ~ age"),
    "per_site": queries.PerSite(MODEL),
    "performance": queries.Performance("risk", "died"),
    "principal_components": queries.PrincipalComponents(COLUMNS),
    "quality": queries.DataQuality(COLUMNS),
    "quantile_sketch": queries.QuantileSketch(("age",), (0.5,)),
    "quantiles": queries.Quantiles(("age",), (0.5,)),
    "regression": MODEL,
    "statistics": queries.Statistics(COLUMNS),
    "study": queries.Study({"model": MODEL, "table": queries.Contingency("sex", "died", by="ward")}),
    "survival": queries.Survival("years", event="died", by="sex", report_at=(1.0, 2.0), horizon=2.0),
    "table_one": queries.TableOne(("age", "arm"), "sex"),
    "validation": queries.Validation(MODEL, by="ward"),
}
CLUSTERED = {"comparison", "cox", "meta_analysis", "per_site", "regression", "survival"}
"""The queries whose main table and notes account for people, so that no remark excuses them."""


def make_robust(query):
    """Return the query with sandwich standard errors in each of its models."""
    if isinstance(query, queries.Study):
        return replace(query, analyses={name: make_robust(part) for name, part in query.analyses.items()})

    for setting in ("model", "query"):
        if hasattr(query, setting):
            return replace(query, **{setting: make_robust(getattr(query, setting))})
    return replace(query, robust=True) if hasattr(query, "robust") else query


def assert_no_more_certain(repeated, expected, *, is_strict=False, is_excused=False):
    is_excused = is_excused or any(map(WARNING.search, repeated.sentences))

    for name, values in (repeated.columns | repeated.notes).items():
        is_named = any(f"column {name} treats the rows as independent" in remark for remark in repeated.sentences)
        if INFERENCE.fullmatch(name) and (is_strict or not (is_excused or is_named)):
            robust = (expected.columns | expected.notes)[name]
            is_omitted = np.isnan(values) & (not is_strict)
            np.testing.assert_allclose(np.where(is_omitted, robust, values), robust, rtol=1e-5, err_msg=name)

    is_collection = not any(map(INFERENCE.fullmatch, repeated.names))
    for name, table in repeated.tables.items():
        assert_no_more_certain(
            table, expected.tables[name], is_strict=is_strict and is_collection, is_excused=is_excused
        )


def test_every_query_has_a_case():
    assert {name: type(query) for name, query in QUERIES.items()} == {
        name: registry.find("queries", name) for name in registry.BUILT_IN["queries"]
    }


@pytest.mark.essential(cover=[stable_query])
@pytest.mark.parametrize("name", registry.BUILT_IN["queries"])
def test_eight_copies_of_each_person_give_the_same_inference_or_a_warning(name):
    people = make_cohort(rows=150).assign(mrn=range(150), risk=lambda rows: rows.age / 120)
    repeated = ask(QUERIES[name], people.loc[people.index.repeat(8)], person="mrn")
    expected = ask(make_robust(QUERIES[name]), people, person="mrn")

    if name == "comparison":  # it has no setting robust
        groups = people.groupby("sex").pressure
        variance = (groups.var(ddof=0) / groups.size()).sum()
        expected.notes["p_value"] = stats.chi2.sf(np.ptp(groups.mean()) ** 2 / variance, 1)

    assert_no_more_certain(repeated, expected, is_strict=name in CLUSTERED)
