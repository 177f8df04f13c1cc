"""An instance of each registered query, and a run that answers it."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np

import hansa as hs
from hansa import analytics as queries

COLUMNS = ("age", "chol")
RANGE: dict[str, Any] = {"low": (20.0, 100.0), "high": (90.0, 400.0)}
QUERIES = {
    "statistics": (queries.Statistics(COLUMNS), "mean ± standard deviation"),
    "histogram": (queries.Histogram("age", (40, 50, 60, 70)), "Histogram of age"),
    "quantiles": (queries.Quantiles(COLUMNS), "Quantiles of chol"),
    "quantile_sketch": (queries.QuantileSketch(COLUMNS), "Quantiles of chol"),
    "correlation": (queries.Correlation((*COLUMNS, "months")), "Pearson correlation"),
    "quality": (queries.DataQuality(COLUMNS, low=(40.0, 170.0), high=(70.0, 300.0)), "missing"),
    "table_one": (queries.TableOne(COLUMNS, by="sex"), "age, mean (SD)"),
    "contingency": (queries.Contingency("sex", "target"), "Counts"),
    "comparison": (queries.GroupComparison("age", "sex"), "Group means"),
    "drift": (queries.Drift("age", (50, 60)), "Histogram of age"),
    "regression": (queries.Regression((*COLUMNS, "sex"), family="logistic"), "s with 95% confidence"),
    "survival": (queries.Survival("months", grid=(3, 6, 12, 18, 24), by="sex"), "Kaplan-Meier"),
    "balance": (queries.Balance("sex", COLUMNS), "Covariate balance"),
    "cox": (queries.Cox((*COLUMNS, "sex"), "months", grid=(3, 6, 12, 18, 24)), "Hazard ratios"),
    "mixed_model": (queries.MixedModel(columns=("age",), target="chol"), "s with 95% confidence"),
    "meta_analysis": (queries.MetaAnalysis(queries.Regression(COLUMNS, family="logistic")), "Meta-analysis of"),
    "performance": (queries.Performance("age", "chol", family="linear"), "Calibration"),
    "principal_components": (queries.PrincipalComponents((*COLUMNS, "months")), "Explained variance"),
    "kmeans": (queries.KMeans(COLUMNS, 2, rounds=3, **RANGE), "chol"),
    "gaussian_mixture": (queries.GaussianMixture(COLUMNS, 2, rounds=3, **RANGE), "age"),
    "frequent_values": (queries.HeavyHitters("sex", values=(0, 1)), "Rows by sex"),
    "frequency_sketch": (queries.FrequencySketch("sex", 20, width=64), "Rows by sex"),
    "distinct_values": (queries.DistinctValues(("age",), size=512), "Distinct values"),
    "attrition": (queries.Attrition(), "n = 600"),
    "per_site": (queries.PerSite(queries.Histogram("age", (50, 60))), "Histogram of age"),
    "validation": (queries.Validation(queries.Regression(("age",), "chol"), folds=2), "Calibration"),
    "study": (queries.Study({"ages": queries.Histogram("age", (50, 60))}), "Histogram of age"),
}


def analyze(name: str, folder: Path) -> Any:
    rng = np.random.default_rng(0)
    age, sex = rng.normal(55, 9, 600).round(), rng.integers(2, size=600)
    x = np.column_stack([age, rng.normal(150 + 1.5 * age, 35), sex, rng.exponential(20 - 7 * sex).round() + 1])
    sick = (rng.normal(age + 4 * sex, 10) > 52).astype(np.int64)
    data = hs.data.arrays(x, sick, features=[*COLUMNS, "sex", "months"]).partition(hs.data.IID(), parties=3)
    plan = hs.Plan(queries.Analysis(query=QUERIES[name][0]), aggregation=hs.clip(1.0) | hs.secure_sum(), name=name)
    return hs.simulate(plan, data, folder=folder, progress=False).results["server"]
