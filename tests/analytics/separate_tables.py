"""Tables that each site reads by itself, so that their categories or columns can differ."""

import numpy as np
import pandas as pd

import hansa as hs
from hansa.analytics import Analysis

SECURE = hs.clip(1.0) | hs.secure_sum()

OPTIONAL = ["lactate", "ward", "seen", "days", "risk", "treated"]


def read_apart(frames):
    """Return the data as nodes have it: no site's table is parsed together with another's."""
    return hs.data.from_parties({site: hs.data.load(frame) for site, frame in frames.items()})


def ask(query, data, min_rows=5, aggregation=SECURE, **settings):
    plan = hs.Plan(Analysis(query=query, min_rows=min_rows), aggregation=aggregation, **settings)
    return hs.simulate(plan, data).results["server"]


def make_tables(sites=3, covering=2):
    """Return tables that differ in case mix. Only the last sites have the optional columns."""
    tables = {}
    for index in range(sites):
        rng = np.random.default_rng(index)
        lactate = rng.normal(2 + index / 4, 1, 120)
        columns = {
            "age": rng.normal(55 + 3 * index, 9, 120),
            "arm": rng.choice(["a", "b"], 120),
            "died": (lactate + rng.normal(0, 1, 120) > 2.3).astype(int),
            "lactate": lactate,
            "ward": rng.choice(["icu", "day", "home"], 120),
            "seen": (np.datetime64("2020-01-01") + rng.integers(0, 700, 120)).astype(str),
            "days": rng.integers(1, 100, 120),
            "risk": rng.uniform(0.1, 0.9, 120),
            "treated": rng.integers(0, 2, 120),
        }
        tables[f"site{index}"] = pd.DataFrame(columns).drop(columns=OPTIONAL if index < sites - covering else [])
    return tables
