"""MovieLens users learn to predict their ratings together, with secure aggregation, and compare that with learning alone."""

from __future__ import annotations

import argparse
from pathlib import Path

import baselines
import numpy as np
import ratings
from factorization import Array, Factorization, PrivateFactors, compute_errors

import hansa as hs
from hansa.data import FederatedData
from hansa.data.public import locate

HERE = Path(__file__).resolve().parent


def make_plan(learner: Factorization) -> hs.Plan:
    """Return the plan. No user reports its test error, and the servers learn only each round's sum."""
    protocol = PrivateFactors(rounds=15, cohort=122, evaluation=hs.Evaluation(every=0, parties=0))
    return hs.Plan(protocol, learner, hs.clip(20.0) | hs.two_server_sum())


def compute_test_errors(learner: Factorization, films: Array, data: FederatedData) -> dict[str, Array]:
    """Return each user's errors on its test ratings, after it has fitted its own vector to these films."""
    errors = {}
    for index, name in enumerate(data.names):
        shard = data.shard(index)
        user = learner.solve_user(films, shard.train)
        errors[name] = compute_errors(films, user, shard.test)
    return errors


def compute_rmse(errors: Array) -> float:
    return float(np.sqrt(np.mean(errors**2)))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "folder", nargs="?", help="a folder with ratings.csv and movies.csv; by default they are downloaded"
    )
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()

    folder = locate("movielens-latest-small", options.folder)
    catalogue = ratings.read_catalogue(folder / "movies.csv")
    data = ratings.make_users(ratings.read_histories(folder / "ratings.csv"), catalogue)

    learner = Factorization(films=len(catalogue.numbers))
    run = hs.simulate(make_plan(learner), data, seed=options.seed)

    errors = {
        "local": compute_test_errors(learner, baselines.make_unknown_films(learner), data),
        "federated": compute_test_errors(learner, run.params["films"], data),
        "pooled": compute_test_errors(learner, baselines.fit_pooled_films(learner, data), data),
    }
    scores = {}
    for model, user_errors in errors.items():
        scores[model] = {user: {"rmse": compute_rmse(values)} for user, values in user_errors.items()}

    gains = hs.Gains.from_scores(**scores)
    gains.plot(HERE / "result.svg")
    print(gains)

    print("\nRMSE over all test ratings")
    for model, user_errors in {"user's mean": baselines.compute_errors_of_mean(data), **errors}.items():
        all_errors = np.concatenate(list(user_errors.values()))
        print(f"  {model:<12} {compute_rmse(all_errors):.3f}")


if __name__ == "__main__":
    main()
