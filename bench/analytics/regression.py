"""analytics/regression: a logistic regression on 1,000,000 rows at four sites, against statsmodels on the pooled rows."""

from __future__ import annotations

import importlib.util
from functools import partial
from typing import Any

import numpy as np

import hansa as hs
from bench.clock import time_interleaved
from bench.figure import Disagreement, Figure, Figures, Size, Unavailable
from hansa.analytics import Analysis, Answer, Regression

ROWS = 1_000_000
SITES = 4
FORMULA = "ill ~ x0 * sex + x1 + x2 + x3 + x4 + x5 + ward"
"""It has 12 coefficients, and two factors whose levels must be discovered."""


def measure(size: Size) -> Figures:
    """Time both from data frames to standard errors. Hansa's time is that of all sites and the server together.

    Raises:
        Unavailable: statsmodels is not installed.
        Disagreement: the coefficients differ.
    """
    if importlib.util.find_spec("statsmodels") is None:
        raise Unavailable("statsmodels is not installed")
    import statsmodels.api as sm

    pooled = _make_rows(size.of(ROWS, 1000))
    sites = {f"site {index}": pooled.iloc[index::SITES].reset_index(drop=True) for index in range(SITES)}
    coefficients: dict[str, Any] = {}

    def fit_federated(name: str, aggregation: Any) -> None:
        # The data are loaded each time, or the sites would reuse the design matrix of the last repetition.
        plan = hs.Plan(Analysis(query=Regression(formula=FORMULA, family="logistic")), aggregation=aggregation)
        answer = hs.simulate(plan, hs.data.load(sites), progress=False).results["server"]
        assert isinstance(answer, Answer)
        coefficients[name] = [answer.columns["coefficient"], answer.columns["standard_error"]]

    def fit_pooled() -> None:
        fit = sm.GLM.from_formula(FORMULA, pooled, family=sm.families.Binomial()).fit()
        coefficients["pooled"] = [fit.params, fit.bse]

    fits = {
        "secure": partial(fit_federated, "secure", hs.clip(1.0) | hs.secure_sum()),
        "plain": partial(fit_federated, "plain", hs.mean()),
        "pooled": fit_pooled,
    }
    seconds = time_interleaved(fits, size.of(3, 1))
    if not all(np.allclose(values, coefficients["pooled"], rtol=1e-4) for values in coefficients.values()):
        raise Disagreement("the coefficients or standard errors differ from statsmodels'")

    return [
        Figure("analytics/regression", seconds["secure"], "s", "statsmodels' GLM", seconds["pooled"]),
        Figure("analytics/regression/plain", seconds["plain"], "s", "statsmodels' GLM", seconds["pooled"]),
    ]


def _make_rows(rows: int) -> Any:
    import pandas as pd

    rng = np.random.default_rng(0)
    frame = pd.DataFrame({f"x{index}": rng.normal(size=rows) for index in range(6)})
    frame["sex"] = pd.Categorical(rng.choice(["female", "male"], rows))
    frame["ward"] = pd.Categorical(rng.choice(["a", "b", "c", "d"], rows))
    frame["ill"] = (rng.logistic(size=rows) < frame.x0 + 0.5 * (frame.sex == "male")).astype(int)
    return frame
