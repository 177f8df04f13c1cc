"""Every query as a subject, with its oracle in pandas, SciPy, statsmodels, lifelines or scikit-learn."""

import warnings
from functools import partial

import numpy as np
import pandas as pd
from scipy import stats

import hansa as hs
from hansa import analytics
from tests.generated.subject import Subject

XZ = ("x", "z")
EDGES = (-0.5004, 0.5004)
GRID = (1.0, 2.0, 3.0, 4.0, 5.0)
SHARES = (0.1, 0.5, 0.9)
SUBJECTS = {}


class Answer:
    """An answer whose columns are arrays."""

    def __init__(self, answer):
        self.rows, self.names, self.values, self.notes = answer.rows, answer.names, answer.values, answer.notes
        self.tables = answer.tables

    def __getitem__(self, name):
        return np.array(self.values[self.names.index(name)])


def query(name, columns, oracle, target="event", **settings):
    """Register a function ``(table, ask) -> results`` as the subject ``name``, or ``name.variant``."""

    def register(read):
        def run(table, folder):
            shown = dict.fromkeys([*columns, target] if target else columns)
            missing = "keep" if table.frame[[*shown]].isna().any(axis=None) else None
            data = table.load_parties(folder, shown, target=target, missing=missing, encode=None)

            def ask(query):
                protocol = analytics.Analysis(query=query, min_rows=1)
                plan = hs.Plan(protocol, aggregation=hs.clip(1.0) | hs.secure_sum())
                return Answer(hs.simulate(plan, data).results["server"])

            return read(table, ask)

        covers = ("protocols:analysis", f"queries:{name.partition('.')[0]}")
        SUBJECTS[name] = Subject(covers, columns, run, lambda table: oracle(table.pooled), **settings)
        return read

    return register


def _names(table, columns=XZ):
    return tuple(map(table.name, columns))


def _labels(table, column):
    return tuple(table.label(column, value) for value in sorted(table.frame[column].unique().tolist()))


def _ask_about_event(table, ask, make):
    """Name the event only if Hansa asks for it, which it must do rather than guess."""
    try:
        return ask(make())
    except hs.errors.HansaError as error:
        if "event_value" not in str(error) or table.label("event", 1) in (1, "yes"):
            raise
    return ask(make(event_value=table.label("event", 1)))


def _decode_rows(table, answer):
    return [table.decode(column, row) for column, row in zip(XZ, np.transpose(answer.values), strict=True)]


def _describe(rows):
    return {"count": rows.x.count(), "mean": rows.x.mean(), "std": rows.x.std()}


@query("statistics", XZ, _describe)
@query("statistics.no_target", XZ, _describe, target=None)
def _statistics(table, ask):
    answer = ask(analytics.Statistics(_names(table)))
    mean, deviation = table.decode("x", answer["mean"][0]), answer["std"][0] / table.scale("x")
    return {"count": answer["count"][0], "mean": mean, "std": deviation}


@query("correlation", (*XZ, "amount"), lambda rows: {"r": rows[[*XZ, "amount"]].corr()})
def _correlation(table, ask):
    return {"r": ask(analytics.Correlation(_names(table, (*XZ, "amount")))).values}


def _pca(rows):
    from sklearn.decomposition import PCA

    fit = PCA().fit(stats.zscore(rows[[*XZ, "amount"]].dropna().to_numpy()))
    return {"loadings": abs(fit.components_), "shares": fit.explained_variance_ratio_}


@query("principal_components", (*XZ, "amount"), _pca)
def _principal_components(table, ask):
    values = np.array(ask(analytics.PrincipalComponents(_names(table, (*XZ, "amount")))).values)
    return {"loadings": abs(values[:, :3]), "shares": values[:, 3]}


def _bin(column):
    return pd.cut(column, [-np.inf, *EDGES, np.inf], right=False)


@query("histogram", ("x",), lambda rows: {"count": _bin(rows.x).value_counts(sort=False)})
def _histogram(table, ask):
    return {"count": ask(analytics.Histogram(table.name("x"), tuple(table.encode("x", EDGES))))["count"]}


def _chi_squared(first, second):
    test = stats.chi2_contingency(pd.crosstab(first, second), correction=False)
    return {"chi_squared": test.statistic, "p_value": test.pvalue}


@query("drift", ("z",), lambda rows: _chi_squared(rows.site, _bin(rows.z)), exempt={"regroup": "it compares parties"})
def _drift(table, ask):
    return ask(analytics.Drift(table.name("z"), tuple(table.encode("z", EDGES)))).notes


@query("contingency", ("arm", "years"), lambda rows: _chi_squared(rows.arm, rows.years))
def _contingency(table, ask):
    values = _labels(table, "arm"), _labels(table, "years")
    return ask(analytics.Contingency(*_names(table, ("arm", "years")), *values)).notes


def _quantiles_of(rows):
    return {"quantiles": np.nanquantile(rows[[*XZ]], SHARES, axis=0, method="inverted_cdf").T}


@query("quantiles", XZ, _quantiles_of)
def _quantiles(table, ask):
    return {"quantiles": _decode_rows(table, ask(analytics.Quantiles(_names(table), SHARES)))}


_RELATIVE = dict.fromkeys(("large_offset", "dates", "shift"), "the sketch's error is relative to the value")


@query("quantile_sketch", XZ, _quantiles_of, tolerance=0.021, exempt=_RELATIVE)
def _quantile_sketch(table, ask):
    scales = [table.scale(column) for column in XZ]
    sketch = analytics.QuantileSketch(_names(table), SHARES, min_value=1e-4 * min(scales), max_value=1e3 * max(scales))
    return {"quantiles": _decode_rows(table, ask(sketch))}


def _test_means(rows, by):
    groups = [group.dropna() for _, group in rows.groupby(by).x]
    test = stats.ttest_ind(*groups, equal_var=False) if by == "arm" else stats.f_oneway(*groups)
    return {"mean": [group.mean() for group in groups], "p_value": test.pvalue}


def _comparison(by, table, ask):
    answer = ask(analytics.GroupComparison(table.name("x"), table.name(by), _labels(table, by)))
    return {"mean": table.decode("x", answer["mean"]), "p_value": answer.notes["p_value"]}


for _variant, _by in (("t_test", "arm"), ("anova", "years")):
    query(f"comparison.{_variant}", ("x", _by), partial(_test_means, by=_by))(partial(_comparison, _by))


def _describe_arms(rows):
    by_arm = [group.dropna() for _, group in rows.groupby("arm").x]
    return {
        "quartiles": [group.quantile([0.25, 0.5, 0.75]) for group in by_arm],
        "p_value": [_test_means(rows, "arm")["p_value"], _chi_squared(rows.years, rows.arm)["p_value"]],
        "p_kruskal": stats.kruskal(*by_arm).pvalue,
    }


@query("table_one", ("x", "years", "arm"), _describe_arms)
def _table_one(table, ask):
    x, years, arm = _names(table, ("x", "years", "arm"))
    answer = ask(analytics.TableOne((x,), arm, categorical=(years,), groups=_labels(table, "arm")))
    lines = [answer.rows.index(f"{x} q{level}") for level in (25, 50, 75)]
    tests = Answer(answer.tables["tests"])
    return {
        "quartiles": [table.decode("x", answer[group][lines]) for group in answer.names[1:]],
        "p_value": tests["p_value"],
        "p_kruskal": tests["p_kruskal"][0],
    }


TARGETS = {"linear": "amount", "logistic": "event", "poisson": "visits"}


def fit_glm(rows, family, columns=XZ):
    import statsmodels.api as sm

    rows = rows.dropna(subset=[*columns])
    x, y = sm.add_constant(rows[[*columns]], has_constant="add"), rows[TARGETS[family]]
    if family == "poisson":
        return sm.GLM(y, x, sm.families.Poisson(), exposure=rows.years).fit(tol=1e-12)
    return sm.OLS(y, x).fit() if family == "linear" else sm.GLM(y, x, sm.families.Binomial()).fit(tol=1e-12)


def _slopes_of(family, rows):
    fit = fit_glm(rows, family)
    return {"coefficient": fit.params[1:], "standard_error": fit.bse[1:], "p_value": fit.pvalues[1:]}


def _read_slopes(table, answer, target):
    unit = np.array([table.scale(column) for column in XZ]) / table.scale(target)
    scaled = {name: answer[name][-2:] * unit for name in ("coefficient", "standard_error")}
    return scaled | {"p_value": answer["p_value"][-2:]}


def _regression(family, table, ask):
    exposure = {"exposure": table.name("years")} if family == "poisson" else {}
    make = partial(analytics.Regression, _names(table), family=family, **exposure)
    return _read_slopes(table, _ask_about_event(table, ask, make), TARGETS[family])


for _family, _target in TARGETS.items():
    _columns = (*XZ, _target, "years")
    query(f"regression.{_family}", _columns, partial(_slopes_of, _family), _target)(partial(_regression, _family))


def _fit_mixed_model(rows):
    import statsmodels.formula.api as smf

    with warnings.catch_warnings(action="ignore"):  # statsmodels warns of a variance of zero
        model = smf.mixedlm("amount ~ x + z", rows.dropna(subset=[*XZ]), groups="site")
        return {"coefficient": model.fit(method="powell", ftol=1e-12).fe_params[1:]}


_BY_SITE = {"regroup": "it models the differences between parties"}


@query("mixed_model", (*XZ, "amount"), _fit_mixed_model, "amount", tolerance=1e-4, exempt=_BY_SITE)
def _mixed_model(table, ask):
    return _read_slopes(table, ask(analytics.MixedModel(columns=_names(table))), "amount")


def _pool_slopes(rows):
    fits = [fit_glm(part, "linear") for _, part in rows.groupby("site")]
    return {"fixed": np.average([fit.params["x"] for fit in fits], weights=[fit.bse["x"] ** -2 for fit in fits])}


@query("meta_analysis", (*XZ, "amount"), _pool_slopes, "amount", exempt=_BY_SITE)
def _meta_analysis(table, ask):
    answer = ask(analytics.MetaAnalysis(analytics.Regression(_names(table)), terms=table.name("x")))
    fixed, *random = answer["coefficient"][-3:] * table.scale("x") / table.scale("amount")
    return {"fixed": fixed, "random": random}


def _measure_errors(rows):
    rows = rows[["x", "amount"]].dropna()
    return {"rows": len(rows), "slope": np.polyfit(rows.x, rows.amount, 1)[0]}


@query("performance", ("x", "amount"), _measure_errors, "amount")
def _performance(table, ask):
    answer = ask(analytics.Performance(table.name("x"), family="linear"))
    return {
        "rows": answer["rows"][0],
        "slope": answer["calibration_slope"][0] * table.scale("x") / table.scale("amount"),
    }


def _fit_cox(rows):
    from lifelines import CoxPHFitter

    rows = rows[[*XZ, "time", "event"]].dropna()
    fit = CoxPHFitter().fit(rows, "time", "event", fit_options={"precision": 1e-12, "r_precision": 1e-14})
    return {"coefficient": fit.params_, "standard_error": fit.standard_errors_, "p_value": fit.summary.p}


@query("cox", (*XZ, "time", "event"), _fit_cox, tolerance=1e-4)
def _cox(table, ask):
    make = partial(analytics.Cox, _names(table), table.name("time"), GRID)
    return _read_slopes(table, _ask_about_event(table, ask, make), "event")


def _standardize_differences(rows):
    control, treated = (arm[[*XZ]] for _, arm in rows.groupby("event"))
    return {"difference": abs(treated.mean() - control.mean()) / np.sqrt((treated.var() + control.var()) / 2)}


_UNWEIGHTED_SCALE = dict.fromkeys(("weights", "duplicate"), "the standard deviations ignore the sample weights")


@query("balance", (*XZ, "event"), _standardize_differences, exempt=_UNWEIGHTED_SCALE)
def _balance(table, ask):
    return {"difference": abs(ask(analytics.Balance(table.name("event"), _names(table)))["after"])}


def _fit_kaplan_meier(rows):
    from lifelines import KaplanMeierFitter
    from lifelines.statistics import multivariate_logrank_test

    curves = [KaplanMeierFitter().fit(arm.time, arm.event).predict(GRID) for _, arm in rows.groupby("arm")]
    return {"survival": curves, "p_value": multivariate_logrank_test(rows.time, rows.arm, rows.event).p_value}


@query("survival", ("time", "arm", "event"), _fit_kaplan_meier)
def _survival(table, ask):
    groups = {"by": table.name("arm"), "groups": _labels(table, "arm")}
    answer = _ask_about_event(table, ask, partial(analytics.Survival, table.name("time"), GRID, **groups))
    curves = [answer[name] for name in answer.names if name.endswith(" survival")]
    return {"survival": curves, "p_value": answer.notes["p_value"]}


def _box(table):
    low, high = (tuple(float(table.encode(column, end)) for column in XZ) for end in (-2, 2))
    return {"low": low, "high": high}


def _is_fixed_point(rows):
    return {"step": 0.0, "rows": len(rows[[*XZ]].dropna())}


@query("kmeans", XZ, _is_fixed_point, tolerance=1e-3)
def _kmeans(table, ask):
    """Local optima differ, so the answer must be a fixed point of scikit-learn's Lloyd iteration."""
    from sklearn.cluster import KMeans

    answer = ask(analytics.KMeans(_names(table), 2, **_box(table)))
    rows, scales = table.pooled[[*XZ]].dropna().to_numpy(), np.array([table.scale(column) for column in XZ])
    scales /= scales.max()
    centres = np.transpose([table.decode(column, answer[table.name(column)]) for column in XZ])
    centres = centres[np.array(answer["count"]) > 0] * scales
    moved = KMeans(len(centres), init=centres, n_init=1, max_iter=1).fit(rows * scales).cluster_centers_
    return {"step": abs((moved - centres) / scales).max(), "rows": np.nansum(answer["count"])}


def _moments(rows):
    rows = rows[[*XZ]].dropna()
    return {"mean": rows.mean(), "variance": rows.var(ddof=0)}


@query("gaussian_mixture", XZ, _moments, tolerance=1e-3)
def _gaussian_mixture(table, ask):
    """After any EM step, the mixture has the mean and variance of the rows."""
    answer = ask(analytics.GaussianMixture(_names(table), 2, rounds=4, **_box(table)))
    means = np.array([table.decode(column, answer[table.name(column)]) for column in XZ])
    spreads = np.array([np.divide(answer[f"variance of {table.name(c)}"], table.scale(c) ** 2) for c in XZ])
    mean = means @ answer["share"]
    return {"mean": mean, "variance": (spreads + means**2) @ answer["share"] - mean**2}


def _count_codes(rows):
    return {"count": rows.code.value_counts().sort_index()}


def _frequencies(kind, table, ask):
    answer = ask(kind(table.name("code"), 1))
    counts = dict(zip(answer.rows, answer["count"], strict=True))
    return {"count": [counts.get(str(label), 0) for label in _labels(table, "code")]}


query("frequent_values", ("code",), _count_codes)(partial(_frequencies, analytics.HeavyHitters))
query("frequency_sketch", ("code",), _count_codes)(partial(_frequencies, analytics.FrequencySketch))


def _count_distinct(rows):
    return {"distinct": [len(rows[["x", "code"]].dropna().drop_duplicates())]}


@query("distinct_values", ("x", "code"), _count_distinct, tolerance=0.04)
def _distinct_values(table, ask):
    return {"distinct": ask(analytics.DistinctValues(_names(table, ("x", "code"))))["distinct"]}


def _count_faults(rows):
    return {"rows": len(rows), "missing": rows.x.isna().sum(), "outside": (rows.x.abs() > EDGES[1]).sum()}


@query("quality", ("x",), _count_faults)
def _quality(table, ask):
    low, high = table.encode("x", EDGES)
    answer = ask(analytics.DataQuality((table.name("x"),), (low,), (high,)))
    return {"rows": answer["rows"][0], "missing": answer["missing"][0], "outside": np.sum(answer.values[2:4])}
