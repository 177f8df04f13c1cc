"""The routes of the run list, a run's page and the comparison.

=============================  ===========================================================
``GET /``                      the table of runs, sorted and filtered; 50 per page
``GET /runs/NAME``             one run; readable without JavaScript
``GET /runs/NAME/events``      its changes since a cursor, as server-sent events
``GET /runs/NAME/curves``      its metric curves, as JSON
``GET /runs/NAME/details/*``   a collapsible section of its page
``GET /runs/NAME/report``      the report as a single downloadable file
``GET /runs/NAME/log``         its events, filtered
``GET /runs/NAME/answer.csv``  an analysis's answer
``GET /runs/NAME/FILE``        a model, or the archive of a hub's run
``GET /compare?run=A&run=B``   a comparison
=============================  ===========================================================
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from typing import BinaryIO, Final

from anyio import sleep, to_thread
from starlette.responses import JSONResponse, Response, StreamingResponse

from hansa.artifacts.result_table import get_answer
from hansa.artifacts.saved_run import SavedRun
from hansa.console import comparison, run_list, run_log
from hansa.console.cached_value import PERIOD
from hansa.console.feed import REPORT, Cursor, curves
from hansa.console.operations.run_controls import render_run_controls
from hansa.console.routing import PAGE_SIZE, Context, Route
from hansa.console.runs import run_page
from hansa.console.runs.own_comparison import render_own_comparison
from hansa.console.runs.selection import FACETS, Selection
from hansa.console.runs.unaccepted_run import show_unaccepted_run
from hansa.errors import ConfigError, HansaError, NotAuthorized
from hansa.reporting import answer_files, answers

_KEEPALIVE_INTERVAL: Final = 10.0
"""Seconds between keep-alive comments on an idle event stream, which detect dead connections."""
_KEEPALIVE: Final = b":\n\n"
"""An empty comment in the format of server-sent events."""
_RECONNECT_DELAY: Final = b"retry: 2000\n\n"
"""Tells the browser to reconnect two seconds after a stream has ended."""
_CHUNK_BYTES: Final = 1 << 20


def _list_runs(context: Context) -> str:
    selection = Selection(
        text=context.query("text"),
        facets={name: context.query(name) for name in FACETS if context.query(name)},
        sort=context.query("sort") or Selection.sort,
        columns=tuple(context.request.query_params.getlist("column")),
    )
    rows = context.view.list_rows()

    # The browser keeps the runs that are selected for a comparison, and asks which of them no longer exist.
    deleted = set(context.request.query_params.getlist("selected")) - {row.key for row in rows}
    return run_list.render_run_list(context.top, rows, selection, context.page_number, PAGE_SIZE, sorted(deleted))


def _show_run(context: Context) -> str:
    name = context.path["name"]
    is_at_hub = bool(context.view.federation)
    is_node = is_at_hub and context.view.member.kind == "node"
    try:
        snapshot = context.view.feed(name).refresh()
    except NotAuthorized:
        if not is_node:
            raise
        return show_unaccepted_run(context, name)

    run = snapshot.run
    owner = str(run.table("settings").get("owner") or "")
    return run_page.render_run(
        context.top,
        snapshot,
        render_run_controls(context, name, str(run.status.get("status")), owner),
        warnings=context.view.list_data_warnings(name),
        own=render_own_comparison(context, run),
        has_archive=is_at_hub,
        has_events=not is_node,  # a hub shows a node no events
    )


async def _stream_events(context: Context) -> Response:
    """Send the changes of a run's page as server-sent events, until the session or the server ends."""
    feed = await to_thread.run_sync(context.view.feed, context.path["name"])

    def poll(cursor: Cursor) -> tuple[bytes, Cursor]:
        context.reauthenticate()
        return feed.since(cursor)

    # A browser that reconnects sends the ID of its last event. A new page passes the cursor at which it was rendered.
    start = Cursor.of(context.request.headers.get("last-event-id") or context.query("place"))

    # The first poll precedes the response, so that its errors still become an HTTP status.
    first_poll = await to_thread.run_sync(poll, start)

    async def stream() -> AsyncIterator[bytes]:
        events, cursor = first_poll
        yield _RECONNECT_DELAY

        idle_seconds = 0.0
        while not context.request.app.state.closing():
            if events or idle_seconds >= _KEEPALIVE_INTERVAL:
                yield events or _KEEPALIVE
                idle_seconds = 0.0

            await sleep(PERIOD)
            idle_seconds += PERIOD

            try:
                # A cached poll cannot block, so it needs no thread.
                if context.is_cached() and feed.is_fresh:
                    events, cursor = poll(cursor)
                else:
                    events, cursor = await to_thread.run_sync(poll, cursor)
            except HansaError:  # the session has ended, or the run was removed
                return

    return StreamingResponse(stream(), media_type="text/event-stream")


def _read_run(context: Context, name: str) -> SavedRun:
    """Return a run's current state, from the feed that all its viewers share."""
    return context.view.feed(name).read()


def _get_curves(context: Context) -> Response:
    return JSONResponse(curves(context.view.feed(context.path["name"]).refresh().run))


def _show_detail(context: Context) -> str:
    name = context.path["name"]
    part = context.path["part"]
    return run_page.render_detail(context.top, name, part, context.view.feed(name).detail(part))


def _show_log(context: Context) -> str:
    name = context.path["name"]
    events = context.view.source.events(name)
    return run_log.render_log(context.top, name, events, context.query("kind"), context.query("text"))


def _download_answer(context: Context) -> Response:
    csv = get_answer(_read_run(context, context.path["name"]).status, "csv")
    if not csv:
        return context.error("the run has no answer that you may fetch", 404)
    headers = {"content-disposition": f'attachment; filename="{answers.CSV}"'}
    return Response(csv.encode(errors="replace"), headers=headers, media_type="text/csv")


def _download_answer_files(context: Context) -> Response:
    archive = answer_files.render_archive(_read_run(context, context.path["name"]))
    if not archive:
        return context.error("the run has no answer that you may fetch", 404)
    headers = {"content-disposition": f'attachment; filename="{answer_files.ARCHIVE}"'}
    return Response(archive, headers=headers, media_type="application/zip")


def _download_report(context: Context) -> Response:
    return _send_file(context, REPORT)


def _download_file(context: Context) -> Response:
    return _send_file(context, context.path["file"])


def _send_file(context: Context, file: str) -> Response:
    content = context.view.source.open_file(context.path["name"], file)
    headers = {"content-disposition": f'attachment; filename="{file}"', "content-encoding": "identity"}
    return StreamingResponse(_iter_chunks(content), headers=headers, media_type="application/octet-stream")


def _compare(context: Context) -> str | Response:
    names = list(dict.fromkeys(context.request.query_params.getlist("run")))
    if not names:
        return context.error("no runs to compare: select some in the list", 400)
    if len(names) > PAGE_SIZE:
        return context.error(f"at most {PAGE_SIZE} runs can be compared, but {len(names)} are selected", 400)

    runs = []
    omissions = []
    for name in names:
        try:
            runs.append(_read_run(context, name))
        except (ConfigError, NotAuthorized) as error:  # it was deleted or is damaged, or this node has not accepted it
            omissions.append(f"{name[:80]} is left out: {error}")

    if not runs:
        return context.error("; ".join(omissions), 404)
    return comparison.render_comparison(context.top, runs, omissions)


def _iter_chunks(file: BinaryIO) -> Iterator[bytes]:
    with file:
        while chunk := file.read(_CHUNK_BYTES):
            yield chunk


ROUTES: Final = (
    Route("/", _list_runs),
    Route("/runs/{name}", _show_run),
    Route("/runs/{name}/events", _stream_events),
    Route("/runs/{name}/curves", _get_curves),
    Route("/runs/{name}/details/{part}", _show_detail),
    Route("/runs/{name}/report", _download_report),
    Route("/runs/{name}/log", _show_log),
    Route(f"/runs/{{name}}/{answers.CSV}", _download_answer),
    Route(f"/runs/{{name}}/{answer_files.ARCHIVE}", _download_answer_files),
    Route("/runs/{name}/{file}", _download_file),
    Route("/compare", _compare),
)
