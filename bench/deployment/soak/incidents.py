"""What happens to a site in the middle of a training, and what must become of that training.

These trainings are additional to the mix, and each starts alone, so that it is certain which data it has read.
"""

from __future__ import annotations

import contextlib
import time
from typing import Final

import hansa as hs
from bench.deployment.soak.consortium import Consortium, Submission
from bench.deployment.soak.workload import STARTER, Request, make_rows, write_rows
from hansa.deployment.identity.certificates import BACKDATE
from hansa.errors import HansaError
from tests.releases.harness import wait_or_kill
from tests.releases.live import CURRENT, NODES

_TRAINING: Final = Request(0)
_PAST_DEADLINE: Final = 60.0
"""Seconds by which the absence outlasts the plan's deadline."""


def export_during_training(consortium: Consortium) -> None:
    """Replace all tables under running nodes. The training must give the model of the rows with which it began."""
    consortium.show("all sites export during a training")
    _ensure_reference_model(consortium)
    training = _begin_training(consortium)

    consortium.begin_next_month()
    if training.job.refresh().ended:
        consortium.report(f"{training} ended before the export was written")
    consortium.finish(training)


def reorder_during_restart(consortium: Consortium, site: str) -> None:
    """Restart a node on the same rows in reverse, which its saved scores do not fit. Only a new run may use them."""
    consortium.show(f"{site} restarts on a new export during a training")
    file = consortium.folder / f"{site}.csv"
    rows = make_rows(site, consortium.month)
    training = _begin_training(consortium)

    consortium.stop(site)
    write_rows(file, rows[::-1])
    consortium.start_nodes({site: CURRENT})
    check_refusal(consortium, training, site)

    consortium.finish(
        consortium.submit_request(_TRAINING, NODES), compare=False
    )  # the order may decide what is held out
    write_rows(file, rows)


def check_refusal(consortium: Consortium, training: Submission, site: str) -> None:
    """Check that a training fails with the site's name and advice that works, and that a resume adds no round."""
    job = training.job
    consortium.expected_failures.add(job.id)
    if consortium.wait(training) != "failed":
        consortium.report(f"{training} {job.view.status} on the new export of {site}")
        return

    failure = job.view
    message = f"{failure.party}: {failure.cause}; {failure.remedy}"
    consortium.show(f"{training} failed, as it should: {message}")
    if site not in message or "submit" not in message or f"hansa resume {job.id}" in message:
        consortium.report(f"{training} must name {site}, and advise a new submission instead of a resume")

    with contextlib.suppress(HansaError):  # either the hub or the node may refuse
        job.resume()
    if consortium.wait(training) != "failed" or (job.view.round or 0) > (failure.round or 0):
        consortium.report(f"{training} was resumed on the new export of {site}")


def leave_during_training(consortium: Consortium, site: str) -> None:
    """Switch a node off for longer than the plan's deadline. The training must yield its slots, and later go on."""
    absence = hs.Plan.load(consortium.folder / STARTER).protocol.terms().timeout + _PAST_DEADLINE
    consortium.show(f"{site} is off for {absence:.0f} s during a training")
    _ensure_reference_model(consortium)
    training = _begin_training(consortium)
    job = training.job
    approvals = consortium.approvals[job.id]

    consortium.stop(site)
    left = time.time()
    terminal = consortium.start_terminal(job)

    # A node has one slot for trainings, so the mix hangs unless the paused run gives it up.
    consortium.run_mix([other for other in NODES if other != site])
    consortium.idle_until(left + absence)
    check_pause(consortium, training, site)
    check_renewals(consortium, left, absent=site)

    consortium.show(f"{site} returns")
    consortium.start_nodes({site: CURRENT})
    consortium.finish(training)
    if consortium.approvals[job.id] != approvals:
        consortium.report(f"{training} needed another approval after its pause")

    wait_or_kill(terminal)
    if terminal.returncode != 0:
        consortium.report(f"hansa watch did not follow {training} to its end; see terminal.log")
    consortium.stop("terminal")


def check_pause(consortium: Consortium, training: Submission, site: str) -> None:
    """Check that a training still waits, and says for whom."""
    job = training.job
    waiting_for = job.waiting_for
    consortium.show(f"{training} is {job.view.status}: {waiting_for}")
    if job.view.ended:
        consortium.report(f"{training} did not wait for {site}: {job.view.cause}")
    elif site not in waiting_for:
        consortium.report(f"{training} does not say that it waits for {site}")


def check_renewals(consortium: Consortium, since: float, absent: str) -> None:
    """Check that every member but the absent site has replaced its certificate since a POSIX time, by a valid one."""
    for member in consortium.list_members():
        certificate = consortium.read_certificate(member)
        is_renewed = certificate.not_before + BACKDATE > since and not certificate.has_expired(time.time())
        if member != absent and not is_renewed:
            consortium.report(f"{member} has not renewed its certificate during the run")


def _ensure_reference_model(consortium: Consortium) -> None:
    """Train undisturbed on this month's rows, unless that was done already."""
    if (NODES, consortium.month) not in consortium.first_scores:
        consortium.finish(consortium.submit_request(_TRAINING, NODES))


def _begin_training(consortium: Consortium) -> Submission:
    training = consortium.submit_request(_TRAINING, NODES)
    consortium.wait_until_under_way(training)
    return training
