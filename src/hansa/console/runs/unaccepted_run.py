"""A run's page at a node that has not accepted the run. The hub gives such a node the run's state, but no files."""

from __future__ import annotations

from hansa.console.routing import Context
from hansa.reporting.facts import STATUS_CLASSES


def show_unaccepted_run(context: Context, name: str) -> str:
    """Show a run's state and this node's answer."""
    from hansa.deployment import client
    from hansa.deployment.wire.waiting import describe_answer, describe_state

    credentials = context.view.member.credentials
    view = client.find_run(credentials, name)
    seat = next((seat for seat in view.participants if seat.host == credentials.identity.name), None)
    is_waiting = view.status in ("queued", "joining")

    state = describe_state(view)
    return context.render(
        "console/run/unaccepted.html",
        view=view,
        tone=STATUS_CLASSES.get(view.status, "open"),
        state=state if is_waiting else ": ".join(filter(None, [view.status, state])),
        answer="" if seat is None else describe_answer(view, seat),
        is_undecided=view.status == "joining" and seat is not None and seat.answer == "pending",
    )
