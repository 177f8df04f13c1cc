"""What a study keeps between its exchanges saves work, and changes no answer."""

from unittest import mock

import msgspec
import pytest

from hansa.aggregation.statistics import word_sum
from hansa.analytics import Regression, Study, Validation
from hansa.analytics.scheduling import views
from hansa.simulation.engine.party import SimulatedParty
from tests.analytics.compound.cohort import SITES, ask, ask_nodes

pytestmark = pytest.mark.slow

MODEL = Regression(("age", "ward"), target="ill", family="logistic")


@pytest.mark.parametrize("has_room", [True, False])
def test_a_site_builds_each_design_once_if_it_has_room(monkeypatch, has_room):
    if not has_room:
        monkeypatch.setattr(views, "_MAX_BYTES", 0)
    models = {str(ridge): Regression(("age",), target="ill", family="logistic", ridge=ridge) for ridge in range(6)}

    with mock.patch.object(Regression, "_fill_matrix", autospec=True, side_effect=Regression._fill_matrix) as fill:
        ask(Study(models))

    assert (fill.call_count == len(models) * len(SITES)) == has_room


def test_sites_that_keep_nothing_give_the_same_answer(monkeypatch):
    study = Study({"model": MODEL, "validation": Validation(MODEL, folds=2)})
    expected = ask_nodes(study)

    monkeypatch.setattr(SimulatedParty, "cache", property(lambda _: {}))
    assert msgspec.json.encode(ask_nodes(study)) == msgspec.json.encode(expected)


def test_sum_of_words_equals_that_of_limbs(monkeypatch):
    study = Study({"model": MODEL})
    with mock.patch.object(word_sum, "encode", wraps=word_sum.encode) as encode:
        expected = ask_nodes(study).tables["model"]["coefficient"]
        assert encode.called

        encode.reset_mock()
        monkeypatch.setattr("hansa.analytics.scheduling.programs.MAX_PARTIES", 0)
        assert ask_nodes(study).tables["model"]["coefficient"] == pytest.approx(expected, rel=1e-12)
        assert not encode.called
