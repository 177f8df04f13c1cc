"""Twelve stations forecast PM2.5 with FedAvg, compared with fine-tuned and local models.

python examples/air_quality.py FOLDER [SEED]

FOLDER holds the PRSA_Data_*.csv files of the Beijing Multi-Site Air Quality data set
(https://archive.ics.uci.edu/dataset/501): four years of hourly readings per station. The last year is the test set.
Without FOLDER the script uses synthetic data.

*Who sees what*: each station keeps its readings and standardizes them locally. With secure aggregation the server
learns only the mean update. Each station also reports its test errors.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from pathlib import Path

import numpy as np
import numpy.typing as npt
from torch import nn

import hansa as hs
from hansa.horizontal import PersonalizationBaselines

Array = npt.NDArray[np.float64]
CONTEXT, HORIZON, YEAR = 24, 6, 365 * 24


def read_stations(folder: Path) -> dict[str, Array]:
    """Return each station's hourly rows: PM2.5 in 100 ug/m3, temperature, pressure, dew point and wind speed."""
    stations = {}
    for path in sorted(folder.glob("PRSA_Data_*.csv")):
        hours = np.genfromtxt(path, delimiter=",", skip_header=1, usecols=(5, 11, 12, 13, 16))
        # Forward-fill missing readings.
        last_valid = np.maximum.accumulate(np.where(np.isnan(hours), 0, np.arange(len(hours))[:, None]), axis=0)
        stations[path.stem.split("_")[2]] = np.nan_to_num(np.take_along_axis(hours, last_valid, axis=0)) / (
            100,
            1,
            1,
            1,
            1,
        )
    return stations


def generate_stations(hours: int = 2 * YEAR) -> dict[str, Array]:
    """Return four synthetic stations in the format of :func:`read_stations`, with different autocorrelations."""
    rng = np.random.default_rng(0)
    stations = {}
    for name, persistence in {"north": 0.70, "east": 0.80, "south": 0.90, "west": 0.95}.items():
        weather, pm25 = np.sin(rng.normal(scale=0.1, size=(hours, 4)).cumsum(axis=0)), np.zeros(hours)
        for hour in range(1, hours):
            pm25[hour] = persistence * pm25[hour - 1] + (1 - persistence) * (1 - weather[hour, 3] + rng.normal())
        stations[name] = np.column_stack([pm25, weather])
    return stations


def make_windows(hours: Array) -> tuple[Array, Array]:
    """Return the inputs (``CONTEXT`` hours of PM2.5, the latest weather) and the PM2.5 ``HORIZON`` hours later."""
    past = np.lib.stride_tricks.sliding_window_view(hours[:-HORIZON, 0], CONTEXT)
    return np.column_stack([past, hours[CONTEXT - 1 : -HORIZON, 1:]])[::HORIZON], hours[CONTEXT - 1 + HORIZON :, :1][
        ::HORIZON
    ]


def net() -> nn.Module:
    return nn.Sequential(nn.Linear(CONTEXT + 4, 32), nn.ReLU(), nn.Linear(32, 1))


def main(folder: str | None = None, seed: str = "1") -> None:
    stations: Mapping[str, Array] = read_stations(Path(folder)) if folder else generate_stations()
    parts = {name: (*make_windows(hours[:-YEAR]), *make_windows(hours[-YEAR:])) for name, hours in stations.items()}
    data = hs.data.from_parties(parts, standardize="party")
    compare = PersonalizationBaselines(("finetuned", "local"), finetune_epochs=3, local_epochs=20)
    plan = hs.Plan(
        protocol=hs.FedAvg(rounds=20, cohort=len(stations), evaluation=hs.Evaluation(every=0, compare=compare)),
        learner=hs.learners.Torch(model=net, loss="mse", metrics=("rmse",), optimizer=hs.SGD(0.02), batch_size=32),
        aggregation=hs.clip(10.0) | hs.secure_sum(),
    )
    run = hs.simulate(plan, data, seed=int(seed)).raise_if_failed()
    print(f"{HORIZON} hours ahead, root mean squared error in ug/m3, mean of {len(stations)} stations")
    persistence_rmse = np.mean(
        [np.sqrt(np.mean((x[:, CONTEXT - 1 : CONTEXT] - y) ** 2)) for _, _, x, y in parts.values()]
    )
    print(f"{'persistence':<30} {100 * persistence_rmse:.1f}")
    for name, prefix in {
        "global": "",
        "global, fine-tuned": "tuned_",
        "local": "local_",
    }.items():
        print(f"{name:<30} {100 * run.metrics[f'party_{prefix}rmse_mean']:.1f}")


if __name__ == "__main__":
    main(*sys.argv[1:3])
