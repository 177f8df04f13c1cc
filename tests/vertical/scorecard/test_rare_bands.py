"""A scorecard gives neutral points where the training rows say nothing, and tells its catch-all band from the categories."""

from functools import cache

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa.vertical import Binning, JointPrediction, MPCRegression
from hansa.vertical.linear.point_scale import PointSettings

pytestmark = pytest.mark.slow

COLUMNS = {"guest": ["months", "purpose"], "host": ["arrears", "home"]}
N_KNOWN = 1500


def make_table():
    """Return loans in which the most frequent value of each column is also the safest."""
    rng = np.random.default_rng(0)
    table = pd.DataFrame({"id": np.arange(N_KNOWN)})
    table["months"] = rng.choice([36.0, 60.0], N_KNOWN, p=[0.7, 0.3])
    table["purpose"] = rng.choice(["car", "other"], N_KNOWN, p=[0.7, 0.3])
    table["arrears"] = rng.choice([0.0, 1.0], N_KNOWN, p=[0.7, 0.3])
    table["home"] = rng.choice(["own", "(other)"], N_KNOWN, p=[0.7, 0.3])

    faults = 1.0 * (table.months == 60) + (table.purpose != "car") + table.arrears + (table.home != "own")
    table["bad"] = (1.5 * faults - 3 > rng.logistic(size=N_KNOWN)).astype(int)

    # The host's blanks and one of its categories are rare, whereas the guest has none at all.
    table.loc[:4, "arrears"] = np.nan
    table.loc[5:9, "home"] = "boat"
    return table


def load(table, **guest_options):
    guest_columns = ["id", *COLUMNS["guest"], *guest_options.values()]
    return {
        "guest": hs.data.load(table[guest_columns], ids="id", missing="keep", **guest_options),
        "host": hs.data.load(table[["id", *COLUMNS["host"]]], ids="id", missing="keep"),
    }


@cache
def get_run():
    binning = {"months": Binning(cuts=[48, 120], special=[-1])}
    protocol = MPCRegression(bands=4, ridge=1.0, scorecard=PointSettings(), binning=binning)
    return hs.simulate(hs.Plan(protocol), load(make_table(), target="bad"))


def get_bands(column):
    card = pd.concat([part.to_pandas() for part in get_run().results.values()])
    return card[card.feature == column].set_index("bin")


@pytest.mark.parametrize(
    ("column", "value", "safest"),
    [
        ("months", np.nan, 36.0),
        ("months", -1.0, 36.0),
        ("purpose", None, "car"),
        ("purpose", "wedding", "car"),
        ("arrears", np.nan, 0.0),
        ("home", None, "own"),
        ("home", "boat", "own"),
        ("home", "tent", "own"),
    ],
    ids=str,
)
def test_a_value_with_few_or_no_training_rows_gets_the_average_points(column, value, safest):
    applicants = pd.DataFrame({"id": [0, 1], "months": 36.0, "purpose": "car", "arrears": 0.0, "home": "own"})
    applicants[column] = [safest, value]

    plan = hs.Plan(JointPrediction(), inputs={"model": "run:card"})
    scores = hs.simulate(plan, load(applicants), inputs={"model": get_run()}).results["guest"].to_pandas()

    bands = get_bands(column)
    lead_of_the_safest = bands.points.max() - np.average(bands.points, weights=bands.rows)
    assert lead_of_the_safest > 8
    assert scores.points[0] - scores.points[1] == pytest.approx(lead_of_the_safest, abs=1)


def test_an_empty_interval_keeps_the_points_of_its_neighbour():
    months = get_bands("months")

    assert months.rows["[120, inf)"] == 0
    assert months.points["[120, inf)"] == months.points["[48, 120)"] == months.points.min()


def test_no_category_shares_the_name_of_the_catch_all_band():
    assert sorted(get_bands("purpose").index) == ["(other)", "car", "missing", "other"]
    assert sorted(get_bands("home").index) == ["((other))", "(other)", "missing", "own"]
