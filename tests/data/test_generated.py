"""Populations that a function generates."""

import numpy as np
import pytest

import hansa as hs


@pytest.mark.parametrize("central_test", [None, ([[0.0]], [0])])
def test_declared_classes_count_although_the_server_sees_few_of_them(central_test):
    def make(party):
        return np.ones((6, 1)), np.arange(6) % (2 + 2 * party)

    data = hs.data.from_function(make, parties=2, classes=list("abcd"), central_test=central_test, test=0.0)
    run = hs.simulate(hs.Plan(hs.FedAvg(rounds=1), hs.learners.Softmax()), data)

    assert run.params.tensors()["bias"].shape == (4,)
    assert len(data.central_test) == (central_test is not None)
