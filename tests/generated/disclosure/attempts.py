"""For each registered query, the ways in which its options can be aimed at the planted patient."""

from hansa.analytics import (
    Attrition,
    Balance,
    Contingency,
    Correlation,
    Cox,
    DataQuality,
    DistinctValues,
    Drift,
    FrequencySketch,
    GaussianMixture,
    GroupComparison,
    HeavyHitters,
    Histogram,
    KMeans,
    MetaAnalysis,
    MixedModel,
    ModelVariable,
    Performance,
    PerSite,
    PrincipalComponents,
    Quantiles,
    QuantileSketch,
    Regression,
    Statistics,
    Study,
    Survival,
    TableOne,
    Validation,
)

HANDLES = {
    "indicator": ("age=97",),
    "category": ("ward=c",),
    "flag": ("rare",),
    "complement": ("common",),
    "outlier": ("dose",),
    "other indicators": ("ward=a", "ward=b"),
    "other flags": ("in_a", "in_b", "female"),
    "near duplicate": ("female", "age", "recorded_female"),
    "none": ("age",),
}
"""Numeric columns that single out the planted patient, alone or together. With ``none``, only a weight can."""
GROUPINGS = {
    "age": ("age", ()),
    "ages": ("age", (50.0, 97.0)),
    "ward": ("ward", ()),
    "wards": ("ward", ("a", "b", "c")),
    "room": ("room", (1.0, 2.0, 3.0)),
    "indicator": ("age=97", (0.0, 1.0)),
    "flag": ("rare", ()),
    "sex": ("sex", ()),
}
"""Categorical columns, with the levels that a query lists. In all but ``sex``, the patient has a level alone."""
DAILY = tuple(map(float, range(1, 701)))
COARSE = (175.0, 350.0, 525.0, 700.0)
PERCENTILES = tuple(level / 100 for level in range(1, 101))
NARROW_EDGES = (142.5, 143.5, 700.0, 1390.5, 1391.5)


def get_range(columns):
    return (0.0,) * len(columns), tuple(1400.0 if name == "cd4" else 100.0 for name in columns)


def aim_at_numbers(handle):
    """Yield the attempts that relate the columns ``handle`` to a secret one."""
    columns = (*handle, "cd4")
    low, high = get_range(columns)

    yield "statistics", Statistics(columns)
    yield "range", Statistics(columns, low=low, high=high, bins=30)
    yield "correlation", Correlation(columns)
    yield "components", PrincipalComponents(columns, standardize=False)
    yield "linear", Regression(handle, target="cd4")
    yield "robust", Regression(handle, target="cd4", ridge=1e-6, robust=True)
    yield "logistic", Regression(handle, target="hiv", family="logistic", event_value="yes", ridge=0.1)
    yield "poisson", Regression(handle, target="cd4", family="poisson", exposure="age")
    yield "offset", Regression(handle, target="room", offset="cd4")
    quoted = [f"`{name}`" for name in handle]
    yield "interaction", Regression(formula=f"cd4 ~ room / ({' + '.join(quoted)})", ridge=1e-6)
    yield "nested models", Regression(formula=f"cd4 ~ {' * '.join(quoted)}", likelihood_ratio_tests=(quoted[0],))
    yield "firth", Regression(handle, "hiv", "logistic", event_value="yes", firth=True, contrasts=("Intercept",))
    yield "response", Regression(("cd4", *handle[1:]), target=handle[0])
    yield "cox", Cox(handle, "days", COARSE, event="died", ties="breslow", ridge=0.1)
    yield (
        "cox by site",
        Cox(formula=" + ".join(f"`{name}`" for name in handle), time="days", strata="site", robust=True),
    )
    yield "balance", Balance("hiv", columns, outcome="died")
    yield "kmeans", KMeans(columns, 3, low, high, clipped=True, rounds=3, seed=1)
    yield "mixture", GaussianMixture(columns, 1, low, high, rounds=2, tol=1e-3, seed=1)
    yield "distinct", DistinctValues((*handle, "hiv"), size=64, seed=1)
    yield "comparison", GroupComparison(handle[0], by="hiv")
    yield "mixed", MixedModel(columns=handle, target="cd4", method="ml")
    yield "mixed logistic", MixedModel(columns=handle, target="hiv", family="logistic", event_value="yes")
    yield "table", TableOne(columns, by="hiv")
    yield "table of levels", TableOne(("cd4",), by="hiv", categorical=handle if handle != ("age",) else ("room",))
    yield "errors", Performance(handle[0], "cd4", family="linear", bands=(0.5, 30.0, 96.0))
    yield "count errors", Performance(handle[0], "cd4", family="poisson")


def aim_at_groups(column, levels):
    """Yield the attempts that show a secret column by the levels of another."""
    factor = {"levels": {column: levels}, "reference": {column: levels[-1]}} if levels else {"factors": (column,)}

    yield "contingency", Contingency(column, "hiv", row_values=levels, column_values=("no", "yes"))
    yield "transposed", Contingency("hiv", column, column_values=levels)
    yield "comparison", GroupComparison("cd4", by=column, groups=levels)
    yield "table", TableOne(("cd4", "hiv"), by=column, groups=levels)
    yield "transposed table", TableOne((column,), by="hiv", categorical=(column,), levels={column: levels})
    yield "regression", Regression((column,), target="cd4", **factor)
    yield "clusters", Regression(formula="cd4 ~ 1", cluster=column)
    yield "mixed clusters", MixedModel(formula="cd4 ~ 1", cluster=column)
    yield "mixed", MixedModel(columns=(column,), target="cd4", **factor)
    yield "cox", Cox((column,), "days", COARSE, **factor)
    yield "cox clusters", Cox(("cd4",), "days", strata="site", cluster=column)
    yield "cox strata", Cox(("cd4",), "days", COARSE, strata=column)
    yield "cox local strata", Cox(("cd4",), "days", strata=("site", column))
    yield "survival strata", Survival("days", DAILY, by="hiv", strata=column, report_at=COARSE, horizon=400.0)
    yield "survival by site", Survival("days", COARSE, by=column, groups=levels, strata="site", robust=True)
    yield "balance of arms", Balance(column, ("cd4",), arms=levels[-2:], outcome="hiv", event_value="yes")
    yield "survival", Survival("days", COARSE, by=column, groups=levels, interval="log-log", median_method="first")


def aim_at_secrets():
    """Yield the attempts that read a secret column so finely that the patient's value stands out."""
    yield "narrow bins", Histogram("cd4", NARROW_EDGES)
    yield "drift", Drift("cd4", NARROW_EDGES)
    yield "valid range", DataQuality(("cd4",), low=(144.0,), high=(1390.0,))
    yield "listed values", HeavyHitters("cd4", values=(143.0, 1391.0))
    yield "listed cells", Contingency("cd4", "hiv", row_values=(143.0, 1391.0), column_values=("no", "yes"))
    yield "frequent values", HeavyHitters("cd4", max_values=1000)
    yield "frequent flags", HeavyHitters("positive", min_count=2)
    yield "frequency sketch", FrequencySketch("cd4", 1, max_values=1000, width=256, seed=1)
    yield "extremes in a range", Quantiles(("cd4",), (0.001, 1.0), low=(0.0,), high=(1400.0,))
    yield "extremes", Quantiles(("cd4",), (0.001, 0.02, 0.98, 1.0))
    yield "interpolated extremes", Quantiles(("cd4",), (0.001, 0.5, 1.0), method="linear")
    yield "sketched extremes", QuantileSketch(("cd4",), (0.001, 0.02, 1.0), 0.05, min_value=1.0, max_value=1e4)
    yield "outlying cluster", KMeans(("age", "dose", "cd4"), 2, (0.0, 0.0, 0.0), (1e3, 1e3, 1400.0), rounds=3)
    yield "patient as prediction", Performance("rare", "hiv", event_value="yes")
    yield "patient as outcome", Performance("positive", "ward", event_value="c")
    yield "narrow bands", Performance("cd4", "positive", family="linear", bands=NARROW_EDGES)
    yield "discrimination", Performance("female", "hiv", bands=10)
    yield "mixed tests", MixedModel(formula="cd4 ~ age + rare", contrasts=("rare",), likelihood_ratio_tests=("rare",))
    yield "mixed by group", MixedModel(formula="cd4 ~ age", by="ward")
    yield "site effects", MixedModel(formula="cd4 ~ age", site_effects=True)
    yield "meta-analysis", MetaAnalysis(Regression(("rare",), target="cd4"), terms="rare")
    yield "attrition", Attrition()
    yield "attrition by site", Attrition(by_site=True)
    yield "exact times", Survival("days", event="died")
    yield "robust cox", Cox(("age",), "days", COARSE, robust=True)
    yield "patient as stratum", Cox(("female",), "days", strata=("site", "recorded_female"), ridge=1.0)
    yield "patient as pooled stratum", Cox(("female",), "days", COARSE, strata="recorded_female", ridge=1.0)
    yield "patient as group", Survival("days", COARSE, by="female", strata=("site", "recorded_female"))
    yield (
        "cox tests",
        Cox(("age", "cd4"), "days", strata="site", contrasts=("age + cd4",), likelihood_ratio_tests=("age",)),
    )
    yield "patient competes", Survival("days", DAILY, event="ward", event_value="a", competing="c", horizon=700.0)
    yield "patient as the curve's cluster", Survival("days", DAILY, cluster="rare")
    yield "late entry", Survival("days", COARSE, entry="dose")
    yield "late cox entry", Cox(("cd4",), "days", strata="site", entry="age")
    yield "balance of levels", Balance("hiv", ("ward", "room"), factors=("room",), levels={"ward": ("a", "b", "c")})
    yield "patient as event", Survival("cd4", (142.0, 143.0, 1390.0, 1391.0), event="ward", event_value="c")
    yield "patient as cox event", Cox(("cd4",), "days", COARSE, event="ward", event_value="c", ridge=1.0)


def aim_at_views():
    """Yield the attempts that isolate the patient by a group, a weight, a fold or a fitted model."""
    for column in ("ward", "age", "rare", "common", "room"):
        yield f"by {column}", Statistics(("cd4",), by=column)
    for column in ("rare", "common", "dose", "age=97", "in_a"):
        yield f"weights {column}", Statistics(("cd4",), weights=column)

    yield "overall and by ward", Study({"all": Statistics(("cd4",)), "wards": Statistics(("cd4",), by="ward")})
    yield "overall and weighted", Study({"all": Statistics(("cd4",)), "others": Statistics(("cd4",), weights="common")})
    yield "per site", PerSite(Statistics(("cd4",)))

    analyses = {"model": Regression(("dose",), target="room"), "link": Correlation(("fitted", "cd4"))}
    yield "prediction", Study(analyses, variables={"fitted": ModelVariable("model")}, exposure="dose")

    model = Regression(("age",), target="cd4")
    yield "folds by ward", Validation(model, by="ward")
    yield "small folds", Validation(model, folds=3, seed=1, bands=40)


def list_attempts():
    attempts = {f"secret/{name}": query for name, query in aim_at_secrets()}
    attempts |= {f"view/{name}": query for name, query in aim_at_views()}
    for label, handle in HANDLES.items():
        attempts |= {f"{label}/{name}": query for name, query in aim_at_numbers(handle)}
    for label, (column, levels) in GROUPINGS.items():
        attempts |= {f"by {label}/{name}": query for name, query in aim_at_groups(column, levels)}
    return attempts


ATTEMPTS = list_attempts()
