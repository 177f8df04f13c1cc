"""Generates the sites' tables for a rehearsal."""

import numpy as np
import pandas as pd


def make_tables(west=60):
    rng = np.random.default_rng(0)
    ranges = {"grade": (0, 3), "age": (40, 85), "days": (1, 99), "died": (0, 2)}
    tables = {
        site: pd.DataFrame({name: rng.integers(*bounds, size) for name, bounds in ranges.items()})
        for site, size in {"north": 60, "south": 60, "west": west}.items()
    }
    tables["north"].loc[0, ["grade", "age"]] = 3, 99
    return tables
