"""The machines and people of the soak: a hub, sites whose owners approve what they are asked, and the users."""

from __future__ import annotations

import contextlib
import subprocess
import sys
import time
import tomllib
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

import hansa as hs
from bench.deployment.soak.workload import MIX, STARTER, Request, make_rows, score_new_patients, write_rows
from bench.figure import Disagreement
from hansa.config.toml import to_toml
from hansa.deployment import client
from hansa.deployment.identity.certificates import Certificate
from hansa.deployment.identity.credentials import Credentials
from hansa.deployment.node import owner_socket
from hansa.deployment.node.owner_messages import Approve, Approved
from hansa.deployment.transport.shared_connection import share_connection
from hansa.deployment.wire import api, events
from hansa.remote import Job
from tests.releases.harness import TIMEOUT, wait_for, write_text
from tests.releases.live import CURRENT, Federation, Release

SUBMITTERS: Final = ("ada", "bob", "eve")
_USERS: Final = {**dict.fromkeys(SUBMITTERS, "submitter"), "deputy": "operator", "auditor": "observer"}
LIFETIMES: Final = {"hub": 240, "node": 300, "user_lifetime": 600}
"""The certificates' lifetimes in seconds, which the long absence outlasts. TLS would ignore a faster clock."""
_DAY: Final = 20.0
"""The seconds between two daily visits of a user, whose certificate can be renewed only by a command."""
RETENTION: Final = 86_400
BATCH: Final = 5
"""The number of runs that are submitted at once, and so compete for the slots."""
_EDITS: Final = {
    "policy": {"submitters": ["*"], "data": ["patients"], "approval": "automatic"},
    "limits": {"retention": RETENTION},
}
"""All that an owner changes in a new ``node.toml``, besides binding the table and allowing the starter plan."""


class Submission(NamedTuple):
    """An accepted run, with the sites and the month whose rows it must describe."""

    request: Request
    job: Job
    sites: tuple[str, ...]
    month: int

    def __str__(self) -> str:
        return f"{self.request.kind} {self.job.id}"


class Consortium(Federation):
    """A federation that works through the mix of runs.

    Attributes:
        jobs: every run that the hub has accepted.
        faults: a line for each criterion that was missed.
        expected_failures: the IDs of the runs that must not complete.
        approvals: by run ID, how often an owner had to approve it.
        first_scores: by sites and month, the predictions of the starter plan's first model.
    """

    def __init__(self, folder: Path) -> None:
        self._lifetimes = LIFETIMES
        super().__init__(folder)
        self.sites: list[str] = []
        self.month = 0
        self.jobs: list[Job] = []
        self.faults: list[str] = []
        self.expected_failures: set[str] = set()
        self.approvals = Counter[str]()
        self.first_scores: dict[tuple[tuple[str, ...], int], NDArray[np.float64]] = {}
        self._starter = ""
        self._next_number = 0
        self._founded = time.monotonic()
        self._last_visit = self._founded - _DAY

    # Members

    def found(self, release: Release, sites: Sequence[str]) -> None:
        """Start the hub, and let the users and the first sites join."""
        self.start_hub(release)
        for user, kind in _USERS.items():
            self.join(release, user, kind)
        for site in sites:
            self.add_site(release, site)

    def add_site(self, release: Release, site: str) -> None:
        """Enrol a site, and start its node."""
        invitation = client.ask(client.credentials_at(self.folder / "hub"), api.Invite(site), api.Invited)
        self.output(release, site, "join", invitation.token)

        file = self.folder / site / "node.toml"
        settings = tomllib.loads(file.read_text(encoding="utf-8"))
        for table, values in _EDITS.items():
            settings.setdefault(table, {}).update(values)
        settings["policy"]["protocols"].append("boosting")
        settings["policy"]["learners"].append("boosted_trees")
        settings["data"] = {"patients": {"source": f"csv:../{site}.csv?target=ill"}}
        write_text(file, to_toml(settings))
        write_rows(self.folder / f"{site}.csv", make_rows(site, self.month))

        self.sites.append(site)
        self.start_nodes({site: release})

    def restart(self, name: str, release: Release, *, kill: bool = False) -> None:
        """Stop a machine in order or with ``kill -9``, and start it with a release."""
        if kill:
            self.processes[name].kill()
        self.stop(name)

        if name == "hub":
            self.start_hub(release)
        else:
            self.start_nodes({name: release})

    def begin_next_month(self) -> None:
        """Replace every site's table with its next export."""
        self.month += 1
        for site in self.sites:
            write_rows(self.folder / f"{site}.csv", make_rows(site, self.month))

    def list_members(self) -> list[str]:
        """Return every home that holds a certificate."""
        return ["hub", "hub/operator", *self.sites, *_USERS]

    def read_certificate(self, member: str) -> Certificate:
        """Return the certificate that a member holds now."""
        return Credentials.load(self.folder / member, time.time(), even_expired=True).certificate

    def restore_default_lifetimes(self) -> None:
        """Restart the hub without the short lifetimes, and wait until each machine's certificate outlasts the retention."""
        self._lifetimes = {}
        self._set_hub_address(str(client.listens_at(self.folder / "hub")))
        self.restart("hub", CURRENT)

        machines = ["hub", *self.sites]
        retention_end = time.time() + RETENTION

        def are_renewed() -> bool:
            return all(self.read_certificate(machine).not_after > retention_end for machine in machines)

        wait_for(are_renewed, "certificates with the default lifetimes")

    def idle_until(self, end: float) -> None:
        """Submit nothing until a POSIX time."""
        while time.time() < end:
            time.sleep(1.0)
            self._visit_daily()

    def _visit_daily(self) -> None:
        """Once a day, let each user list the latest run."""
        if time.monotonic() - self._last_visit < _DAY:
            return

        self._last_visit = time.monotonic()
        for user in _USERS:
            hs.connect(self.folder / user).jobs(limit=1)

    # Runs

    def write_starter(self) -> None:
        """Have ``hansa init`` write the plan of all trainings."""
        tables = [f"{site}.csv" for site in self.sites]
        self.output(CURRENT, SUBMITTERS[0], "init", STARTER, "--target", "ill", "--data", *tables)
        self._starter = (self.folder / STARTER).read_text(encoding="utf-8")

    def run_mix(self, sites: Sequence[str], interrupt: Callable[[], None] | None = None) -> None:
        """Run the mix once, and check the results. It begins with its training, during which ``interrupt`` is called."""
        for batch in range(len(MIX) // BATCH):
            numbers = range(self._next_number, self._next_number + BATCH)
            self._next_number += BATCH
            submissions = [self.submit_request(Request(number), sites) for number in numbers]

            if interrupt is not None and batch == 0:
                self.wait_until_under_way(submissions[0])
                interrupt()

            for submission in submissions:
                self.finish(submission)

        self.show(f"{len(self.jobs)} runs submitted, {len(self.faults)} faults")

    def submit_request(self, request: Request, sites: Sequence[str]) -> Submission:
        """Submit a run over some sites."""
        write_text(self.folder / "plan.toml", request.format_plan(self._starter))
        submitter = hs.connect(self.folder / SUBMITTERS[request.number % len(SUBMITTERS)])
        job = submitter.submit(self.folder / "plan.toml", "patients", parties=sites)
        self.jobs.append(job)
        return Submission(request, job, tuple(sites), self.month)

    def start_terminal(self, job: Job) -> subprocess.Popen[bytes]:
        """Let a run's submitter follow it with ``hansa watch``, as the process named "terminal"."""
        command = [sys.executable, "-m", "hansa", "watch", job.id, "--home", job.view.owner]
        with (self.folder / "terminal.log").open("w", encoding="utf-8") as log:
            terminal = subprocess.Popen(
                command, cwd=self.folder, env=CURRENT.env, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        self.processes["terminal"] = terminal
        return terminal

    def wait_until_under_way(self, training: Submission) -> None:
        """Wait until a training has finished a few rounds, so that its parties have saved a state.

        Raises:
            Disagreement: it has ended, and so cannot be interrupted.
        """
        job = training.job

        def is_under_way() -> bool:
            self._visit_daily()
            for event in job.events():
                self._approve_if_asked(event)
            return (job.refresh().round or 0) >= 3 or bool(job.view.ended)

        with share_connection():  # the hub limits the rate of new connections
            wait_for(is_under_way, f"the first rounds of {training}")
        if job.view.ended:
            raise Disagreement(f"{training} {job.view.status} before it was interrupted: {job.view.cause}")

    def wait(self, submission: Submission) -> str:
        """Wait for a run to end, and return its status.

        Raises:
            Disagreement: it hangs.
        """
        job = submission.job
        deadline = time.monotonic() + TIMEOUT
        while time.monotonic() < deadline:
            self._visit_daily()
            with contextlib.suppress(TimeoutError):
                return job.wait(timeout=_DAY, on_event=self._approve_if_asked, progress=False)

        raise Disagreement(f"{submission} is still {job.status} after {TIMEOUT:g} s: {job.waiting_for}")

    def finish(self, submission: Submission, *, compare: bool = True) -> None:
        """Wait for a run, and check its result. It needs all of its sites, so it fails if one is locked out.

        With ``compare``, a model of the starter plan must also equal the first one from the same rows.
        """
        request, job, sites, month = submission
        status = self.wait(submission)
        if status != "completed":
            self.report(f"{submission} {status}: {job.view.cause}")
            return

        result = job.fetch()
        if not request.is_answered_by(result, sites, month):
            self.report(f"{submission} has a wrong result")

        if compare and request.kind == "training":
            scores = score_new_patients(result)
            difference = np.abs(scores - self.first_scores.setdefault((sites, month), scores)).max()
            if not difference < 1e-6:
                self.report(f"{submission} differs by {difference:.2g} from the first model of the same rows")

    def _approve_if_asked(self, event: api.Event) -> None:
        answer = event.code
        if isinstance(answer, events.Answered) and answer.verdict == "pending" and not answer.occupied:
            home = self.folder / answer.node
            for pending in owner_socket.list_pending(home).runs:
                owner_socket.ask(home, Approve(pending.run), Approved)
                self.approvals[pending.run] += 1

    # Output and files

    def show(self, line: str) -> None:
        """Print a line of progress, and keep it beside the machines' logs."""
        minutes = (time.monotonic() - self._founded) / 60
        with (self.folder / "soak.log").open("a", encoding="utf-8") as log:
            for stream in (sys.stderr, log):
                print(f"{minutes:5.1f} min  {line}", file=stream, flush=True)

    def report(self, fault: str) -> None:
        """Record a missed criterion, and show it at once, since the end may be far off."""
        self.faults.append(fault)
        self.show(f"FAULT: {fault}")

    def _spawn(self, release: Release, kind: str, name: str, *flags: str) -> subprocess.Popen[bytes]:
        # A start empties the machine's log, whose lines may explain a fault.
        if (self.folder / f"{name}.log").exists():
            with (self.folder / f"{name}.earlier.log").open("a", encoding="utf-8") as log:
                log.write(self.read_log(name))
        return super()._spawn(release, kind, name, *flags)

    def _set_hub_address(self, address: str) -> None:
        settings = {"listen": address, "limits": {"retention": RETENTION}, "certificates": self._lifetimes}
        write_text(self.folder / "hub" / "hub.toml", to_toml(settings))
