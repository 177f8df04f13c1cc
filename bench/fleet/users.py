"""A fleet's accuracy on MNIST, by its number of users and its separation.

python -m bench.fleet.users
"""

from __future__ import annotations

import numpy as np

import hansa as hs
from bench.public_data import find_data
from hansa.core.learner import Learner
from hansa.horizontal import Fleet

DIGITS_PER_USER = 20
SEEDS = 3


def train(n_users: int, separation: int, learner: Learner, seed: int) -> hs.Run:
    """Simulate 15 rounds of 125 reports. The test set is the digits that the users hold out."""
    digits = hs.data.load(f"npz:{find_data('mnist', 'mnist.npz')}", shape=(784,))
    rows = np.arange(n_users * DIGITS_PER_USER).reshape(n_users, DIGITS_PER_USER)
    users = {f"user-{user}": (digits.x[rows[user]], digits.y[rows[user]]) for user in range(n_users)}

    fleet = Fleet(
        population="app",
        rounds=15,
        cohort=125,
        min_separation=separation,
        evaluate_every=15,
    )
    plan = hs.Plan(fleet, learner, seed=seed)
    return hs.simulate(plan, hs.data.from_parties(users), progress=False, workers=1)


def main() -> None:
    """Print each plan's mean accuracy over the seeds, and the summary of its first run."""
    default = hs.learners.Softmax()
    tuned = hs.learners.Softmax(optimizer=hs.SGD(1.0), epochs=3)

    for n_users, separation in [(125, 1), (625, 5), (2000, 15)]:
        for name, learner in [("default", default), ("tuned", tuned)]:
            runs = [train(n_users, separation, learner, seed) for seed in range(SEEDS)]
            accuracy = np.mean([run.metrics["test_accuracy"] for run in runs])
            print(
                f"{n_users} users, {name} learner: mean accuracy {accuracy:.3f}",
                runs[0].summary(),
                sep="\n",
                flush=True,
            )


if __name__ == "__main__":
    main()
