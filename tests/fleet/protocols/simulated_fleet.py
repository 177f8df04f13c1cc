"""A small fleet of devices that trains in simulation."""

import numpy as np

import hansa as hs
from hansa.horizontal import Fleet
from hansa.learners import SGD, Softmax
from hansa.simulation.simulate import try_simulate

LEARNER = Softmax(optimizer=SGD(0.5, momentum=0.5), batch_size=4, epochs=2)


def make_devices(count, features=5):
    rng = np.random.default_rng(0)
    weights = rng.normal(size=(features, 3))
    parties = {}
    for index in range(count):
        x = rng.normal(size=(10 + index % 7, features)).astype(np.float32)
        parties[f"phone-{index}"] = x, (x @ weights).argmax(axis=1)
    return hs.data.from_parties(parties, test=0.2)


def make_fleet(**settings):
    defaults = {"population": "phones", "rounds": 3, "cohort": 4, "over_selection": 1, "deadline": 10.0}
    return Fleet(**{**defaults, **settings})


def simulate(plan, data, **settings):
    run = try_simulate(plan, data, **settings)
    run.raise_if_failed()
    return run
