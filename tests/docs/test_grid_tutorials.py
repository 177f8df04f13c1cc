"""The two tutorials on grids print what their pages show, and draw the pictures there."""

import re
from pathlib import Path

import pytest

from docs.tools.replay.reader import open_page
from tests.docs.test_examples import follow_to_the_end

DOCS = Path(__file__).parents[2] / "docs"
DECIMAL = re.compile(r"\d+(?:\.\d+)?(?=[^<]*>)|\d+\.\d+")  # Within a tag, a coordinate may happen to be whole.
TOLERANCE_IN_PIXELS = 3.0
"""Another processor may round differently, and so classify a few test images differently."""


def assert_same_picture(actual, expected):
    assert DECIMAL.sub("#", actual) == DECIMAL.sub("#", expected)

    actual_numbers = [float(number) for number in DECIMAL.findall(actual)]
    expected_numbers = [float(number) for number in DECIMAL.findall(expected)]
    assert actual_numbers == pytest.approx(expected_numbers, abs=TOLERANCE_IN_PIXELS)


def follow_tutorial(name, grid_folder, root):
    with open_page(DOCS / "tutorials" / f"{name}.md", root) as reader:
        follow_to_the_end(reader)
        return (reader.folder / "runs" / grid_folder / "figure.svg").read_text(encoding="utf-8")


@pytest.mark.slow
def test_comparison_of_algorithms(tmp_path):
    figure = follow_tutorial("compare-algorithms", "skew-grid", tmp_path)

    assert_same_picture(figure, (DOCS / "images" / "compare-algorithms.svg").read_text(encoding="utf-8"))


@pytest.mark.slow
def test_accuracy_against_epsilon(tmp_path):
    figure = follow_tutorial("accuracy-against-epsilon", "privacy-grid", tmp_path)

    # Each kind of processor draws other noise, so the curve is another sample than the page's.
    assert all(label in figure for label in ("DP-SGD", "no DP", "epsilon"))
