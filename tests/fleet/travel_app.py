"""The data and the plans of an app that recognizes how its users travel.

Each of its three trainings can reach a higher accuracy than the one before, by far more than the noise could undo:

- At first, users label most of their bike rides as walks, so the model misses that class.
- Later their labels are right, but the app's three features are the same on a bus and on a train.
- The app's second version has a fourth feature, which tells these two apart.
"""

import csv
from typing import NamedTuple

import numpy as np

from hansa import plan as plans
from hansa.device import Interface

POPULATION = "travellers"
N_USERS = 200
COHORT = 125
"""The smallest cohort whose minimum batch the SDK's default policy accepts."""
DEADLINE = 0.2
"""A day of the test takes seconds, so the deadline shrinks too. As in a small app, it passes long before a round fills."""
SHARED_SETTINGS = {"population": POPULATION, "cohort": COHORT, "deadline": DEADLINE}
FEATURES = ("steps", "pedalling", "engine", "rails")
CLASSES = ("bike", "bus", "train", "walk")
BIKE, BUS, TRAIN, WALK = range(4)
CENTERS = 3.0 * np.array([[0, 1, 0, 0], [0, 0, 1, -1], [0, 0, 1, 1], [1, 0, 0, 0]])
SHARES = (0.25, 0.35, 0.15, 0.25)
SPREAD = 0.6
TRIPS_PER_USER = 64

VERSION_1 = Interface(x_shape=(3,), features=FEATURES[:3], classes=CLASSES)
VERSION_2 = Interface(x_shape=(4,), features=FEATURES, classes=CLASSES)


class Trips(NamedTuple):
    x: np.ndarray
    y: np.ndarray

    def as_seen_by(self, version):
        return Trips(self.x[:, : len(version.features)], self.y)


def draw_trips(seed, count=TRIPS_PER_USER, *, mislabels_bikes=False):
    rng = np.random.default_rng(seed)
    y = rng.choice(len(CLASSES), count, p=SHARES)
    x = rng.normal(CENTERS[y], SPREAD).round(3).astype(np.float32)
    if mislabels_bikes:
        y[(y == BIKE) & (rng.random(count) < 0.9)] = WALK
    return Trips(x, y)


TEST_TRIPS = draw_trips(N_USERS, 2000)


def write_training(folder, name, version, *, mislabels_bikes=False):
    """Write a plan with the users' trips as its data, so that its simulation is the same training without faults."""
    with (folder / f"{name}.csv").open("w", newline="") as file:
        writer = csv.writer(file)
        writer.writerow(["user", *version.features, "mode"])
        for user in range(N_USERS):
            trips = draw_trips(user, mislabels_bikes=mislabels_bikes).as_seen_by(version)
            writer.writerows([f"user-{user}", *x, CLASSES[y]] for x, y in zip(*trips, strict=True))

    return _write_plan(
        folder,
        name,
        protocol={"name": "fleet", "rounds": 2, **SHARED_SETTINGS},
        learner={"name": "softmax", "optimizer": {"name": "sgd", "learning_rate": 1.0}},  # fills the clip norm
        data={"source": f"csv:{name}.csv?target=mode&party=user"},
    )


def write_histogram(folder):
    protocol = {"name": "fleet_statistics", "histograms": {"mode": list(CLASSES)}, **SHARED_SETTINGS}
    return _write_plan(folder, "histogram", protocol=protocol)


def _write_plan(folder, name, **tables):
    path = folder / f"{name}.toml"
    path.write_text(plans.to_toml({"name": name, **tables}))
    return path
