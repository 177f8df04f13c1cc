"""What the hub does with the nodes' reports on their data: the versions in a run's lineage.

The versions are fingerprints of the run's privacy statement. From there they reach the run's folder, its model file, and the
lineage of every run that starts from its model.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from msgspec.structs import replace

from hansa.core.escaping import printable
from hansa.core.message import encode
from hansa.deployment.hub.run_events import RunEvents
from hansa.deployment.store import Record
from hansa.deployment.wire import events
from hansa.deployment.wire.data_version import MAX_VERSION_CHARS
from hansa.privacy.data_versions import list_data_versions, make_fingerprint

MAX_VERSIONS: Final = 1000
"""Maximum number of data versions in a run's lineage. Each node's audit log has its own in any case."""


def record_versions(run_events: RunEvents, run: str, versions: Mapping[str, str]) -> None:
    """Add the version that each machine now uses to a run's lineage, with an event if it has used another before."""
    plan = run_events.get(run).described
    if plan.statement is None:
        return

    known = list_data_versions(plan.statement.fingerprints)
    added = []
    for machine, reported in versions.items():
        version = printable(reported, MAX_VERSION_CHARS)
        previous = known[machine][-1] if machine in known else ""
        if not version or version == previous:
            continue

        added.append(make_fingerprint(machine, version))
        if previous:
            run_events.record(run, events.DataVersionChanged(machine, previous, version))

    if added:
        fingerprints = (*plan.statement.fingerprints, *added)[:MAX_VERSIONS]
        statement = replace(plan.statement, fingerprints=fingerprints)
        run_events.table.set(run, described=encode(replace(plan, statement=statement)))


def record_accepted_versions(run_events: RunEvents, run: str) -> None:
    """Add the versions with which the nodes have accepted an attempt that starts now."""
    reports = run_events.data_versions.list_reports(run)
    record_versions(run_events, run, {node: report.version for node, report in reports.items()})


def is_state_outdated(record: Record, node: str, reported: str) -> bool:
    """Return whether a node accepts a run with other data than the run's checkpoint needs.

    A node checks that itself, unless it has deleted its record of the run.
    """
    plan = record.described
    if plan.row_dependence != "state" or not record.round or plan.statement is None:
        return False

    recorded_versions = list_data_versions(plan.statement.fingerprints).get(node)
    if recorded_versions is None:
        return False

    # Under DP, a version that was announced in mid-run has a suffix that an acceptance lacks.
    prefix = printable(reported, MAX_VERSION_CHARS)
    return not any(version.startswith(prefix) for version in recorded_versions)
