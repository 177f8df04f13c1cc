"""The manual lists every registered component, and the guide's TOML and Python plans are equal."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest

from docs.tools.plan_reference import render_group
from docs.tools.replay.steps import Cell, File, read_steps
from hansa.config import registry
from hansa.config.settings import settings

DOCS = Path(__file__).resolve().parent.parent.parent / "docs"


@pytest.mark.parametrize(
    ("group", "page"),
    [
        ("partitioners", "research/compare.md"),
    ],
)
def test_tables_list_every_registered_name(group: str, page: str) -> None:
    named = set(re.findall(r"^\| \[?`(\w+)`", (DOCS / page).read_text(encoding="utf-8"), re.MULTILINE))
    assert set(registry.names(group)) <= named


@pytest.mark.parametrize("group", ["stages", "learners", "samplings", "sources"])
def test_generated_reference_lists_every_registered_name(group: str) -> None:
    headings = set(re.findall(r"^### `(\w+)`$", render_group(group), re.MULTILINE))
    assert set(registry.names(group)) <= headings


def test_reference_gives_each_query_its_name_in_a_plan() -> None:
    page = render_group("queries")
    for name in registry.names("queries"):
        section = page.split(f"### `{name}`")[1].split("###")[0]
        assert f"`hansa.analytics.{registry.find('queries', name).__name__}`" in section


def test_generated_reference_lists_each_option_of_a_source_once() -> None:
    shared, *sections = render_group("sources").split("\n### ")
    for section in sections:
        scheme = section.split("`")[1]
        text = shared + section if "#options-of-all-tables" in section else section

        listed = re.findall(r"^\| `(\w+)`", text, re.MULTILINE)
        declared = [setting.name for setting in settings(registry.find("sources", scheme))]
        assert sorted(listed) == sorted(declared), scheme


def test_toml_plan_equals_python_plan(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    steps = read_steps((DOCS / "train/plans.md").read_text(encoding="utf-8"))
    file = next(step for step in steps if isinstance(step, File))
    cell = next(step for step in steps if isinstance(step, Cell))
    monkeypatch.chdir(tmp_path)
    Path(file.name).write_text(file.text, encoding="utf-8")

    values: dict[str, Any] = {}
    exec(cell.code, values)

    assert values["from_file"] == values["plan"]
    assert values["from_file"].digest == values["plan"].digest
