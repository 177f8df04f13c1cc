"""A trained model that is split across three parties."""

from __future__ import annotations

import pytest

import hansa as hs
from hansa.vertical import VerticalRegression
from tests.vertical.inference.cases import imputed_data
from tests.vertical.secureboost.cases import data, plan


@pytest.fixture(scope="module", params=["trees", "regression"])
def model(request: pytest.FixtureRequest) -> hs.Run:
    config = VerticalRegression(epochs=2, scheme="okamoto-uchiyama", security_level="toy")
    return hs.simulate(*((plan(), data()) if request.param == "trees" else (hs.Plan(config), imputed_data())))
