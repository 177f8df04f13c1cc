"""A station's hourly readings, and the examples that it makes of them."""

from __future__ import annotations

from pathlib import Path

import numpy as np

import hansa as hs

HORIZON = 6
"""The forecast is for this many hours ahead."""
YEAR = 365 * 24
NORTHERLY = ("WNW", "NW", "NNW", "N", "NNE", "NE", "ENE")
FEATURES = ("pm25", "pm25_trend", "dew_point_gap", "wind_speed", "north_wind")


def read(file: Path) -> np.ndarray:
    """Return the rows of a station's CSV file, with columns by name. A missing number is NaN."""
    columns = [("pm25", float), ("temperature", float), ("dew_point", float), ("wind", "U5"), ("wind_speed", float)]
    return np.genfromtxt(file, columns, delimiter=",", skip_header=1, usecols=(5, 11, 13, 15, 16))


def make_examples(rows: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return the features of each hour, and by how much PM2.5 then changes within ``HORIZON`` hours, in 100 µg/m³.

    All stations scale by the same constants, so that the model means the same everywhere.
    """
    pm25 = rows["pm25"] / 100
    is_from_north = np.isin(np.char.strip(rows["wind"], '"'), NORTHERLY)

    x = np.column_stack(
        [
            pm25 - 0.8,
            np.diff(pm25, prepend=np.nan) * 4,
            (rows["temperature"] - rows["dew_point"] - 10) / 8,
            rows["wind_speed"] - 1.7,
            (rows["wind_speed"] * is_from_north - 0.9) / 1.4,
        ]
    )[:-HORIZON]
    y = pm25[HORIZON:] - pm25[:-HORIZON]

    is_complete = np.isfinite(x).all(axis=1) & np.isfinite(y)
    return x[is_complete], y[is_complete]


def split(rows: np.ndarray) -> tuple[np.ndarray, ...]:
    """Return the training examples, and the last year's as the test examples."""
    return *make_examples(rows[:-YEAR]), *make_examples(rows[-YEAR:])


def read_all() -> dict[str, np.ndarray]:
    """Return the rows of every station in data/. Only the developer's machine has them all."""
    files = sorted(Path("data").glob("PRSA_Data_*.csv"))
    if not files:
        raise FileNotFoundError("data/ has no PRSA_Data_*.csv; README.md says where to download them")
    return {file.stem.split("_")[2]: read(file) for file in files}


def load_examples() -> hs.data.FederatedData:
    """Return the data of forecast.toml."""
    return hs.data.from_parties({name: split(rows) for name, rows in read_all().items()}, features=FEATURES)


def load_levels() -> hs.data.FederatedData:
    """Return the data of statistics.toml: each station's valid readings of PM2.5."""
    parties = {}
    for name, rows in read_all().items():
        pm25 = rows["pm25"][np.isfinite(rows["pm25"])]
        parties[name] = pm25[:, None], pm25
    return hs.data.from_parties(parties, features=["pm25"])
