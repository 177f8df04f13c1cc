"""``GET /sent``: what left this node, totalled from its audit log by run, receiver and kind of message."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

from starlette.responses import Response

from hansa.console.audit.filters import make_url, read_filter
from hansa.console.routing import Context, Route
from hansa.errors import ConfigError
from hansa.reporting.units import size

if TYPE_CHECKING:
    from hansa.deployment.audit_log.activity import Transfer

RUNS_PER_PAGE: Final = 20


def _show_outflow(context: Context) -> str | Response:
    """Render the totals of the messages that match the request's filter, and one page of their runs, newest first."""
    from hansa.deployment.audit_log.activity import name_kind

    files = context.view.member.audit()
    page = context.page_number

    try:
        log_filter = read_filter(context)
    except ConfigError as error:
        return context.error(str(error), 400)

    # A transfer is the total of the messages of one kind that a run sent to one receiver.
    log = files.view(log_filter)
    by_run: dict[str, list[Transfer]] = {}
    for transfer in sorted(log.transfers, key=lambda transfer: (transfer.receiver, -transfer.bytes)):
        by_run.setdefault(transfer.run, []).append(transfer)
    runs = [run for run in reversed(list(log.runs)) if run in by_run]

    machines = set[str]()
    for run in runs:
        machines.update(log.runs[run].locate(transfer.receiver) for transfer in by_run[run])

    return context.render(
        "console/audit/outflow.html",
        log=log,
        wanted=log_filter,
        machines=sorted(machines),
        by_run=by_run,
        runs_on_page=runs[(page - 1) * RUNS_PER_PAGE : page * RUNS_PER_PAGE],
        page=page,
        n_runs=len(runs),
        n_older=len(runs) - page * RUNS_PER_PAGE,
        make_url=partial(make_url, "/sent", log_filter),
        make_log_url=partial(make_url, "/audit", log_filter),
        name_kind=name_kind,
        size=size,
    )


ROUTES: Final = (Route("/sent", _show_outflow),)
