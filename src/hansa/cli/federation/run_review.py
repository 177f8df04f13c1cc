"""Print a pending run in the terminal as the console's approval page shows it, for the node's owner to review."""

from __future__ import annotations

import os
import sys
import textwrap
from pathlib import Path
from typing import TYPE_CHECKING, Final

from hansa.cli.federation.bundle_review import review_code
from hansa.cli.home import hint, terminal
from hansa.cli.output import show

if TYPE_CHECKING:
    from hansa.deployment.node.owner_messages import PendingRun
    from hansa.deployment.node.review.model import Item

_REVIEW_WIDTH: Final = 120


def print_run_review(home_dir: Path, request: PendingRun, details: bool, save_code: Path | None) -> None:
    """Print a run's review, and its code bundle if it has one. With ``details``, also print its plan."""
    _print_sections(request, details)
    if save_code or request.facts.bundle:
        review_code(home_dir, request.run, save_code)
    if details or _is_plan_redirected():
        _print_plan(request)


def _is_plan_redirected() -> bool:
    """Return whether standard output goes elsewhere than the review, as in ``hansa pending RUN > plan.toml``."""
    if sys.stdout.isatty():
        return False

    try:
        return not os.path.sameopenfile(sys.stdout.fileno(), sys.stderr.fileno())
    except OSError, ValueError:  # a program has replaced the streams
        return True


def _print_sections(request: PendingRun, details: bool) -> None:
    """Print the overview on standard error, and with ``details`` the sections that the console folds."""
    from hansa.deployment.node.review.overview import split_review
    from hansa.deployment.node.review.sections import compare_plans

    width = min(terminal() or _REVIEW_WIDTH, _REVIEW_WIDTH)
    overview, folded = split_review(request)
    shown = [*overview, *folded] if details else overview

    lines = []
    for section in shown:
        lines += [section.title.upper(), *_wrap(section.lead, "  ", width)]
        for item in section.items:
            lines += _format_item(item, width)
        lines.append("")

    if details:
        comparison, diff = compare_plans(request)
        lines += ["CHANGES", *_wrap(comparison, "  ", width), *(f"  {line}" for line in diff), ""]
    if folded and not details:
        lines += [
            f"For the plan and its changes, definitions, messages and threat model: hansa pending {request.run[:6]} -v",
            "",
        ]

    hint("\n".join(lines))


def _format_item(item: Item, width: int) -> list[str]:
    """Return the lines of one item of a review. An item that needs the owner's attention is marked with ``!``."""
    parts = [", ".join(item.names), item.text]
    separator = ". " if item.text[:1].isupper() else " "  # the text is a sentence, or continues the list of names
    text = separator.join(part for part in parts if part)
    marker = "! " if item.tone in ("open", "bad") else "  "

    lines = _wrap(f"{item.label}: {text}", marker, width, indent="    ")
    for point in item.points:
        lines += _wrap(point, "    - ", width)
    return lines


def _print_plan(request: PendingRun) -> None:
    """Print the plan's text alone on standard output, so that it can be redirected to a file."""
    from hansa.deployment.node.review.sections import list_plan_lines

    hint(f"PLAN with digest {request.facts.digest}, with implied settings and stages")
    show("\n".join(list_plan_lines(request)))


def _wrap(text: str, prefix: str, width: int, indent: str = "") -> list[str]:
    """Wrap text after ``prefix``. Further lines start with ``indent``, or else with as many spaces."""
    indent = indent or " " * len(prefix)
    return textwrap.wrap(
        text, width, initial_indent=prefix, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False
    )
