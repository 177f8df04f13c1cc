"""A query whose checkpoint has another layout starts again, and gets the same answer."""

import numpy as np
import pytest

import hansa as hs
from hansa.analytics import Analysis, Regression, Statistics, Study
from tests.analytics.query_data import DATA
from tests.simulation.cases import CallbackTracker

MODEL = Regression(("age",), "target", "logistic")


def interrupt(record):
    if record.round == 2:
        raise KeyboardInterrupt


@pytest.mark.parametrize("is_study", [False, True])
def test_query_starts_again_from_a_checkpoint_of_another_layout(is_study, tmp_path, monkeypatch):
    query = Study({"model": MODEL, "ages": Statistics(("age",))}) if is_study else MODEL
    plan = hs.Plan(Analysis(query=query))
    uninterrupted = hs.simulate(plan, DATA, progress=False)

    with monkeypatch.context() as patch:
        patch.setattr("hansa.analytics.analysis._LAYOUT", -1)
        patch.setattr("hansa.analytics.scheduling.programs._LAYOUT", -1)
        first = hs.simulate(plan, DATA, folder=tmp_path, checkpoint_every=1, trackers=[CallbackTracker(interrupt)])
    assert first.status == "interrupted"

    resumed = hs.simulate(plan, DATA, folder=tmp_path, resume=True).raise_if_failed()
    assert resumed.history[-1].round > uninterrupted.history[-1].round

    answer, expected = resumed.results["server"], uninterrupted.results["server"]
    if is_study:
        answer, expected = answer.tables["model"], expected.tables["model"]
    np.testing.assert_allclose(list(answer["coefficient"].values()), list(expected["coefficient"].values()))
