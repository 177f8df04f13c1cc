"""Sites that differ in case mix and follow-up, for the tests of spline curves and subgroups."""

import numpy as np
import pandas as pd

import hansa as hs
from hansa.analytics import Analysis

SPLINE = "ns(age, knots=[55, 65], lower_bound=45, upper_bound=75)"


def draw_sites(rows=150):
    rng = np.random.default_rng(0)
    sites = {}
    for index, site in enumerate(("north", "south", "west")):
        age = rng.normal(56 + 4 * index, 9, rows)
        arm = rng.integers(1, 3, rows)
        ward = rng.choice(list("abc"), rows)
        risk = ((age - 60) / 15) ** 2 + 0.4 * arm * (ward == "b") + 0.4 * index - 1
        time = rng.exponential(np.exp(-risk))
        outcomes = {
            "y": rng.normal(risk),
            "died": (time < 1 + index / 4).astype(int),
            "time": time.clip(max=1 + index / 4),
        }
        sites[site] = pd.DataFrame({"age": age, "arm": arm, "ward": ward, "centre": site, **outcomes})
    return sites


def ask(query, sites, person=None, **settings):
    plan = hs.Plan(Analysis(query=query), aggregation=hs.clip(1.0) | hs.secure_sum(), **settings)
    data = hs.data.load(sites, person=person) if person else hs.data.load(sites)
    return hs.simulate(plan, data, progress=False).results["server"]


def read_points(curve):
    """Return the points of a curve, and its reference value."""
    points = np.array([float(label.removeprefix("age=")) for label in curve.rows])
    return points, points[curve.columns["standard_error"].index(0)]
