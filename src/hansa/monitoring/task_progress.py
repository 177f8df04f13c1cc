"""Progress over a number of tasks, such as the runs of a grid: a bar in a terminal or notebook, and lines elsewhere."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import count
from typing import TypeAlias

from hansa.core.escaping import printable
from hansa.monitoring.display import find_notebook_display, is_terminal
from hansa.presentation.templating import render_page

Advance: TypeAlias = Callable[[str], None]
"""Counts one task as done, given a short description of its outcome."""


@contextmanager
def show_task_progress(enabled: bool | None, title: str, total: int, done: int = 0) -> Iterator[Advance]:
    """Show progress on standard error, and yield the function that advances it.

    Args:
        enabled: True always shows progress, False never does, and None does so only in a terminal or notebook.
        title: what the tasks are.
        total: their number.
        done: how many were done before.
    """
    numbers = count(done + 1)
    show_html = None if enabled is False else find_notebook_display()

    if show_html is not None:
        redraw = show_html(_render_bar(title, done, total, ""))

        def advance_notebook(outcome: str) -> None:
            redraw(_render_bar(title, next(numbers), total, outcome))

        yield advance_notebook
    elif enabled is not False and is_terminal():
        with _show_terminal_bar(title, total, done) as advance:
            yield advance
    elif enabled:

        def write_line(outcome: str) -> None:
            sys.stderr.write(f"{title} {next(numbers)}/{total}  {printable(outcome, 4000)}\n")

        yield write_line
    else:
        yield lambda _: None


def _render_bar(title: str, done: int, total: int, outcome: str) -> str:
    return render_page("notebook/progress.html", title=title, done=done, total=total, caption=outcome)


@contextmanager
def _show_terminal_bar(title: str, total: int, done: int) -> Iterator[Advance]:
    from rich.console import Console

    from hansa.monitoring.progress import make_bar

    with make_bar(Console(file=sys.stderr)) as bar:
        task = bar.add_task(title, total=total, completed=done, metrics="")
        yield lambda outcome: bar.update(task, advance=1, metrics=printable(outcome, 60))
