"""Federated matrix factorization: item factors are trained together, and user factors stay on the client.

python recommender.py FOLDER [FACTORS] [SEED]

FOLDER holds ratings.csv (or ratings.csv.xz) of MovieLens latest-small (https://grouplens.org/datasets/movielens/).
Without FOLDER the script uses synthetic data. Each user is a client, and its latest 20% of ratings are its test set.

This adapts Ammad-ud-din et al., "Federated Collaborative Filtering for Privacy-Preserving Personalized Recommendation
System", 2019, to explicit ratings: each user solves a ridge regression for its own factors and sends the gradient of
the item factors.

*Who sees what*: ratings and user factors never leave the client. The gradient is nonzero only for rated films and would
reveal them, so it is secret-shared between two non-colluding servers, which learn only the cohort's sum. There is no
differential privacy. Each user also reports its test error; `hs.Evaluation(parties=0)` turns that off.
"""

from __future__ import annotations

import lzma
import sys
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
import numpy.typing as npt

import hansa as hs
from hansa.algorithms import (
    PARTIAL_TRAINING,
    Algorithm,
    Capabilities,
    Examples,
    Learner,
    LocalWork,
    Params,
    Pass,
    Requirements,
    Synchronous,
    Tensor,
    Update,
)
from hansa.core.rng import Key
from hansa.data import FederatedData

Array = npt.NDArray[np.float64]
FILMS = frozenset({"films"})
USER = frozenset({"user"})
MEAN_RATING = 3.5


@dataclass(frozen=True)
class Factorization:
    """The learner: ``rating = MEAN_RATING + user bias + film bias + <user factors, film factors>``.

    ``films`` has one row per film and ``user`` is a single row; column 0 is the bias. ``ridge`` is the L2 penalty on
    the user's row, and ``decay`` the weight decay on the rows of the rated films.
    """

    films: int
    factors: int
    ridge: float = 10.0
    decay: float = 0.1

    def capabilities(self) -> Capabilities:
        return Capabilities(features=PARTIAL_TRAINING)

    def init(self, rng: Key, example: Examples) -> Params:
        films = rng.generator().normal(scale=0.05, size=(self.films, 1 + self.factors))
        films[:, 0] = 0.0
        return Params.of({"films": films, "user": np.zeros(1 + self.factors)})

    def fit(self, params: Params, data: Examples, work: LocalWork, rng: Key) -> Update:
        """Return the update to the user's ridge solution, or one gradient descent step on the film factors."""
        if work.initial_params is not None:
            params = params.replaced(work.initial_params)

        rated = data.x[:, 0]
        films = params["films"][rated]
        user = params["user"]
        errors = self._errors(params, data)

        delta = np.zeros_like(params.flat)
        parts = params.layout.views(delta)
        if work.trainable == USER:
            design = np.column_stack([np.ones(len(rated)), films[:, 1:]])
            normal_matrix = design.T @ design + self.ridge * np.eye(len(user))
            targets = errors + design @ user
            parts["user"][:] = np.linalg.solve(normal_matrix, design.T @ targets) - user
        else:
            parts["films"][rated] = np.outer(errors, [1.0, *user[1:]]) - self.decay * films

        return Update(Tensor(delta), len(data), {"loss": float(np.square(errors).mean()), "steps": 1.0})

    def evaluate(self, params: Params, data: Examples) -> Mapping[str, float]:
        return {"loss": float(np.square(self._errors(params, data)).mean())}

    def _errors(self, params: Params, data: Examples) -> Array:
        films = params["films"][data.x[:, 0]]
        user = params["user"]
        errors: Array = data.y - (MEAN_RATING + user[0] + films[:, 0] + films[:, 1:] @ user[1:])
        return errors


@dataclass(frozen=True, kw_only=True)
class PrivateFactors(Synchronous):
    """The protocol: a user solves for its factors, then sends the film gradient. The server applies Adagrad."""

    def requirements(self) -> Requirements:
        return Requirements(features=PARTIAL_TRAINING)

    def algorithm(self, learner: Learner) -> Algorithm:
        user_work = LocalWork(trainable=USER)
        passes = [Pass(user_work, sends=False), Pass(LocalWork(trainable=FILMS), follows=True)]

        # FedAdagrad provides the server's hooks, and only the clients' hooks are replaced.
        fedadagrad = hs.FedAdagrad(rounds=self.rounds, cohort=self.cohort, server_learning_rate=0.2, tau=0.05)
        return replace(
            fedadagrad.algorithm(learner),
            passes=lambda _: passes,
            personal_layers=lambda _: USER,
            tune=lambda _: user_work,
        )


def read_ratings(folder: Path) -> Array:
    """Return one row per rating: user, film, rating, time."""
    compressed = folder / "ratings.csv.xz"
    with lzma.open(compressed, "rt") if compressed.exists() else (folder / "ratings.csv").open() as file:
        return np.loadtxt(file, delimiter=",", skiprows=1)


def generate_ratings(users: int = 60, films: int = 80) -> Array:
    """Return synthetic ratings of rank 2, in the format of :func:`read_ratings`."""
    rng = np.random.default_rng(0)
    affinity = rng.normal(size=(users, 2)) @ rng.normal(size=(2, films))
    user, film = np.nonzero(rng.random((users, films)) < 0.5)
    ratings = np.clip(np.round(2 * (MEAN_RATING + 0.7 * affinity[user, film])) / 2, 0.5, 5)
    return np.column_stack([user, film, ratings, rng.random(len(user))])


def partition_by_user(ratings: Array) -> tuple[FederatedData, int]:
    """Return one client per user, with its latest 20% of ratings as test set, and the number of films."""
    ratings = ratings[np.lexsort((ratings[:, 3], ratings[:, 0]))]
    catalogue, film = np.unique(ratings[:, 1], return_inverse=True)
    users, starts = np.unique(ratings[:, 0], return_index=True)
    rows = zip(users, np.split(film[:, None], starts[1:]), np.split(ratings[:, 2], starts[1:]), strict=True)
    parties = {f"user-{user:.0f}": (films, values) for user, films, values in rows}
    return hs.data.from_parties(parties, test=0.2, split_by="time"), len(catalogue)


def main(folder: str | None = None, factors: str = "8", seed: str = "1") -> None:
    data, films = partition_by_user(read_ratings(Path(folder)) if folder else generate_ratings())
    users = len(data)
    rounds = 30

    evaluation = hs.Evaluation(parties=users, parties_every=rounds)
    protocol = PrivateFactors(rounds=rounds, cohort=min(50, users), evaluation=evaluation)
    plan = hs.Plan(protocol, Factorization(films, int(factors)), hs.clip(20.0) | hs.two_server_sum())
    run = hs.simulate(plan, data, seed=int(seed), folder="runs/films", replace=True).raise_if_failed()
    error = run.metrics["party_loss"] ** 0.5
    print(f"{factors} factors: test RMSE {error:.3f} over {users} users")


if __name__ == "__main__":
    main(*sys.argv[1:4])
