"""Stopping and resuming a run. The hub authorizes each action as the logged-in member's, and records it under that name.

==========================  ============================================
``GET /runs/RUN/stop``      asks for confirmation
``POST /runs/RUN/stop``     stops the run
``POST /runs/RUN/resume``   resumes a stopped or failed run
==========================  ============================================
"""

from __future__ import annotations

from typing import Final

from markupsafe import Markup

from hansa.console import pages
from hansa.console.actions import Action
from hansa.console.outcomes import Outcome
from hansa.console.routing import Context, Route
from hansa.presentation.html_blocks import EMPTY
from hansa.presentation.templating import render

_ACTIONS: Final = {"queued": "stop", "joining": "stop", "running": "stop", "stopped": "resume", "failed": "resume"}
"""What can be done with a run, by its status."""


def render_run_controls(context: Context, run: str, status: str, owner: str) -> Markup:
    """Render the Stop or Resume button of a run if the user may press it, or at a node the link to its log.

    Args:
        context: the request.
        run, status: the run's ID and status.
        owner: its submitter's name; empty for a run that is not a hub's.
    """
    verb = _ACTIONS.get(status)
    is_hub_run = bool(owner and context.view.federation)
    if is_hub_run and context.view.member.has_log(run):  # a node can neither stop nor resume a run
        verb = "read log"
    elif verb is None or not is_hub_run or not context.view.member.may(verb, "run", owner):
        return EMPTY

    return render(
        "console/operations/run_controls.html",
        verb=verb,
        run=run,
        url=pages.make_run_url(run),
        csrf_token=context.csrf_token,
    )


def _confirm_stop(context: Context) -> str:
    from hansa.deployment import client

    view = client.find_run(context.view.member.credentials, context.path["run"])
    return context.render("console/operations/stop.html", view=view, url=pages.make_run_url(view.run))


def _stop(context: Context) -> Outcome:
    from hansa.deployment.wire import api

    run = context.path["run"]
    context.view.member.ask(api.StopRun(run), api.Done)
    return Outcome(pages.make_run_url(run), "You stopped the run.")


def _resume(context: Context) -> Outcome:
    from hansa.deployment.wire import api

    resumed = context.view.member.ask(api.ResumeRun(context.path["run"]), api.Submitted)
    return Outcome(pages.make_run_url(resumed.run), "You resumed the run.")


ROUTES: Final = (
    Route("/runs/{run}/stop", _confirm_stop),
    Action("/runs/{run}/stop", _stop, page="/runs/{run}"),
    Action("/runs/{run}/resume", _resume, page="/runs/{run}"),
)
