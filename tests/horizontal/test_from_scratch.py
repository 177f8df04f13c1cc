"""examples/custom_protocols/fedavg_from_scratch.py against :class:`hansa.FedAvg`."""

from __future__ import annotations

import numpy as np
import pytest

from examples.custom_protocols.fedavg_from_scratch import FederatedAveraging, Train, Trained
from hansa import FedAvg, Plan
from hansa.testing import LeastSquares, laws, regression
from tests.horizontal.helpers import QUIET, model, run

DATA = regression((7, 16, 4, 11, 9))
ATOL = 1e-14
"""Rounding tolerance for six float64 rounds with weights near 1 (1.1e-16 per operation)."""


@pytest.mark.parametrize("cohort", [1, 3, 5])
def test_matches_builtin_fedavg_up_to_rounding(cohort: int) -> None:
    builtin = model(run(FedAvg(rounds=6, cohort=cohort, evaluation=QUIET), DATA))
    laws.equals_oracle(Plan(FederatedAveraging(6, cohort), LeastSquares()), DATA, builtin, atol=ATOL)
    assert np.abs(builtin - model(run(FedAvg(rounds=1, cohort=cohort, evaluation=QUIET), DATA))).max() > 1e-2


def test_discloses_only_declared_messages() -> None:
    plan = Plan(FederatedAveraging(2, 5), LeastSquares())
    laws.discloses_only(plan, DATA, {"server": {Trained}, "client": {Train}}, single_updates={"server"})


@pytest.mark.slow
def test_lost_message_raises_named_error() -> None:
    laws.never_deadlocks(Plan(FederatedAveraging(2, 3), LeastSquares()), DATA, examples=15)
