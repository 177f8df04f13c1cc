"""The panel of a run's page in which a node's owner compares the model with training alone.

===========================  ==========================================
``POST /runs/RUN/alone``     has the node train its model and compare
===========================  ==========================================
"""

from __future__ import annotations

from typing import Final

from markupsafe import Markup

from hansa.artifacts.saved_run import SavedRun
from hansa.console.actions import Action
from hansa.console.outcomes import Outcome
from hansa.console.pages import make_run_url
from hansa.console.routing import Context
from hansa.presentation.html_blocks import EMPTY
from hansa.presentation.templating import render
from hansa.reporting import facts
from hansa.reporting.training_alone import render_own


def render_own_comparison(context: Context, run: SavedRun) -> Markup:
    """Render the comparison or its button; empty unless the user's node has trained the run's model."""
    if not context.view.federation or facts.get_kind(run).output != "model":
        return EMPTY

    member = context.view.member
    comparison = member.get_comparison(run.folder.name)
    if comparison.state == "none":
        return EMPTY

    return render(
        "console/run/own_comparison.html",
        state=comparison.state,
        outcome=render_own(comparison) if comparison.state == "done" or comparison.reason else EMPTY,
        has_button=comparison.can_start and member.may_decide,
        url=make_run_url(run.folder.name),
        csrf_token=context.csrf_token,
    )


def _start(context: Context) -> Outcome:
    context.view.member.request_comparison(context.path["run"])
    return Outcome(make_run_url(context.path["run"]))


ROUTES: Final = (Action("/runs/{run}/alone", _start, page="/runs/{run}"),)
