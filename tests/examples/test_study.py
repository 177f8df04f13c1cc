"""The study example on the real data. ``tests/quality/test_heart_study.py`` compares its analyses with other libraries."""

from dataclasses import replace

import pytest

pytestmark = pytest.mark.slow


def test_hospitals_gain_precision_but_little_accuracy(run_example, real_data):
    example = run_example("study", real_data("heart-disease-4-hospitals"))

    example.check_readme(abs=0.025)  # one more correct patient moves a small hospital by as much

    (local,) = example.read_row("accuracy          Local only")
    accuracies = replace(example, output=example.output.partition("  accuracy ")[2])
    assert accuracies.read_row("Federated")[0] < local + 0.02
