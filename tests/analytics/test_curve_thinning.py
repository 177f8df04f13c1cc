"""A thinned survival curve keeps its ends and its risk table, and shows no step of a few events."""

import numpy as np
import pandas as pd
import pytest

from hansa.analytics import Survival
from tests.analytics.simulation import ask

pytestmark = pytest.mark.slow
MIN_ROWS = 10


def estimate(days, died, **settings):
    rows = pd.DataFrame({"hospital": np.resize(["north", "south", "west"], len(days)), "days": days, "died": 1 * died})
    return ask(Survival(time="days", event="died", **settings), rows, at_nodes=True)


def test_end_point_displaces_an_earlier_one():
    days = np.concatenate([np.arange(1, 90), [101, 133, 170], np.full(208, 180)])
    answer = estimate(days, days < 180, grid=tuple(range(181)), report_at=(0, 30, 90, 180))

    np.testing.assert_allclose(answer.columns["survival"], [1, 270 / 300, np.nan, 208 / 300])
    assert answer.columns["at_risk"] == [300, 271, 210, 208]  # 211 would count the last three deaths
    assert answer.get_texts("at_risk") == ["", "", "~210", ""]


@pytest.mark.parametrize("seed", range(4))
def test_daily_grid_has_a_whole_risk_table_and_only_large_steps(seed):
    rng = np.random.default_rng(seed)
    days = rng.exponential(400, 240).astype(int).clip(0, 900)
    died = (rng.random(240) < 0.8) & (days < 900)
    curve = estimate(days, died, grid=tuple(range(1001))).to_pandas().reset_index(drop=True)

    for time in range(0, 1001, 200):
        assert abs(curve.at_risk[time] - (days >= time).sum()) <= MIN_ROWS / 2
    assert curve.at_risk[0] == 240 and not np.isnan(curve.survival[800])

    for column, is_counted in (("survival", died), ("events", died), ("censored", ~died)):
        shown = curve[column].dropna().index
        steps = np.diff([(is_counted & (days <= time)).sum() for time in shown], prepend=0)
        assert len(steps) > 1 and ((steps == 0) | (steps >= MIN_ROWS)).all()
