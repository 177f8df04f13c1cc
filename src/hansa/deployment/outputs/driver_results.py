"""The result of a driver that ran on its submitter's machine, where it stays in the coordinator's home."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

from hansa.deployment.identity.coordinator_names import get_coordinator_home, is_coordinator_name
from hansa.deployment.identity.credentials import Credentials, has_identity
from hansa.deployment.process.spool import Spool
from hansa.deployment.store.digests import list_results, require_intact
from hansa.deployment.store.inspection import Inspection
from hansa.deployment.wire import api
from hansa.deployment.wire.bodies import read
from hansa.deployment.wire.worker_messages import Result


def find_name(view: api.RunView) -> str:
    """Return the name of a run's coordinator if it is on its submitter's machine; otherwise the empty string."""
    return next((participant.host for participant in view.participants if is_coordinator_name(participant.host)), "")


def find_home(credentials: Credentials, view: api.RunView) -> Path | None:
    """Return the home of a run's coordinator, if the run was submitted from this member's home."""
    name = find_name(view)
    home = get_coordinator_home(credentials.home, name)
    return home if name and has_identity(home) else None


def read_result(home: Path, run: str) -> Result | None:
    """Return the driver's result, whether or not the coordinator is running; None if the driver has not returned.

    Raises:
        StoreError: the result is damaged.
    """
    with closing(Inspection(home / "node.db")) as database:
        results = list_results(database.read, run)
    if not results:
        return None

    (stored,) = results
    spool = Spool(home / "spool")
    require_intact(stored.check_row(database.name))
    require_intact(stored.check_file(spool))

    result, _ = read(stored.body, (Result,), spool, verify=False)
    assert isinstance(result, Result)
    return result
