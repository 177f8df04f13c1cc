"""The Iris data and a learner for the tests of drivers."""

from functools import cache

import hansa as hs

LEARNER = hs.learners.Softmax(batch_size=8, metrics=("accuracy", "f1"))
LENGTH = "sepal length (cm)"


@cache
def iris(parties=4):
    return hs.data.load("sklearn:iris").partition(hs.data.Dirichlet(5.0), parties=parties, seed=1, test=0.3)
