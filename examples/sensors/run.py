"""A new air-quality station with 30 days of history joins eleven others. Each station is the newcomer in turn."""

from __future__ import annotations

import argparse
from pathlib import Path
from statistics import fmean

import baselines
import readings

import hansa as hs

HERE = Path(__file__).resolve().parent


def train_fleet(plan: hs.Plan, stations: dict[str, readings.Split], newcomer: str, seed: int) -> float:
    """Run the plan on all stations, and return the newcomer's error on its test year, in µg/m³."""
    data = hs.data.from_parties(stations, features=readings.FEATURES)
    run = hs.simulate(plan, data, seed=seed, progress=False)

    test_examples = data.shard(data.names.index(newcomer)).test
    mean_squared_error = plan.learner.evaluate(run.params, test_examples)["loss"]
    return readings.UNIT * mean_squared_error**0.5


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "folder", nargs="?", help="a folder with the PRSA_Data_*.csv files; by default they are downloaded"
    )
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()

    plan = hs.Plan.load(HERE / "plan.toml")
    rows = readings.read_all(options.folder)

    local = {}
    federated = {}
    pooled = {}
    persistence = []
    for turn, newcomer in enumerate(rows):
        stations = readings.split_all(rows, newcomer)
        station = stations[newcomer]
        seed = options.seed * len(rows) + turn  # each turn draws its own noise

        local[newcomer] = {"rmse": baselines.score_local(station)}
        federated[newcomer] = {"rmse": train_fleet(plan, stations, newcomer, seed)}
        pooled[newcomer] = {"rmse": baselines.score_pooled(station, stations.values())}
        persistence.append(baselines.score_persistence(station))

    gains = hs.Gains.from_scores(local=local, federated=federated, pooled=pooled)
    gains.plot(HERE / "result.svg")

    print(f"PM2.5 in µg/m³, {readings.HORIZON} hours ahead, at ε = {plan.privacy.epsilon:g} for each station\n")
    print(gains)
    print(f"\nMean RMSE of persistence: {fmean(persistence):.2f}")


if __name__ == "__main__":
    main()
