"""Merging the times of a grid for disclosure control moves a Cox estimate little, and says so."""

import numpy as np
import pandas as pd
import pytest

from hansa.analytics import Cox
from tests.analytics.sparse_trial import SITES, ask

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize(("rows", "mean_days", "effect", "dropout_ratio"), [(300, 2000, 0.5, 4), (90, 200, 1.5, 1)])
def test_merged_estimates_are_within_half_a_standard_error(seed, rows, mean_days, effect, dropout_ratio):
    from statsmodels.duration.hazard_regression import PHReg

    rng = np.random.default_rng(seed)
    arm = np.arange(rows) % 2
    score = rng.normal(size=rows)
    death = rng.exponential(mean_days / np.exp(effect * (arm + score)))
    dropout = rng.exponential(600 / dropout_ratio**arm).clip(max=730)
    frame = pd.DataFrame({"arm": arm, "score": score, "days": np.ceil(np.minimum(death, dropout))})
    frame["died"] = 1 * (death < dropout)
    pooled = PHReg(frame.days, frame[["arm", "score"]], frame.died, ties="efron").fit()

    query = Cox(time="days", event="died", formula="arm + score", grid=tuple(range(731)))
    answer = ask(query, frame.assign(hospital=np.resize(SITES, rows)))

    assert (abs(answer.columns["coefficient"] - pooled.params) < pooled.bse / 2).all()
    assert "approximate" in str(answer) and "approximate" in answer.plot().svg
