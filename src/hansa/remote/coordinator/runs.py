"""Submit, resume and leave runs whose driver runs on this machine."""

from __future__ import annotations

import contextlib
import shutil
from collections.abc import Mapping, Sequence
from pathlib import Path

from msgspec.structs import replace

from hansa.core.platforms import remove_tree
from hansa.core.site import EXCHANGE_FOLDER
from hansa.deployment import client
from hansa.deployment.identity.credentials import Credentials
from hansa.deployment.outputs.driver_results import find_home, find_name
from hansa.deployment.store import TERMINAL
from hansa.deployment.wire import api
from hansa.errors import ConfigError, LinkError
from hansa.remote.coordinator.home import create_home
from hansa.remote.coordinator.process import Coordinator, CoordinatorBusyError, discard_state, stop_coordinator
from hansa.remote.plan_source import Notify


def submit(credentials: Credentials, request: api.Submit, files: Mapping[str, Path], notify: Notify) -> str:
    """Start a new coordinator, submit a plan whose driver it is to run, and return the run's ID."""
    home = create_home(credentials, request.plan)
    coordinator = None
    try:
        coordinator = Coordinator(credentials, home, notify)
        run = client.submit(credentials, replace(request, server=home.name), files)
    except BaseException as error:
        stop_coordinator(home)

        # If only the hub's answer is missing, the run may exist, and could not be resumed without this home.
        may_be_submitted = coordinator is not None and isinstance(error, LinkError | KeyboardInterrupt)
        if not may_be_submitted:
            shutil.rmtree(home, ignore_errors=True)
        raise

    coordinator.serve(run)
    return run


def resume(
    credentials: Credentials, view: api.RunView, notify: Notify, *, parties: Sequence[str], min_parties: int | None
) -> str:
    """Resume any run, as :func:`hansa.deployment.client.resume` does, and start its coordinator if that is on this machine.

    A run that is only paused needs nothing but its coordinator, so its nodes are not asked again.

    Raises:
        ConfigError: the run cannot be resumed, or not from this home.
    """
    if not find_name(view) or view.status == "completed":
        return client.resume(credentials, view.run, parties=parties, min_parties=min_parties)

    home = find_home(credentials, view)
    if home is None:
        raise ConfigError(
            f"the driver of run {view.run} runs on the machine of {view.owner}; resume it there, with the home from which"
            " it was submitted"
        )

    if view.status not in TERMINAL:
        if parties or min_parties is not None:
            raise ConfigError(
                f"run {view.run} is {view.status}; to change its parties, first run: hansa stop {view.run}"
            )
        Coordinator(credentials, home, notify, run=view.run)
        return view.run

    stop_coordinator(home)
    coordinator = Coordinator(credentials, home, notify)
    try:
        run = client.resume(credentials, view.run, parties=parties, min_parties=min_parties)
    except BaseException:
        coordinator.stop()
        raise

    coordinator.serve(run)
    return run


def continue_if_paused(credentials: Credentials, view: api.RunView, notify: Notify) -> None:
    """Start a run's coordinator, if the run is under way and waits for it on this machine."""
    home = find_home(credentials, view)
    if home is not None and view.status not in TERMINAL:
        with contextlib.suppress(CoordinatorBusyError):
            Coordinator(credentials, home, notify, run=view.run)


def leave(credentials: Credentials, view: api.RunView) -> bool:
    """Stop a run's coordinator if this process runs it, and return whether it did."""
    home = find_home(credentials, view)
    if home is None:
        return False

    was_running = stop_coordinator(home)
    if view.status == "completed":
        discard_state(home)
    return was_running


def delete(credentials: Credentials, view: api.RunView) -> None:
    """Delete the home of a deleted run's coordinator, unless a restart of the run under a new ID still uses it."""
    home = find_home(credentials, view)
    if home is None:
        return

    others, _ = client.list_runs(credentials)
    if all(find_name(other) != home.name for other in others):
        remove_tree(home / EXCHANGE_FOLDER)  # a driver that was killed has left its read-only bundle there
        shutil.rmtree(home)
