"""Mixed models with a random intercept per site equal statsmodels, and a direct maximization of the marginal likelihood."""

import warnings

import numpy as np
import pandas as pd
import pytest
from scipy import special, stats

import hansa as hs
from hansa.analytics import Analysis, MixedModel, Regression
from hansa.analytics.multilevel import logistic
from hansa.errors import ConfigError, HansaError, RunError
from hansa.reporting.methods.estimators import describe_estimator
from tests.analytics.simulation import ask

LINEAR = "y ~ x + ward"
LOGISTIC = "ill ~ x + ward"
LEVELS = {"ward": ("a", "b", "c")}


def draw_sites(sd=1.0, sizes=(150, 60, 90, 45, 120), seed=0):
    """Return rows with missing values. The second site lacks the ward c, and the fourth has no events."""
    rng = np.random.default_rng(seed)
    site = np.repeat(np.arange(len(sizes)), sizes)
    ward = rng.choice(["a", "b", "c"], len(site))
    ward[(site == 1) & (ward == "c")] = "a"
    x = rng.normal(0.3 * site, 1)
    eta = 0.5 * x - 0.6 * (ward == "b") + rng.normal(0, sd, len(sizes))[site]

    rows = pd.DataFrame({"hospital": [f"h{index}" for index in site], "x": x, "ward": ward})
    rows["y"] = 100 + 10 * (eta + rng.normal(size=len(site)))
    rows["ill"] = ((rng.random(len(site)) < special.expit(eta)) & (site != 3)).astype(int)
    rows["x"] = rows.x.mask(rng.random(len(site)) < 0.05)
    return rows


def get_variances(answer):
    return answer.tables["variance components"]


def fit_linear(rows, reml=True, formula=LINEAR):
    import statsmodels.formula.api as smf

    with warnings.catch_warnings(action="ignore"):
        fit = smf.mixedlm(formula, rows.dropna(), groups="hospital").fit(reml=reml, method="powell", ftol=1e-14)
        return fit, fit.bse


def to_own_order(series):
    return series[["Intercept", "ward[T.b]", "ward[T.c]", "x"]].to_numpy()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "sd", "settings"),
    [
        ("reml", 1.0, {}),
        ("ml", 0.2, {"secure": True}),
        ("reml", 300.0, {"secure": True}),
        ("ml", 1.0, {"at_nodes": True}),
    ],
)
def test_linear_model_equals_statsmodels(method, sd, settings):
    rows = draw_sites(sd)
    answer = ask(MixedModel(formula=LINEAR, method=method, levels=LEVELS), rows, **settings)
    fit, errors = fit_linear(rows, reml=method == "reml")

    assert answer.kind == "mixed_model" and answer.notes["sites"] == 5 and answer.notes["rounds"] <= 10
    np.testing.assert_allclose(answer.columns["coefficient"], to_own_order(fit.fe_params), rtol=1e-5)
    log_likelihood = answer.notes["restricted_log_likelihood" if method == "reml" else "log_likelihood"]
    assert log_likelihood == pytest.approx(fit.llf, abs=1e-6)

    variances = get_variances(answer)["estimate"]
    site_variance = fit.cov_re.iloc[0, 0]
    assert variances["site variance"] == pytest.approx(site_variance, rel=1e-3)
    assert variances["residual variance"] == pytest.approx(fit.scale, rel=1e-5)
    assert variances["icc"] == pytest.approx(site_variance / (site_variance + fit.scale), rel=1e-3)

    # The standard errors are those of GLS, as in lme4. Those of statsmodels also allow for the estimated variances.
    same_site = fit.model.groups[:, None] == fit.model.groups
    covariance = variances["residual variance"] * np.eye(len(same_site)) + variances["site variance"] * same_site
    information = fit.model.exog.T @ np.linalg.solve(covariance, fit.model.exog)
    gls_errors = pd.Series(np.sqrt(np.diag(np.linalg.inv(information))), fit.fe_params.index)
    np.testing.assert_allclose(answer.columns["standard_error"], to_own_order(gls_errors), rtol=1e-6)

    ratio_error = get_variances(answer)["standard_error"]["icc"] / (1 - variances["icc"]) ** 2
    assert ratio_error == pytest.approx(errors["hospital Var"], rel=0.02)


def fit_logistic(rows, start):
    """Take a Newton step on the marginal likelihood, integrated on a dense fixed grid. The last parameter is the site sd."""
    from statsmodels.tools.numdiff import approx_fprime, approx_hess3

    rows = rows.dropna()
    x = np.column_stack([np.ones(len(rows)), rows.ward == "b", rows.ward == "c", rows.x])
    nodes = np.linspace(-6, 6, 241)
    log_masses = stats.norm.logpdf(nodes) + np.log(nodes[1] - nodes[0])
    members = pd.get_dummies(rows.hospital).to_numpy(float).T
    signs = 1 - 2 * rows.ill.to_numpy()[:, None]

    def compute_loss(theta):
        eta = (x @ theta[:-1])[:, None] + theta[-1] * nodes
        return -special.logsumexp(log_masses - members @ np.logaddexp(0, signs * eta), axis=1).sum()

    covariance = np.linalg.inv(approx_hess3(start, compute_loss))
    best = start - covariance @ approx_fprime(start, compute_loss, centered=True)
    return best, np.sqrt(np.diag(covariance)), -compute_loss(best)


@pytest.mark.slow
@pytest.mark.parametrize(("sd", "settings"), [(0.3, {}), (2.0, {"secure": True}), (1.0, {"at_nodes": True})])
def test_logistic_model_maximizes_the_marginal_likelihood(sd, settings):
    rows = draw_sites(sd)
    answer = ask(MixedModel(formula=LOGISTIC, family="logistic", levels=LEVELS), rows, **settings)
    variances = get_variances(answer)
    estimates = [*answer.columns["coefficient"], variances["estimate"]["site sd"]]
    errors = [*answer.columns["standard_error"], variances["standard_error"]["site sd"]]

    expected, expected_errors, log_likelihood = fit_logistic(rows, start=np.array(estimates))
    np.testing.assert_allclose(estimates, expected, atol=1e-4)
    np.testing.assert_allclose(errors, expected_errors, rtol=1e-3)
    np.testing.assert_allclose(answer.columns["odds_ratio_low"], np.exp(answer.columns["ci_lower"]))
    assert answer.notes["log_likelihood"] == pytest.approx(log_likelihood, abs=1e-5) and answer.notes["rounds"] <= 12


@pytest.mark.parametrize("family", ["linear", pytest.param("logistic", marks=pytest.mark.slow)])
def test_zero_variance_gives_the_ordinary_regression(family):
    one_site = draw_sites(sizes=(80,))
    rows = pd.concat([one_site.assign(hospital=name) for name in "abc"])
    formula = "y ~ x" if family == "linear" else "ill ~ x"
    answer = ask(MixedModel(formula=formula, family=family), rows)
    ordinary = ask(Regression(formula=formula, family=family), rows)

    variances = get_variances(answer)
    assert variances["estimate"]["site variance"] == 0 and np.isnan(variances["standard_error"]["site variance"])
    assert any("singular fit" in remark for remark in answer.sentences)
    for column in ("coefficient", "standard_error"):
        assert answer[column] == pytest.approx(ordinary[column], rel=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("family", ["linear", "logistic"])
def test_weights_are_frequencies_and_an_offset_shifts_a_coefficient(family):
    rows = draw_sites()
    rows["count"] = 1 + np.arange(len(rows)) % 3
    outcome = "y" if family == "linear" else "ill"
    weighted = ask(MixedModel(formula=f"{outcome} ~ x + offset(x)", family=family), rows, weight="count")
    repeated = ask(MixedModel(formula=f"{outcome} ~ x", family=family), rows.loc[rows.index.repeat(rows["count"])])

    np.testing.assert_allclose(np.add(weighted.columns["coefficient"], [0, 1]), repeated.columns["coefficient"], 1e-6)
    np.testing.assert_allclose(get_variances(weighted).values, get_variances(repeated).values, rtol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("cluster", [None, "unit"])
def test_likelihood_ratio_test_and_contrast_equal_statsmodels(cluster):
    rows = draw_sites().assign(unit=1)
    tests = {"likelihood_ratio_tests": ("ward",), "contrasts": ("ward[T.b] - ward[T.c]",)}
    answer = ask(MixedModel(formula=LINEAR, levels=LEVELS, cluster=cluster, **tests), rows)
    full, _ = fit_linear(rows, reml=False)
    smaller, _ = fit_linear(rows, reml=False, formula="y ~ x")

    statistic = answer.tables["likelihood ratio tests"]["chi_squared"]["ward"]
    assert statistic == pytest.approx(2 * (full.llf - smaller.llf), abs=1e-5)
    difference = full.params["ward[T.b]"] - full.params["ward[T.c]"]
    assert answer.tables["contrasts"].columns["coefficient"] == pytest.approx([difference], rel=1e-5)


@pytest.mark.slow
def test_site_effects_are_the_blups_and_need_permission():
    rows = draw_sites()
    query = MixedModel(formula=LINEAR, levels=LEVELS, site_effects=True)
    effects = ask(query, rows, secure=True, min_rows=5).tables["site effects"]
    fit, _ = fit_linear(rows)
    for site in effects.rows:
        assert effects["coefficient"][site] == pytest.approx(fit.random_effects[site].iloc[0], rel=1e-4)
        assert effects["standard_error"][site] ** 2 == pytest.approx(fit.random_effects_cov[site].iloc[0, 0], rel=1e-4)

    with pytest.raises(HansaError, match="per_site_output"):
        ask(query, rows, at_nodes=True)


@pytest.mark.slow
def test_logistic_site_effects_are_the_conditional_modes():
    rows = draw_sites().dropna()
    answer = ask(MixedModel(formula="ill ~ x", family="logistic", site_effects=True), rows)
    intercept, slope = answer.columns["coefficient"]
    variance = get_variances(answer)["estimate"]["site variance"]

    for site, effect in answer.tables["site effects"]["coefficient"].items():
        part = rows[rows.hospital == site]
        score = (part.ill - special.expit(intercept + slope * part.x + effect)).sum()
        assert score == pytest.approx(effect / variance, abs=1e-8)


@pytest.mark.slow
def test_site_with_too_few_rows_takes_no_part_even_in_a_secure_sum():
    """The server can solve the totals for each site's means, which for this site would be two patients' values."""
    rows = draw_sites(sizes=(60, 50, 40, 30, 2))
    answer = ask(MixedModel(formula="y ~ x"), rows, secure=True, min_rows=5)
    without = ask(MixedModel(formula="y ~ x"), rows[rows.hospital != "h4"])
    assert answer["coefficient"] == pytest.approx(without["coefficient"]) and answer.notes["sites"] == 4
    assert "Some people are left out of this model for being at a site with too few people" in " ".join(
        answer.sentences
    )


@pytest.mark.parametrize(
    ("formula", "family", "message"),
    [
        ("y ~ x + twice", "linear", "x, twice are collinear"),
        ("ill ~ x + twice", "logistic", "x, twice are collinear"),
        ("y ~ x + beds + staff", "linear", "site variance is not identified"),
        ("beds ~ x", "linear", "residual variance is zero"),
        ("y ~ x", "logistic", "invalid for a logistic model"),
        ("never ~ x", "logistic", "no row has the event"),
        ("y ~ only_first", "linear", "at least 2 sites"),
        pytest.param("ill ~ x + marker", "logistic", "separation.*'marker'", marks=pytest.mark.slow),
        pytest.param("is_first ~ x", "logistic", "did not converge|separation", marks=pytest.mark.slow),
    ],
)
def test_model_without_a_fit_says_why(formula, family, message):
    rows = draw_sites(sizes=(40, 30, 30))
    rows["twice"] = 2 * rows.x
    rows["beds"] = rows.hospital.map({"h0": 100.5, "h1": 250.1, "h2": 80.7})
    rows["staff"] = rows.hospital.map({"h0": 3, "h1": 1, "h2": 9})
    rows["never"] = 0
    rows["is_first"] = (rows.hospital == "h0").astype(int)
    rows["only_first"] = rows.x.where(rows.hospital == "h0")
    rows["marker"] = rows.ill * (rows.index % 2)
    with pytest.raises(RunError, match=message) as error:
        ask(MixedModel(formula=formula, family=family), rows)
    assert "ridge" not in str(error.value)


def test_invalid_settings_are_rejected_before_the_run():
    with pytest.raises(ConfigError, match="REML"):
        MixedModel(formula="ill ~ x", family="logistic", method="reml")
    with pytest.raises(ConfigError, match="likelihood_ratio_tests"):
        MixedModel(formula="y ~ x", method="reml", likelihood_ratio_tests=("x",))
    with pytest.raises(ConfigError, match="site_effects"):
        MixedModel(formula="y ~ x + (1 | ward)", site_effects=True)
    with pytest.raises(HansaError, match="option person"):
        ask(MixedModel(formula="y ~ x + (1 | person)"), draw_sites())
    with pytest.raises(HansaError, match="already the random intercept"):
        ask(MixedModel(formula="y ~ x + site"), draw_sites())
    with pytest.raises(ConfigError, match="noise"):
        hs.Plan(
            Analysis(query=MixedModel(formula="y ~ x")), aggregation=hs.clip(9.0) | hs.local_gaussian(1.0) | hs.mean()
        )


@pytest.mark.slow
def test_a_computed_response_equals_the_same_values_in_a_column():
    rows = draw_sites()
    rows.loc[:9, "y"] = 0
    rows["log_y"] = np.log(rows.y.where(rows.y > 0))

    computed = ask(MixedModel(formula="log(y) ~ x", site_effects=True), rows)
    stored = ask(MixedModel(formula="log_y ~ x", site_effects=True), rows)

    assert computed["coefficient"] == pytest.approx(stored["coefficient"])
    assert computed.tables["site effects"]["coefficient"] == pytest.approx(stored.tables["site effects"]["coefficient"])


@pytest.mark.parametrize(("tests", "method"), [([], "restricted maximum"), (["ward"], "maximum")])
def test_the_methods_paragraph_names_the_likelihood_that_the_fit_uses(tests, method):
    settings = {"name": "mixed_model", "formula": LINEAR, "likelihood_ratio_tests": tests}
    assert describe_estimator(settings, {}).endswith(f"fitted by {method} likelihood")


@pytest.mark.parametrize("family", ["linear", pytest.param("logistic", marks=pytest.mark.slow)])
def test_clusters_within_sites_equal_the_same_clusters_as_sites(family, monkeypatch):
    monkeypatch.setattr(logistic, "_BLOCK_CLUSTERS", 2)
    rows = draw_sites().sample(frac=1, random_state=0)
    formula = "y ~ x" if family == "linear" else "ill ~ x"
    as_sites = ask(MixedModel(formula=formula, family=family), rows[20:])

    # Two sites number their units alike, and no row of a third has one.
    number = rows.hospital.str[1].astype(int)
    rows = rows.assign(hospital=np.where(number < 3, "a", "b"), unit=number % 3.0)
    rows.loc[rows.index[:20], ["hospital", "unit"]] = ["c", np.nan]
    answer = ask(MixedModel(formula=formula, family=family, cluster="unit"), rows)

    assert (answer.notes["sites"], answer.notes["clusters"]) == (2, 5)
    np.testing.assert_allclose(answer.values, as_sites.values, rtol=1e-5, atol=1e-9)
    np.testing.assert_allclose(get_variances(answer).values, get_variances(as_sites).values, rtol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("cluster", [None, "site", "ward", "person", "patient"])
def test_a_model_says_whether_it_ignores_repeated_people(cluster):
    rows = draw_sites()
    rows["patient"] = rows.index // 3
    answer = ask(MixedModel(formula="y ~ x", cluster=cluster), rows, person="patient", at_nodes=True)

    (remark,) = [sentence for sentence in answer.sentences if sentence.startswith("People have several rows")]
    assert ("ignores" in remark and "(1 | person)" in remark) == (cluster not in ("person", "patient"))


@pytest.mark.slow
def test_one_person_cannot_be_one_of_a_few_clusters():
    rows = draw_sites(sizes=(60, 60, 60))
    rows["unit"] = np.where(rows.index == 0, 9, rows.index % 2)
    with pytest.raises(RunError, match="few clusters"):
        ask(MixedModel(formula="y ~ (1 | unit)"), rows, at_nodes=True)


def test_sums_of_small_clusters_need_a_secure_sum():
    with pytest.raises(ConfigError, match="secure_sum"):
        ask(MixedModel(formula="y ~ x + (1 | ward)"), draw_sites(), min_rows=5)


def test_a_stored_column_called_site_is_not_ignored_silently():
    answer = ask(MixedModel(formula="y ~ x + (1 | site)"), draw_sites().rename(columns={"ward": "site"}))
    assert any("own column 'site'" in sentence for sentence in answer.sentences)
