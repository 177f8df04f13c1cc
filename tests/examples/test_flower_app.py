"""The Flower app on the real data."""

from importlib.util import find_spec

import pytest

pytestmark = pytest.mark.slow


def test_app_matches_pooled_training(run_example, real_data):
    if not (find_spec("flwr") and find_spec("torch")):
        pytest.skip("needs flwr and torch")

    example = run_example("flower_app", real_data("heart-disease-4-hospitals"))

    example.check_readme(abs=0.025)  # one more correct patient moves a small hospital by as much
    assert example.read_row("Federated")[0] > example.read_row("Pooled (reference)")[0] - 0.03
