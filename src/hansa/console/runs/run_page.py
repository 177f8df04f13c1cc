"""A run's page: the sections of its report, which ``console.js`` replaces as they change, and its live curves."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from hansa.console.feed import ARCHIVE, Snapshot
from hansa.console.pages import make_run_url
from hansa.presentation.templating import render_page
from hansa.reporting.details import DETAILS

_SECTIONS: Final = {
    "result": "Result",
    "predictions": "Predictions",
    "fleet": "Fleet",
    "members": "Participants",
    "views": "Privacy",
    "cost": "Cost",
    "models": "Model",
    "asked": "Plan",
    "engineers": "Details",
}
"""The sections linked from the page's navigation bar."""


def render_run(
    top: str,
    snapshot: Snapshot,
    controls: str,
    *,
    warnings: Sequence[str] = (),
    own: str = "",
    has_archive: bool = False,
    has_events: bool = True,
) -> str:
    """Render a run's page.

    Args:
        top: the page header.
        snapshot: the run.
        controls: the HTML of the user's buttons.
        warnings, own: the warnings of the user's node, and the HTML of its comparison with training alone.
        has_archive, has_events: whether the page links to the archive of the run's files, and to its events.
    """
    return render_page(
        "console/run/page.html",
        top=top,
        title=snapshot.run.name,
        url=make_run_url(snapshot.run.folder.name),
        cursor=snapshot.cursor,
        parts=snapshot.parts,
        labels=_SECTIONS,
        controls=controls,
        warnings=warnings,
        own=own,
        archive=ARCHIVE if has_archive else "",
        has_events=has_events,
    )


def render_detail(top: str, name: str, part: str, html: str) -> str:
    """Render a collapsible section as its own page, which a browser opens directly or the script inlines.

    Args:
        top: the page header.
        name: the run's name.
        part, html: the section's name and content.
    """
    return render_page("console/run/detail.html", top=top, title=DETAILS[part].title, url=make_run_url(name), html=html)
