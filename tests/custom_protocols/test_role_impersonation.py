"""A client that impersonates the server: its messages are never delivered, and the result is unchanged."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

import hansa as hs
from hansa.core.tensor import Array
from hansa.testing import laws, regression
from hansa.testing.contents import arrays
from tests.custom_protocols.impersonation import Usurped

DATA = regression((8, 9, 7))
LEARNER = hs.learners.Linear(optimizer=hs.SGD(0.1))


def honest_result() -> Array:
    return laws.outcome(hs.simulate(hs.Plan(Usurped().honest(), LEARNER, hs.mean()), DATA), "server")


@pytest.mark.slow
def test_impersonation_is_ignored_over_network(tmp_path: Any) -> None:
    from hansa.testing import loopback

    results = loopback.run(hs.Plan(Usurped(), LEARNER), DATA, tmp_path)
    np.testing.assert_allclose(np.concatenate(arrays(results["server"])), honest_result(), rtol=1e-5, atol=1e-6)


def test_impersonation_is_ignored_in_simulation() -> None:
    run = hs.simulate(hs.Plan(Usurped(), LEARNER), DATA, record=("client-0", "client-2"))
    np.testing.assert_array_equal(laws.outcome(run, "server"), honest_result())
    for name in ("client-0", "client-2"):
        assert {sender for sender, _ in run.view(name).messages} == {"server"}
