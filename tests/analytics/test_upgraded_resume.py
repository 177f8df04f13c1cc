"""A query that began on machines without today's output checks is finished after all of them were upgraded."""

import numpy as np
import pytest

import hansa as hs
from hansa.analytics import Analysis, Regression, Statistics, Study
from hansa.core.wire_features import Peers
from hansa.simulation.engine.party import SimulatedParty
from tests.analytics.query_data import DATA
from tests.simulation.cases import CallbackTracker

MODEL = Regression(("age",), "target", "logistic")


def interrupt(record):
    if record.round == 2:
        raise KeyboardInterrupt


@pytest.mark.parametrize("is_study", [False, True])
def test_query_starts_again_with_the_checks_that_the_parties_now_require(is_study, tmp_path, monkeypatch):
    query = Study({"model": MODEL, "ages": Statistics(("age",))}) if is_study else MODEL
    plan = hs.Plan(Analysis(query=query))
    expected = hs.simulate(plan, DATA, progress=False).results["server"]

    with monkeypatch.context() as patch:
        patch.setattr(SimulatedParty, "wire_peers", Peers(3))
        first = hs.simulate(plan, DATA, folder=tmp_path, checkpoint_every=1, trackers=[CallbackTracker(interrupt)])
    assert first.status == "interrupted"

    answer = hs.simulate(plan, DATA, folder=tmp_path, resume=True).raise_if_failed().results["server"]

    if is_study:
        answer, expected = answer.tables["model"], expected.tables["model"]
    np.testing.assert_allclose(list(answer["coefficient"].values()), list(expected["coefficient"].values()))
