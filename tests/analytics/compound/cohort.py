"""Made-up patients of three hospitals, and a way to ask them with or without a node's policy."""

import dataclasses

import numpy as np
import pandas as pd

import hansa as hs
from hansa.analytics import Analysis
from tests.analytics.node_settings import simulate_with_policy
from tests.generated.disclosure.hospitals import POLICY, SITES, simulate_at_nodes

SECURE = hs.clip(1.0) | hs.secure_sum()
PER_SITE_POLICY = dataclasses.replace(POLICY, per_site_output=True)


def draw_patients(size=150):
    """Return the pooled table. ``dose`` has missing values, and the last hospital has no patient on ward c."""
    rng = np.random.default_rng(7)
    rows = len(SITES) * size
    age = rng.normal(60, 10, rows).round()
    hospital = np.repeat(SITES, size)
    treated = rng.random(rows) < 1 / (1 + np.exp(-(age - 60) / 10))
    risk = 0.06 * (age - 60) - 0.7 * treated + 0.5 * (hospital == SITES[0])

    return pd.DataFrame(
        {
            "hospital": hospital,
            "age": age,
            "sex": rng.choice(["female", "male"], rows),
            "ward": np.where(hospital == SITES[-1], rng.choice(["a", "b"], rows), rng.choice(["a", "b", "c"], rows)),
            "dose": np.where(rng.random(rows) < 0.1, np.nan, rng.gamma(4, 1, rows).round(2)),
            "treated": treated.astype(int),
            "ill": (rng.random(rows) < 1 / (1 + np.exp(-risk))).astype(int),
            "pressure": (100 + age / 2 + rng.normal(0, 8, rows)).round(1),
            "visits": rng.poisson(np.exp(0.02 * (age - 30))),
        }
    )


PATIENTS = draw_patients()


def load(frame=PATIENTS, **options):
    tables = {name: rows.drop(columns="hospital") for name, rows in frame.groupby("hospital")}
    return hs.data.load(tables, **options)


def make_plan(query, *, secure=False, min_rows=1, **study):
    return hs.Plan(Analysis(query=query, min_rows=min_rows), aggregation=SECURE if secure else hs.mean(), **study)


def ask(query, frame=PATIENTS, *, options=None, node=None, **settings):
    run = simulate_with_policy(make_plan(query, **settings), load(frame, **options or {}), node)
    return run.raise_if_failed().results["server"]


def ask_nodes(query, policy=POLICY, frame=PATIENTS, **study):
    plan = make_plan(query, secure=True, min_rows=policy.min_rows, **study)
    return simulate_at_nodes(plan, load(frame), policy).raise_if_failed().results["server"]
