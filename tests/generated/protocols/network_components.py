"""The learners, stages and queries that ``test_components_over_network.py`` runs."""

from hansa import analytics

LEARNERS = {"sklearn": "fedavg", "xgboost": "boosting", "lightgbm": "boosting"}
"""Each learner, with the protocol that trains it."""
FRAMEWORK_LEARNERS = ("jax", "keras", "lightning", "hugging_face")
STAGES = ("trimmed_mean", "geometric_median", "krum", "multi_krum", "meamed", "mda", "centered_clip", "nnm", "arc")

_MODEL = analytics.Regression(("age",), "died", "logistic")
_RANGES = {"low": (30.0, 10.0), "high": (90.0, 40.0)}
QUERIES = {
    "histogram": analytics.Histogram("age", (55.0, 65.0)),
    "quantiles": analytics.Quantiles(("age",), (0.5,)),
    "correlation": analytics.Correlation(("age", "bmi")),
    "table_one": analytics.TableOne(("age", "bmi"), by="arm"),
    "contingency": analytics.Contingency("arm", "died"),
    "comparison": analytics.GroupComparison("age", "arm"),
    "survival": analytics.Survival("days", (100.0, 200.0), event="died", by="arm"),
    "mixed_model": analytics.MixedModel(formula="bmi ~ age"),
    "meta_analysis": analytics.MetaAnalysis(_MODEL),
    "validation": analytics.Validation(_MODEL, by="site"),
    "study": analytics.Study({"ages": analytics.Statistics(("age",)), "model": _MODEL}),
    "per_site": analytics.PerSite(_MODEL),
    "quality": analytics.DataQuality(("age", "bmi")),
    "drift": analytics.Drift("bmi", (26.0,)),
    "performance": analytics.Performance("bmi", "age", family="linear"),
    "principal_components": analytics.PrincipalComponents(("age", "bmi")),
    "kmeans": analytics.KMeans(("age", "bmi"), 2, rounds=2, **_RANGES),
    "gaussian_mixture": analytics.GaussianMixture(("age", "bmi"), 1, rounds=2, **_RANGES),
    "quantile_sketch": analytics.QuantileSketch(("age",), (0.5,), 0.1, min_value=1.0, max_value=100.0),
    "frequency_sketch": analytics.FrequencySketch("arm", 10, width=64),
    "distinct_values": analytics.DistinctValues(("days",), size=1024),
}
