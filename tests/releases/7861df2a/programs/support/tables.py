"""Synthetic tables."""

from pathlib import Path

import numpy as np
import pandas as pd

SITES = ("north", "south", "west")


def make_patients(rows, seed):
    """Return a table with an identifier, a category, missing values, and the label ill."""
    rng = np.random.default_rng(seed)
    age = rng.integers(30, 90, rows)
    pressure = rng.normal(130, 15, rows).round(1)
    is_ill = (age - 60) / 15 + (pressure - 130) / 15 + rng.normal(0, 0.5, rows) > 0
    return pd.DataFrame(
        {
            "patient": [f"P{seed}-{row}" for row in range(rows)],
            "age": age,
            "pressure": np.where(rng.random(rows) < 0.1, np.nan, pressure),
            "ward": rng.choice(["east", "west"], rows),
            "ill": np.where(is_ill, "yes", "no"),
        }
    )


def write_sites(folder, rows=150):
    """Write one table of patients for each site."""
    Path(folder).mkdir(parents=True)
    for seed, site in enumerate(SITES):
        make_patients(rows, seed).to_csv(f"{folder}/{site}.csv", index=False)
