"""Which of a node's finished runs may be deleted.

A model or a model part on a node has no copy at the hub, so only the node's owner deletes it. A run that another one
names as its input holds the state from which that one's workers start, also after a restart.
"""

from __future__ import annotations

from itertools import islice

from hansa.deployment.store import UNDER_WAY, NodeRunTable
from hansa.errors import ConfigError


def list_expired(runs: NodeRunTable, node: str, now: float, until: float, limit: int) -> list[str]:
    """Return up to ``limit`` runs that had ended by ``until``, except those in use and those with a model on ``node``.

    A stopped or failed run can be resumed, so it uses its inputs until it expires itself.
    """
    ended = runs.ended_before(now, until)
    users = [*(user.run for user in runs.all(UNDER_WAY)), *runs.list_resumable(until)]
    in_use = {run for user in users for run in runs.offer(user).inputs.values()}

    expired = (run for run in ended if run not in in_use and not name_kept_model(runs, node, run))
    return list(islice(expired, limit))


def name_kept_model(runs: NodeRunTable, node: str, run: str) -> str:
    """Return the kind of model that a run has left on ``node``, such as "model part"; empty if it has left none."""
    described = runs.described(run)
    if described is None or not runs.is_completed(run):
        return ""

    for party, host in runs.offer(run).hosts.items():
        if host == node and described.keeps_model(party):
            return described.roles[described.role_of(party)].holds or "result"
    return ""


def require_unused(runs: NodeRunTable, run: str) -> None:
    """Raise a ``ConfigError`` if a run is in progress, or is an input of one that is."""
    for user in runs.all(UNDER_WAY):
        if user.state == "pending":
            remedy = f"reject it first: hansa reject {user.run}"
        else:
            remedy = f"wait for its end, or ask its submitter for: hansa stop {user.run}"

        if user.run == run:
            raise ConfigError(f"run {run} has not ended; {remedy}")
        if run in runs.offer(user.run).inputs.values():
            raise ConfigError(f"run {run} is an input of run {user.run}, which has not ended; {remedy}")
