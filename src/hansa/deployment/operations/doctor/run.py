"""The explanation of why a run failed, stopped or waits."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from hansa.deployment.operations.doctor.diagnostic import Diagnostic, Verdict
from hansa.deployment.wire import api
from hansa.deployment.wire.events import explain_late_join
from hansa.deployment.wire.waiting import describe_wait, find_waits, name_party


def post_mortem(run: api.RunView, events: Sequence[api.Event]) -> Iterator[Diagnostic]:
    """Yield a run's problems, each with its party or round and a remedy."""
    yield from _check_participants(run)
    yield from _check_events(run, events)
    yield _check_outcome(run)


def _check_participants(run: api.RunView) -> Iterator[Diagnostic]:
    """Yield the parties that take no part in a run, and the nodes at which it waits for a person."""
    for participant in run.participants:
        party = participant.party
        if participant.answer == "refused":
            yield Diagnostic("warning", party, f"refused: {participant.reason}; contact its owner")
        elif run.status == "running" and participant.answer != "accepted":
            yield Diagnostic("warning", party, f"the run started without it; {explain_late_join(run.run)}")
        elif run.ended and not participant.answer:
            yield Diagnostic("warning", party, participant.reason or "did not answer; on that node, run: hansa doctor")

    advice = {
        "approval": f"its owner has not answered; on that node, run: hansa approve {run.run}",
        "release": f"its owner has not released the result; on that node, run: hansa release {run.run}",
        "offline": "it is not connected; on that node, run: hansa doctor",
    }
    for wait in find_waits(run):
        if wait.reason in advice:
            for node in wait.nodes:
                yield Diagnostic("warning", node, advice[wait.reason])


def _check_events(run: api.RunView, events: Sequence[api.Event]) -> Iterator[Diagnostic]:
    """Yield the failures, the rejected messages and the rounds' notes."""
    for event in events:
        if event.kind in ("trouble", "refused"):
            location = event.party
            if event.round is not None:
                location += f", round {event.round}"
            yield Diagnostic("warning", location or run.run, event.text)
        elif event.kind == "round" and event.text:
            yield Diagnostic("warning", f"round {event.round}", event.text)


def _check_outcome(run: api.RunView) -> Diagnostic:
    """Report why a run failed or stopped, or else how far it has come."""
    if run.status in ("failed", "stopped"):
        verdict: Verdict = "problem" if run.status == "failed" else "warning"
        location = f"{name_party(run, run.party)}: " if run.party else ""
        remedy = (
            run.remedy or f"once the cause is removed, resume from its last checkpoint with: hansa resume {run.run}"
        )
        return Diagnostic(verdict, f"run {run.run}", f"{run.status}: {location}{run.cause}; {remedy}")

    text = run.status
    if run.round is not None:
        text += f" at round {run.round}"
        if run.rounds:
            text += f" of {run.rounds}"

    wait = describe_wait(run)
    if wait:
        text += f"; {wait}"
    return Diagnostic("ok", f"run {run.run}", text)
