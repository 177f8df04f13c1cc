"""A meta-analysis equals statsmodels on each site's rows, and pools only estimates of the same quantity."""

import dataclasses

import numpy as np
import pandas as pd
import pytest
from scipy import optimize, special, stats

import hansa as hs
from hansa.analytics import Analysis, Cox, MetaAnalysis, Regression, Statistics
from hansa.analytics.multilevel import pooling
from hansa.analytics.multilevel.site_covariates import omit_covariates
from hansa.errors import ConfigError, HansaError, RunError
from tests.analytics.simulation import ask
from tests.generated.disclosure.hospitals import POLICY, simulate_at_nodes

METHODS = ["fixed", "DerSimonian-Laird", "REML"]
SITES = ["h0", "h1", "h2", "h3"]


def draw_sites():
    """Return rows with missing values, in which the effect of x differs between the sites."""
    rng = np.random.default_rng(1)
    site = np.repeat(np.arange(4), (220, 150, 180, 140))
    x = rng.normal(size=len(site))
    ward = rng.choice(["a", "b", "c"], len(site))
    eta = np.array([0.1, 0.9, 0.5, 1.3])[site] * x + 0.5 * (ward == "c")

    rows = pd.DataFrame({"hospital": np.array(SITES)[site], "x": x, "ward": ward})
    rows["y"] = eta + rng.normal(size=len(site))
    rows["ill"] = (rng.random(len(site)) < special.expit(eta)).astype(int)
    rows["days"] = np.ceil(rng.exponential(100 * np.exp(-eta)))
    rows["x"] = rows.x.mask(rng.random(len(site)) < 0.05)
    return rows


def get_site_values(answer, column):
    return np.array(answer.columns[column][: -len(METHODS)])


def compute_restricted_deviance(tau2, estimates, variances):
    weights = 1 / (variances + tau2)
    mean = np.average(estimates, weights=weights)
    return -np.log(weights).sum() + np.log(weights.sum()) + weights @ (estimates - mean) ** 2


@pytest.mark.slow
@pytest.mark.parametrize("secure", [False, True])
def test_logistic_meta_analysis_equals_statsmodels(secure):
    import statsmodels.formula.api as smf
    from statsmodels.stats.meta_analysis import combine_effects

    rows = draw_sites()
    model = Regression(formula="ill ~ x + ward", family="logistic", levels={"ward": ("a", "b", "c")})
    answer = ask(MetaAnalysis(model, terms="x"), rows, secure=secure)

    fits = [smf.logit("ill ~ x + ward", part).fit(disp=False, tol=1e-12) for _, part in rows.groupby("hospital")]
    estimates = np.array([fit.params["x"] for fit in fits])
    variances = np.array([fit.bse["x"] ** 2 for fit in fits])
    assert answer.kind == "meta_analysis" and answer.rows == SITES + METHODS and not answer.tables
    np.testing.assert_allclose(get_site_values(answer, "odds_ratio"), np.exp(estimates), rtol=1e-7)
    np.testing.assert_allclose(get_site_values(answer, "standard_error") ** 2, variances, rtol=1e-7)
    assert get_site_values(answer, "rows").tolist() == [fit.nobs for fit in fits]

    expected = combine_effects(estimates, variances, method_re="dl")
    assert answer.notes == pytest.approx({"Q": expected.q, "p_value": stats.chi2.sf(expected.q, 3), "I2": expected.i2})
    assert answer["coefficient"]["fixed"] == pytest.approx(expected.mean_effect_fe)

    moments = {name: answer[name]["DerSimonian-Laird"] for name in answer.names}
    assert moments["tau2"] == pytest.approx(expected.tau2) and expected.tau2 > 0
    assert moments["coefficient"] == pytest.approx(expected.mean_effect_re)
    assert moments["standard_error"] == pytest.approx(expected.sd_eff_w_re)
    assert moments["hartung_knapp_margin"] == pytest.approx(stats.t.ppf(0.975, 3) * expected.sd_eff_w_re_hksj)
    spread = np.sqrt(expected.tau2 + expected.sd_eff_w_re**2)
    assert moments["prediction_margin"] == pytest.approx(stats.t.ppf(0.975, 2) * spread)

    best = optimize.minimize_scalar(
        compute_restricted_deviance, bounds=(0, 5), args=(estimates, variances), options={"xatol": 1e-10}
    )
    weights = 1 / (variances + best.x)
    assert answer["tau2"]["REML"] == pytest.approx(best.x, rel=1e-5)
    np.testing.assert_allclose(get_site_values(answer, "weight"), 100 * weights / weights.sum(), rtol=1e-5)


def test_reml_finds_the_highest_maximum_at_any_scale():
    rng = np.random.default_rng(0)
    for scale in (1e-6, 1.0, 1e6):
        variances = scale**2 * np.exp(rng.normal(0, 3, 5))
        estimates = rng.normal(0, np.sqrt(variances + scale**2))
        tau2 = pooling.estimate_reml(estimates, variances)
        grid = scale**2 * np.append(0, np.geomspace(1e-5, 1e5, 300))
        lowest = min(compute_restricted_deviance(value, estimates, variances) for value in grid)
        assert compute_restricted_deviance(tau2, estimates, variances) <= lowest + 1e-9

    assert pooling.estimate_reml(np.array([1.0, 1.1, 0.9]), np.ones(3)) == 0


def ask_at_nodes(query, rows):
    tables = {name: part.drop(columns="hospital") for name, part in rows.groupby("hospital")}
    plan = hs.Plan(Analysis(query=query, min_rows=POLICY.min_rows), aggregation=hs.clip(1.0) | hs.secure_sum())
    policy = dataclasses.replace(POLICY, per_site_output=True)
    run = simulate_at_nodes(plan, hs.data.load(tables, target="ill", missing="keep"), policy)
    return run.raise_if_failed().results["server"]


@pytest.mark.slow
def test_cox_meta_analysis_equals_statsmodels_at_nodes_that_allow_it():
    from statsmodels.duration.hazard_regression import PHReg

    rows = draw_sites()
    query = MetaAnalysis(Cox(("x",), "days", event="ill"))
    answer = ask_at_nodes(query, rows)
    for site, part in rows.dropna().groupby("hospital"):
        fit = PHReg(part.days, part[["x"]], part.ill, ties="efron").fit()
        assert answer["hazard_ratio"][site] == pytest.approx(np.exp(fit.params[0]), rel=1e-6)
        assert answer["standard_error"][site] == pytest.approx(fit.bse[0], rel=1e-6)

    with pytest.raises(HansaError, match="per_site_output"):
        ask(query, rows, at_nodes=True)


@pytest.mark.slow
def test_sites_without_a_fit_are_left_out_with_the_reason():
    rows = draw_sites()
    rows.loc[rows.hospital == "h1", "ill"] = 0
    rows.loc[rows.hospital == "h2", "ill"] = (rows.x > 0).astype(int)
    answer = ask(MetaAnalysis(Regression(formula="ill ~ x", family="logistic")), rows)

    remarks = " ".join(answer.sentences)
    assert answer.rows == ["h0", "h3", *METHODS] and np.isnan(answer["prediction_margin"]["REML"])
    assert "h1 is left out: no row has the event" in remarks and "h2 is left out: perfect separation" in remarks

    with pytest.raises(RunError, match=r"at least 2 sites.*separation"):
        ask(MetaAnalysis(Regression(formula="ill ~ x", family="logistic")), rows[rows.hospital != "h3"])


def list_pooled_sites(answer):
    return {term: table.rows[: -len(METHODS)] for term, table in answer.tables.items()}


@pytest.mark.slow
def test_site_with_another_reference_level_is_not_pooled_on_another_scale():
    rows = draw_sites()
    rows = rows[~((rows.hospital == "h0") & (rows.ward == "a")) & ~((rows.hospital == "h3") & (rows.ward == "c"))]
    rows.loc[rows.hospital == "h2", "ward"] = rows.ward.str.upper()

    answer = ask(MetaAnalysis(Regression(formula="y ~ x + ward")), rows)
    assert list_pooled_sites(answer) == {"x": SITES, "ward[T.b]": ["h1", "h2", "h3"], "ward[T.c]": ["h1", "h2"]}
    assert any("reference level of ward is b, and not a" in text for text in answer.tables["ward[T.c]"].sentences)

    # With the interaction, the coefficient of x is its effect in the reference level.
    answer = ask(MetaAnalysis(Regression(formula="y ~ x * ward"), terms=("x", "ward")), rows)
    assert list_pooled_sites(answer) == {"x": SITES[1:], "ward[T.b]": SITES[1:], "ward[T.c]": ["h1", "h2"]}


@pytest.mark.slow
def test_spline_with_knots_from_each_site_is_not_pooled():
    rows = draw_sites().assign(z=lambda rows: rows.index % 7)
    answer = ask(MetaAnalysis(Regression(formula="y ~ z + cr(x, df=3)")), rows[rows.hospital < "h2"])
    assert not answer.tables and "those of z" in answer.sentences[0]
    assert any("own knots" in remark for remark in answer.sentences)


@pytest.mark.slow
def test_site_without_a_covariate_fits_the_rest_of_the_formula():
    rows = draw_sites().assign(**{"bed days": lambda rows: rows.index % 7, "z": lambda rows: rows.index % 5})
    rows["z"] = rows.z.mask(rows.hospital == "h0")
    rest = "log(days) ~ `bed days` + poly(x, 2, raw=TRUE) + C(ward, Treatment('b')) + ill + offset(y / 2)"
    model = Regression(formula=f"{rest} + ill * z", factors=("z",))

    expected = ask(Regression(formula=rest), rows)["coefficient"]
    assert ask(omit_covariates(model, ["z"]), rows)["coefficient"] == pytest.approx(expected)

    answer = ask(MetaAnalysis(model, terms=("bed days", "ill")), rows)
    assert list_pooled_sites(answer) == {"bed days": SITES, "ill": SITES[1:]}


def test_invalid_settings_are_rejected():
    with pytest.raises(ConfigError, match="Regression or a Cox"):
        MetaAnalysis(Statistics(("x",)))
    with pytest.raises(ConfigError, match="by"):
        MetaAnalysis(Regression(formula="y ~ x", by="ward"))


@pytest.mark.slow
def test_unknown_term_is_an_error():
    with pytest.raises(HansaError, match="'z'"):
        ask(MetaAnalysis(Regression(formula="y ~ x"), terms="z"), draw_sites())
