"""A handle on a submitted run."""

from __future__ import annotations

import shutil
import sys
import tempfile
import time
import warnings
import weakref
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, final

from hansa.artifacts.records import RunEnd, RunInfo, Tracker, build_round_record
from hansa.artifacts.saved_run import read_run
from hansa.core.escaping import printable, printable_lines
from hansa.core.patterns.progress import decode_progress, list_assessments
from hansa.deployment import client
from hansa.deployment.catalogue.listing import render_table
from hansa.deployment.identity.credentials import Credentials
from hansa.deployment.outputs import joint_prediction
from hansa.deployment.outputs.download import download
from hansa.deployment.outputs.locations import describe_remainder, locate_results
from hansa.deployment.transport.shared_connection import share_connection
from hansa.deployment.wire import api
from hansa.deployment.wire.events import ModelQuestioned
from hansa.deployment.wire.waiting import describe_wait, find_hold_code, find_waits
from hansa.errors import ConfigError, NotAuthorized
from hansa.monitoring.display import progress_trackers
from hansa.monitoring.run_folder import numbered
from hansa.monitoring.shown_rounds import omit_misleading_accuracy
from hansa.plan import Plan
from hansa.remote.coordinator import runs as coordinated_runs
from hansa.remote.plan_source import list_names
from hansa.remote.run import RemoteRun, build_error
from hansa.remote.tracking import ENDINGS, TrackerFeed

HEADS: Final = ("run", "name", "status", "round", "owner", "detail")
"""The column headings for the rows of :meth:`Job.to_row`."""
_POLL_INTERVAL: Final = 1.0
"""Seconds between a node's requests for a run's status; a node may not stream events."""


def notify(message: str) -> None:
    """Show a message on standard error."""
    sys.stderr.write(f"{printable_lines(message)}\n")
    sys.stderr.flush()


@final
class Job:
    """A run at the hub. It continues whatever happens to this object or process; :meth:`Federation.job` reopens it.

    Only a run whose driver is on this machine pauses when this process ends. :meth:`resume` and :meth:`wait` continue it.

    Attributes:
        id: the run ID.
        view: the run's status when it was last read; see :meth:`refresh`.
    """

    def __init__(self, home: Path, view: api.RunView, plan: Plan | None = None, *, trust_code: bool = False) -> None:
        self._home = home
        self._plan = plan
        self._trust_code = trust_code
        self.id = view.run
        self.view = view

    @property
    def _credentials(self) -> Credentials:
        return client.credentials_at(self._home)  # read each time, as certificates are renewed

    def refresh(self) -> api.RunView:
        """Read and return the run's status, with its round, its parties and their answers."""
        self.view = client.find_run(self._credentials, self.id)
        return self.view

    @property
    def status(self) -> str:
        """The current status: "queued", "joining", "running", "completed", "failed" or "stopped"."""
        return self.refresh().status

    @property
    def waiting_for(self) -> str:
        """Whom the run is waiting for, such as "waiting for approval by the owner of south"; empty if nobody."""
        return printable(describe_wait(self.refresh()), 1000)

    def events(self) -> list[api.Event]:
        """Return the run's events so far, as ``hansa logs`` prints them."""
        events: list[api.Event] = []
        client.watch(self._credentials, self.id, events.append, follow=False)
        return events

    def stop(self) -> None:
        """Stop the run; it can be resumed later."""
        client.ask(self._credentials, api.StopRun(self.id), api.Done)
        coordinated_runs.leave(self._credentials, self.refresh())

    def resume(self, *, parties: str | Sequence[str] | None = None, min_parties: int | None = None) -> Job:
        """Resume a stopped or failed run from its last checkpoint, and return this job.

        The nodes are asked again. If a machine was restored from a backup, or if the parties of a query change, the run
        restarts under a new :attr:`id`. A run that is only paused, because its driver on this machine has ended, simply
        continues.

        Args:
            parties: the nodes to invite; by default those invited last, without the revoked ones.
            min_parties: the number that must accept, or 0 for all; by default as before.

        Raises:
            ConfigError: the run cannot continue with these parties.
        """
        names = [] if parties is None else list_names(parties)
        if parties is not None and not names:
            raise ConfigError("parties names no node; omit it to invite the run's nodes again")

        self.id = coordinated_runs.resume(
            self._credentials, self.refresh(), notify, parties=names, min_parties=min_parties
        )
        self.refresh()
        return self

    @share_connection()
    def wait(
        self,
        *,
        timeout: float | None = None,
        trackers: Sequence[Tracker | str] = (),
        on_event: Callable[[api.Event], object] | None = None,
        progress: bool | None = None,
    ) -> str:
        """Follow the run until it ends, and return its status. Neither an interrupt nor the timeout stops the run.

        If the result needs a release, this also waits until the nodes' owners have released or withheld it.

        Args:
            timeout: the maximum seconds to wait; None for no limit.
            trackers: trackers, or the names "mlflow", "tensorboard" and "wandb". They receive every round from the
                first; these three skip the rounds that they logged earlier.
            on_event: called on this thread with each of the run's events, from the first.
            progress: display progress and whom the run waits for; None does so on a terminal or in a notebook.

        Raises:
            TimeoutError: the run has not ended in time.
            Unreachable: the hub did not answer for two minutes.
        """
        try:
            # The events of a run that has ended are replayed only if somebody listens to them.
            if not self._is_over() or trackers or on_event:
                coordinated_runs.continue_if_paused(self._credentials, self.view, notify)
                self._follow(timeout, trackers, on_event, progress)
            elif any(participant.party == "helper" for participant in self.view.participants):
                self._follow(None, (), None, progress=False)  # a fleet's events say whether its model is held back
        except KeyboardInterrupt:
            notify(self._explain_reattaching())
            raise
        except TimeoutError:
            state = self.waiting_for or f"the run is {self.view.status}"
            raise TimeoutError(f"timed out after {timeout or 0:g} s, {state}; {self._explain_reattaching()}") from None

        coordinated_runs.leave(self._credentials, self.view)
        return self.view.status

    def _is_over(self) -> bool:
        """Return whether the run has ended, and its result waits for no release."""
        view = self.refresh()
        return view.status in ENDINGS and not find_waits(view)

    def _explain_reattaching(self) -> str:
        job = f"hansa.connect({str(self._home)!r}).job({self.id!r})"
        return f"run {self.id} continues; reattach with {job}.result(), or end it with .stop()"

    def _follow(
        self,
        timeout: float | None,
        trackers: Sequence[Tracker | str],
        on_event: Callable[[api.Event], object] | None,
        progress: bool | None,
    ) -> None:
        """Pass the run's events to the trackers, the progress display and ``on_event``, until the run ends."""
        credentials = self._credentials
        # A node may not stream events. It polls, unless the caller asks for them and so should see the hub's refusal.
        if credentials.identity.kind == "node" and not (trackers or on_event):
            self._poll(timeout)
            return

        feed = TrackerFeed(credentials, self.view, trackers)
        with progress_trackers(progress) as bars:
            display = _Display(self, bars)

            def receive(event: api.Event) -> None:
                feed.event(event)
                display.event(event)
                if isinstance(event.code, ModelQuestioned) and event.code.is_held:
                    warnings.warn(printable(event.text.removeprefix("warning: "), 1000), stacklevel=1)
                if on_event is not None:
                    on_event(event)

            try:
                client.watch(credentials, self.id, receive, lost=display.show_outage, timeout=timeout)
                feed.end(self.refresh())
                display.end()
            finally:
                feed.leave()

    def _poll(self, timeout: float | None) -> None:
        """Wait for the run to end by asking for its status repeatedly."""
        started = time.monotonic()
        while not self._is_over():
            if timeout is not None and time.monotonic() - started >= timeout:
                raise TimeoutError
            time.sleep(_POLL_INTERVAL)

    @share_connection()
    def fetch(self, folder: str | Path | None = None) -> RemoteRun:
        """Download the run as it is now, whatever its status. On a node, this includes the results that stay there.

        Args:
            folder: where to keep the files, as for :meth:`RemoteRun.save`; None keeps them as long as the result lives.
        """
        credentials = self._credentials
        view = self.refresh()
        scratch = None
        if folder is None:
            scratch = Path(tempfile.mkdtemp(prefix="hansa-"))
            target = scratch / view.run
        else:
            target = numbered(Path(folder))

        def warn(text: str) -> None:
            warnings.warn(text, stacklevel=4)  # it points at the caller of ``fetch``

        try:
            fetched = download(self._home, credentials, view.run, target, warn, exports=scratch is None)

            elsewhere = _describe_other_results(credentials, view, fetched.here)
            saved = read_run(target.absolute(), trust_code=self._trust_code)
            run = RemoteRun(view, saved, fetched=fetched, elsewhere=elsewhere, is_kept=scratch is None, plan=self._plan)
        except BaseException as error:
            if scratch is not None:
                shutil.rmtree(scratch, ignore_errors=True)

            # The error of a download arrives as a sentence without its code, but the view has the same facts.
            if isinstance(error, NotAuthorized) and view.status == "completed":
                error.code = find_hold_code(view.run, view.holds)
            raise

        if scratch is not None:
            weakref.finalize(saved, shutil.rmtree, scratch, ignore_errors=True)

        return run

    @share_connection()
    def result(
        self,
        *,
        timeout: float | None = None,
        folder: str | Path | None = None,
        trackers: Sequence[Tracker | str] = (),
        on_event: Callable[[api.Event], object] | None = None,
        progress: bool | None = None,
    ) -> RemoteRun:
        """Wait for the run to complete, and return it. The arguments are those of :meth:`wait` and :meth:`fetch`.

        Raises:
            RunError: the run failed or was stopped; it has the cause, the party and the remedy. :meth:`fetch` still
                returns the rounds so far.
            NotAuthorized: a node's owner has withheld the result. Its ``code`` is a
                :class:`~hansa.deployment.wire.reasons.ResultWithheld`.
            TimeoutError, Unreachable: as for :meth:`wait`.
        """
        status = self.wait(timeout=timeout, trackers=trackers, on_event=on_event, progress=progress)
        if status != "completed":
            raise build_error(self.view)
        return self.fetch(folder)

    def predict(self, data: str) -> Job:
        """Submit a joint prediction with this run's vertical model. Only the guest's node can fetch its result.

        Args:
            data: the name under which the guest's node binds the rows to predict.

        Raises:
            ConfigError: the run is not a completed vertical training.
        """
        credentials = self._credentials
        request = joint_prediction.build_request(credentials, self.refresh(), data)
        run = client.submit(credentials, request, {})
        return Job(self._home, client.find_run(credentials, run))

    def to_row(self) -> tuple[str, ...]:
        """Return :attr:`view` as a row of a table of runs."""
        view = self.view
        if view.round is None:
            progress = ""
        elif view.rounds:
            progress = f"{view.round}/{view.rounds}"
        else:
            progress = str(view.round)

        cells = (view.run, view.name, view.status, progress, view.owner, view.cause or describe_wait(view))
        return tuple(printable(cell, 1000) for cell in cells)

    def __repr__(self) -> str:
        run, name, status, progress, _, detail = self.to_row()
        parts = [status]
        if progress:
            parts.append(f"round {progress}")
        if detail:
            parts.append(detail)
        return f"<Job {run} {name}: {'; '.join(parts)}>"

    def _repr_html_(self) -> str:
        return render_table(HEADS, [self.to_row()])


def _describe_other_results(credentials: Credentials, view: api.RunView, node: str) -> list[str]:
    """Return sentences on the results that never leave the nodes, apart from those that were read on ``node``."""
    located = locate_results(credentials, view.run) if view.status == "completed" else ()
    sentences = [printable(sentence, 1000) for sentence in describe_remainder(located, view.run, node)]
    if joint_prediction.is_split_model(located):
        sentences.append("Job.predict(NAME) predicts the rows that the guest binds as NAME")
    return sentences


@final
class _Display:
    """Shows whom a run waits for, and then its rounds. It does nothing without a progress bar."""

    def __init__(self, job: Job, bars: Sequence[Tracker]) -> None:
        self._job = job
        self._bars = bars
        self._last_line = ""
        self._has_begun = False
        self._previous_time = job.view.started or job.view.created
        self._show(describe_wait(job.view))

    def event(self, event: api.Event) -> None:
        """Advance the bars for a round's event, or show whom the run now waits for."""
        if not self._bars:
            return

        if event.progress is None:
            if event.kind in ("status", "answer") and (self._job.view.status not in ENDINGS or self._job.view.holds):
                self._show(self._job.waiting_for)
            return

        self._begin()
        started = self._job.view.started or self._job.view.created
        duration = max(0.0, event.time - max(started, self._previous_time))
        self._previous_time = event.time

        progress = decode_progress(event.progress)
        record = build_round_record(progress, event.time - started, duration)
        for bar in self._bars:
            bar.round(omit_misleading_accuracy(record, list_assessments(progress)))

    def end(self) -> None:
        """Close the bars with the run's final status."""
        view = self._job.view
        self._begin()
        seconds = (view.ended or self._previous_time) - (view.started or view.created)
        for bar in self._bars:
            bar.end(RunEnd(ENDINGS.get(view.status, "interrupted"), view.cause, seconds, {}))

    def show_outage(self, reason: str) -> None:
        self._show(f"the hub is unreachable ({reason}); retrying")

    def _begin(self) -> None:
        """Start the bars, unless they have been started."""
        if self._has_begun:
            return

        view = self._job.view
        for bar in self._bars:
            bar.begin(RunInfo(name=view.name, plan="", digest=view.digest, rounds=view.rounds, parties=0, parameters=0))
        self._has_begun = True

    def _show(self, line: str) -> None:
        """Print a status line, unless it repeats the previous one."""
        if self._bars and line and line != self._last_line:
            notify(f"run {self._job.id}: {printable(line, 1000)}")
        self._last_line = line
