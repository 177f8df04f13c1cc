"""The generated tables of the contributors' pages, the stored formats and the upgrade guide agree with the code."""

import pytest

from docs.tools.architecture import PAGES, TABLES, refresh


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_tables_are_current(page):
    text = page.read_text(encoding="utf-8")
    assert refresh(text) == text, "run `python -m docs.tools.architecture`"


def test_every_table_stands_on_one_page():
    text = "".join(page.read_text(encoding="utf-8") for page in PAGES)
    assert [text.count(f"<!-- generated: {name} -->") for name in TABLES] == [1] * len(TABLES)


def test_stale_table_is_replaced():
    refreshed = refresh("Before\n<!-- generated: packages -->\nstale\n<!-- end -->\nAfter\n")
    assert "stale" not in refreshed and "| `simulation/` |" in refreshed
    assert refreshed.startswith("Before\n") and refreshed.endswith("<!-- end -->\nAfter\n")
