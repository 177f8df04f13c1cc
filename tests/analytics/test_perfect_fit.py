"""A regression whose residuals are only rounding errors says so, and tests nothing."""

from __future__ import annotations

import numpy as np
import pytest

import hansa as hs
from hansa.analytics import Analysis, MetaAnalysis, MixedModel, Regression
from hansa.errors import RunError

pd = pytest.importorskip("pandas")

_RNG = np.random.default_rng(0)
FRAME = pd.DataFrame(
    {
        "x": _RNG.normal(60, 10, 300).round(1),
        "z": _RNG.normal(size=300).round(2),
        "group": _RNG.integers(0, 2, 300),
        "noise": _RNG.normal(size=300),
    }
)
PERFECT_FITS = {
    "exact": (FRAME.assign(y=0.1 + 1.8 * FRAME.x), {}),
    "15 digits": (FRAME.assign(y=[float(f"{x / 7:.15g}") for x in FRAME.x]), {}),
    "large response": (FRAME.assign(y=1e9 + 0.1 * FRAME.x), {}),
    "large covariate": (FRAME.assign(y=FRAME.x, x=FRAME.x + 1e10), {}),
    "constant but for rounding": (FRAME.assign(y=np.where(FRAME.group, 0.3, 0.1 + 0.2)), {}),
    "robust": (FRAME.assign(y=0.1 + 1.8 * FRAME.x), {"robust": True}),
    "robust poisson": (FRAME.assign(y=2 + 3 * FRAME.group, x=FRAME.group), {"robust": True, "family": "poisson"}),
}


def ask(query, frame, *, secure=True):
    sites = hs.data.load({site: frame.iloc[index::3] for index, site in enumerate("abc")})
    aggregation = hs.clip(1.0) | hs.secure_sum() if secure else hs.mean()
    plan = hs.Plan(Analysis(query=query, min_rows=1), aggregation=aggregation)
    return hs.simulate(plan, sites, progress=False).results["server"]


@pytest.mark.slow(except_for=["large covariate-False", "robust poisson-True", "robust-False"])
@pytest.mark.parametrize("secure", [False, True])
@pytest.mark.parametrize("case", PERFECT_FITS)
def test_perfect_fit_has_no_p_values(case, secure):
    frame, settings = PERFECT_FITS[case]
    answer = ask(Regression(("x", "z"), "y", contrasts=("x + z",), **settings), frame, secure=secure)

    assert np.isnan(answer.columns["p_value"]).all()
    assert np.isnan(answer.tables["contrasts"].columns["p_value"]).all()
    assert "essentially perfect" in str(answer)


def test_perfect_fit_has_no_likelihood_ratio_test():
    frame, _ = PERFECT_FITS["exact"]
    answer = ask(Regression(("x", "z"), "y", likelihood_ratio_tests=("z",)), frame, secure=False)

    assert "aic" not in answer.notes
    assert np.isnan(answer.tables["likelihood ratio tests"].columns["p_value"]).all()


@pytest.mark.parametrize("robust", [False, True])
def test_small_but_real_residuals_are_tested(robust):
    sm = pytest.importorskip("statsmodels.api")
    frame = FRAME.assign(y=0.1 + 1.8 * FRAME.x + 1e-6 * FRAME.noise)
    expected = sm.OLS.from_formula("y ~ x + z", frame).fit(cov_type="HC0" if robust else "nonrobust")

    answer = ask(Regression(("x", "z"), "y", robust=robust), frame)

    np.testing.assert_allclose(answer.columns["p_value"], expected.pvalues, atol=1e-4)
    assert "perfect" not in str(answer)


@pytest.mark.parametrize("secure", [False, True])
def test_robust_error_of_a_constant_group_is_not_tested(secure):
    frame = FRAME.assign(y=0.1 + FRAME.group * FRAME.noise)
    answer = ask(Regression(("group",), "y", robust=True), frame, secure=secure)

    assert np.isnan(answer.columns["p_value"]).tolist() == [True, False]
    assert "in the rows that determine (intercept)," in str(answer)


def test_meta_analysis_leaves_out_a_site_with_a_perfect_fit():
    is_first_site = np.arange(len(FRAME)) % 3 == 0
    frame = FRAME.assign(y=0.1 + 1.8 * FRAME.x + np.where(is_first_site, 0, FRAME.noise))

    answer = ask(MetaAnalysis(Regression(("x",), "y")), frame, secure=False)

    assert "The site a is left out for x" in str(answer)


@pytest.mark.parametrize("shift", [0.1, 1e12])
def test_mixed_model_rejects_a_perfect_fit(shift):
    with pytest.raises(RunError, match="residual variance is zero"):
        ask(MixedModel(formula="y ~ x + z"), FRAME.assign(y=shift + 0.1 * FRAME.x))
