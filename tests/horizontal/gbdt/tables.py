"""Tables, plans and aggregation settings for the tests of horizontal boosted trees."""

from typing import Any

import numpy as np
import pandas as pd

import hansa as hs
from hansa.core.tensor import Array
from hansa.plan import parse

QUIET = hs.Evaluation(every=0, parties=0)
SECURE: Any = hs.clip(1.0) | hs.secure_sum()


def write_sites(folder, sites=3, rows=120):
    rng = np.random.default_rng(0)
    for site in range(sites):
        x = rng.uniform(-2, 2, rows)
        columns = {
            "x": x,
            "kind": rng.choice(["a", "b", "c"], rows),
            "price": 100 + 20 * x,
            "age": np.rint(40 + 10 * x).astype(int),
            "sign": np.where(x > 0, "yes", "no"),
            "years": rng.uniform(1, 2, rows),
        }
        pd.DataFrame(columns).to_csv(folder / f"{site}.csv", index=False)


def load_plan(folder, options, learner="", protocol="rounds = 3", rest=""):
    text = f"""
        [protocol]
        name = "boosting"
        {protocol}
        [learner]
        name = "boosted_trees"
        {learner}
        [[aggregation]]
        name = "secure_sum"
        [data]
        source = "csv:{folder}/*.csv?{options}"
    """
    return parse(rest + text, {})[0]


def table(classes: int = 3, rows: int = 240) -> tuple[Array, Array]:
    """Return three features with missing values, ties and a dominant value; ``classes=0`` gives regression targets."""
    rng = np.random.default_rng(2)
    x = np.stack([rng.normal(size=rows), rng.integers(0, 3, rows), rng.exponential(size=rows).round(1)], axis=1)
    score = x[:, 0] + (x[:, 1] == 1) - x[:, 2] + 0.3 * rng.normal(size=rows)
    x[rng.random(rows) < 0.2, 0] = np.nan
    return x.astype(np.float32), np.digitize(score, [-1, 0][: classes - 1]) if classes else (1e6 + 30 * score).astype(
        np.float32
    )
