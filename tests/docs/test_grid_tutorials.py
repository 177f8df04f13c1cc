"""The examples of grids print what their page shows, and draw the pictures there."""

import re
from pathlib import Path

import pytest

from docs.tools.replay.reader import open_page
from tests.docs.tutorials import follow_to_the_end

pytestmark = [pytest.mark.slow, pytest.mark.essential]

DOCS = Path(__file__).parents[2] / "docs"
DECIMAL = re.compile(r"\d+(?:\.\d+)?(?=[^<]*>)|\d+\.\d+")  # Within a tag, a coordinate may happen to be whole.
TOLERANCE_IN_PIXELS = 3.0
"""Another processor may round differently, and so classify a few test images differently."""


def assert_same_picture(actual, expected):
    assert DECIMAL.sub("#", actual) == DECIMAL.sub("#", expected)

    actual_numbers = [float(number) for number in DECIMAL.findall(actual)]
    expected_numbers = [float(number) for number in DECIMAL.findall(expected)]
    assert actual_numbers == pytest.approx(expected_numbers, abs=TOLERANCE_IN_PIXELS)


def test_grids_draw_the_figures_of_the_page(tmp_path):
    with open_page(DOCS / "research" / "compare.md", tmp_path) as reader:
        follow_to_the_end(reader)
        skew_figure = (reader.folder / "runs/skew-grid/figure.svg").read_text(encoding="utf-8")
        privacy_figure = (reader.folder / "runs/privacy-grid/figure.svg").read_text(encoding="utf-8")

    assert_same_picture(skew_figure, (DOCS / "images" / "compare-algorithms.svg").read_text(encoding="utf-8"))

    # Each kind of processor draws other noise, so the curve is another sample than the page's.
    assert all(label in privacy_figure for label in ("DP-SGD", "no DP", "epsilon"))
