"""The summary of a run reads correctly for each family of protocols, also if it has no rounds or no model."""

import re

import pytest

from tests.generated.protocols.recipes import simulate_recipe, write_tables

pytestmark = pytest.mark.slow

EXPECTED = {
    "fedbuff": r"completed after 3 rounds in .*\n  at_work +2\n",
    "cross_site": r"completed after 1 round in ",
    "fleet_statistics": r"completed after 1 round in [\d.]+ s\n",
    "d_psgd": r"\n  neighbours +1\n",
    "one_shot": r"completed after 1 round in .*\n  train_steps +5\n",
    "analysis": r"\n  parties +2\n",
    "psi": r"completed in [\d.]+ s\n  rows in common +86\n",
    "unbalanced_psi": r"completed in ",
    "feature_selection": r"completed in .*\n  columns +4\n",
    "online_prediction": r"completed in .*\n  rows predicted +6\n",
    "prediction_service": r"completed in ",
}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    path = tmp_path_factory.mktemp("tables")
    write_tables(path)
    return path


@pytest.mark.parametrize("name", EXPECTED)
def test_summary_fits_the_protocol(name, folder):
    summary = simulate_recipe(folder, name).raise_if_failed().summary()

    assert re.search(EXPECTED[name], summary, re.DOTALL), summary
    assert "no model was evaluated" not in summary


def test_summary_says_that_a_vertical_model_had_no_test_rows(folder):
    assert "no model was evaluated" in simulate_recipe(folder, "split_learning").summary()
