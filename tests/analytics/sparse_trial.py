"""A trial with a sparse level, and the policies under which its models are fitted."""

from dataclasses import replace

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa.analytics import (
    Analysis,
    Regression,
)
from tests.generated.disclosure.hospitals import POLICY, SITES, simulate_at_nodes

CHECKED = replace(POLICY, min_rows=5, profile="checked")
TRUSTED = replace(CHECKED, profile="trusted")
PER_SITE = replace(CHECKED, per_site_output=True)
ROWS = 600
in_both_profiles = pytest.mark.parametrize("policy", [CHECKED, TRUSTED], ids=["checked", "trusted"])


def draw_trial(frail_events=2):
    """Return a trial in which 60 frail patients, who are those of the ward "d", have this many events."""
    rng = np.random.default_rng(0)
    index = np.arange(ROWS)
    is_frail = index < 60
    return pd.DataFrame(
        {
            "hospital": np.array(SITES)[index % 3],
            "arm": index % 2,
            "frail": 1 * is_frail,
            "ward": np.where(is_frail, "d", rng.choice(["a", "b", "c"], ROWS, p=[0.4, 0.4, 0.2])),
            "age": rng.normal(60, 10, ROWS),
            "days": rng.integers(1, 300, ROWS),
            "bleed": 1 * np.where(is_frail, index < frail_events, rng.random(ROWS) < 0.3),
        }
    )


def ask(query, frame, policy=CHECKED, *, is_secure=True, **options):
    tables = {name: rows.drop(columns="hospital") for name, rows in frame.groupby("hospital")}
    plan = hs.Plan(Analysis(query=query), aggregation=hs.clip(1.0) | hs.secure_sum() if is_secure else hs.mean())
    return simulate_at_nodes(plan, hs.data.load(tables, **options), policy).raise_if_failed().results["server"]


def logistic(formula, **settings):
    return Regression(formula=formula, family="logistic", **settings)
