"""Checks the accessibility of a page in Chromium."""

from __future__ import annotations

from typing import TYPE_CHECKING, Literal

if TYPE_CHECKING:
    from playwright.sync_api import Page


def require_accessible(page: Page) -> None:
    """Run axe at phone width in light mode, and at desktop width in dark mode."""
    from axe_playwright_python.sync_playwright import Axe

    viewports: tuple[tuple[int, Literal["light", "dark"]], ...] = ((320, "light"), (1000, "dark"))
    for width, scheme in viewports:
        page.set_viewport_size({"width": width, "height": 900})
        page.emulate_media(color_scheme=scheme)
        page.wait_for_function("document.documentElement.scrollWidth <= innerWidth")  # charts are redrawn
        result = Axe().run(page)
        assert result.violations_count == 0, result.generate_report()
