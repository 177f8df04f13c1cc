"""The README's figure matches its run and its alt text."""

from __future__ import annotations

import importlib.util
import re
import xml.etree.ElementTree as ET
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parent.parent.parent


def percentages(svg: str) -> list[float]:
    return [float(percent) for percent in re.findall(r">([0-9.]+)%<", svg)]


def test_figure_is_self_contained_and_matches_alt_text() -> None:
    svg = (ROOT / "docs" / "images" / "run.svg").read_text(encoding="utf-8")
    assert ET.fromstring(svg).tag.endswith("svg") and not re.search("href|url\\(|<script", svg)
    stated = re.findall(
        r"([0-9]+)%",
        re.findall(r"!\[([^]]*)\]\(../images/run.svg\)", (ROOT / "docs/reference/results.md").read_text("utf-8"))[0],
    )
    assert [round(percent) for percent in percentages(svg)] == list(map(int, stated))


@pytest.mark.slow
def test_figure_matches_run() -> None:
    spec = importlib.util.spec_from_file_location("picture", ROOT / "docs" / "tools" / "picture.py")
    assert spec is not None and spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    committed = (ROOT / "docs" / "images" / "run.svg").read_text(encoding="utf-8")
    assert percentages(module.draw()) == pytest.approx(
        percentages(committed), abs=1.0
    )  # floating-point sums differ between CPUs
