"""Ties what a run has saved to the version of a node's data from which it was computed.

The version is stored with the run, and not with the party's checkpoint, because other machines hold state from these rows
too. A regression's server has the sums of its last iteration, for example, while the site has saved nothing.
"""

from __future__ import annotations

from typing import final

from hansa.core.protocol.role import RowDependence
from hansa.deployment.store import Journal, NodeRunTable
from hansa.deployment.wire.data_version import DataVersion


@final
class StateVersions:
    """Says on which version of a node's data a run's programs may go on.

    Args:
        runs: has the runs' plans and data versions.
        journal: has the parties' checkpoints.
    """

    def __init__(self, runs: NodeRunTable, journal: Journal) -> None:
        self._runs = runs
        self._journal = journal

    def get_dependence(self, run: str) -> RowDependence:
        """Return what the run's protocol has declared."""
        described = self._runs.described(run)
        if described is None or not described.row_dependence:
            return "state"
        return described.row_dependence

    def record_use(self, run: str, attempt: int, party: str, version: DataVersion) -> None:
        """Record that a party's program is about to compute on a version. A server's test set enters no state."""
        described = self._runs.described(run)
        if described is not None and described.owns_data(party):
            self._runs.data_versions.record_use(run, attempt, version)

    def find_required(self, run: str, attempt: int, party: str) -> str | None:
        """Return the fingerprint that a party's data must have in an attempt; None if any approved version will do."""
        described = self._runs.described(run)
        used = self._runs.data_versions.get_used(run)
        dependence = self.get_dependence(run)
        if described is None or not described.owns_data(party) or used is None or dependence == "none":
            return None

        # A restart within an attempt replays the journal, whereas a new attempt takes over only the checkpoints.
        if used.attempt == attempt:
            return used.fingerprint
        if dependence == "journal":
            return None

        # Parties without a server resume from a checkpoint that each of them has, or else begin again.
        has_server = any(role.starts and not role.owns for role in described.roles.values())
        is_self_starting = described.roles[described.cast[party]].starts
        if is_self_starting and not has_server and self._journal.last_state(run, party) is None:
            return None
        return used.fingerprint
