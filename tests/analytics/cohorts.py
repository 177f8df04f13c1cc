"""A made-up cohort with follow-up at four sites, and a way to query it."""

from dataclasses import replace

import numpy as np
import pandas as pd

import hansa as hs
from hansa.analytics import Analysis
from tests.analytics.node_settings import simulate_with_policy
from tests.generated.disclosure.hospitals import POLICY, simulate_at_nodes

SECURE = hs.clip(1.0) | hs.secure_sum()
DAILY = tuple(range(91))


def make_cohort(seed=0, rows=320):
    """Return patients with tied times and missing values. Site d has no events, and only site a has the arm "surgery"."""
    rng = np.random.default_rng(seed)
    site = rng.choice([*"abcd"], rows, p=[0.3, 0.3, 0.25, 0.15])
    arm = np.where((site == "a") & (rng.random(rows) < 0.4), "surgery", rng.choice(["drug", "placebo"], rows))
    age = rng.normal(60, 10, rows).round()

    log_hazard = 0.04 * (age - 60) + 0.5 * (arm == "placebo") + 0.7 * (site == "b")
    death = np.where(site == "d", np.inf, np.ceil(rng.exponential(40 * np.exp(-log_hazard))))
    last_seen = rng.integers(5, 90, rows)
    days = np.minimum(death, last_seen)
    return pd.DataFrame(
        {
            "site": site,
            "arm": arm,
            "age": age,
            "female": rng.integers(0, 2, rows),
            "stage": rng.choice(["early", "late"], rows),
            "bmi": np.where(rng.random(rows) < 0.1, np.nan, rng.lognormal(3.2, 0.2, rows).round(1)),
            "days": days,
            "died": (death <= last_seen).astype(int),
            "enrolled": np.floor(days * rng.random(rows) * rng.integers(0, 2, rows)),
            "copies": rng.integers(0, 4, rows),
            "survey": rng.lognormal(0, 0.5, rows).round(3),
        }
    )


COHORT = make_cohort()


def repeat_rows(frame):
    return frame.loc[frame.index.repeat(frame.copies)].reset_index(drop=True)


def split_by_site(frame):
    return {site: rows.drop(columns="site").reset_index(drop=True) for site, rows in frame.groupby("site")}


def ask(query, frame=COHORT, *, secure=False, min_rows=1, node=None, **options):
    """Return the answer of a simulation."""
    plan = hs.Plan(Analysis(query=query, min_rows=min_rows), aggregation=SECURE if secure else hs.mean())
    data = hs.data.load(split_by_site(frame), **options)
    return simulate_with_policy(plan, data, node).raise_if_failed().results["server"]


def ask_nodes(query, frame=COHORT, **options):
    """Return the answer of sites that have the default policy's output checker."""
    plan = hs.Plan(Analysis(query=query, min_rows=5), aggregation=SECURE)
    data = hs.data.load(split_by_site(frame), **options)
    return simulate_at_nodes(plan, data, replace(POLICY, min_rows=5)).raise_if_failed().results["server"]


def compute_jackknife(estimate, weights):
    """Return a function's value at the weights, and its standard error by the infinitesimal jackknife."""
    step = 1e-6
    value = estimate(weights)
    influences = [(estimate(weights * (1 + step * row)) - value) / step for row in np.eye(len(weights))]
    return value, np.linalg.norm(influences, axis=0)


def assert_same(answer, expected):
    """Compare two answers' numbers, other than the counts of rows."""
    assert (answer.rows, answer.names) == (expected.rows, expected.names)
    np.testing.assert_allclose(answer.values, expected.values, rtol=1e-7, atol=1e-12)
    for name in expected.notes.keys() - {"rows", "events"}:
        np.testing.assert_allclose(answer.notes[name], expected.notes[name], rtol=1e-7, err_msg=name)
    for name, table in expected.tables.items():
        if name == "full_curve":  # nodes thin it, so it has only some of the points
            thinned = answer.tables[name].to_pandas()
            points = table.to_pandas().loc[thinned.index].where(thinned.notna())
            np.testing.assert_allclose(thinned, points, rtol=1e-7, atol=1e-12)
        elif name != "level_counts":
            assert_same(answer.tables[name], table)
