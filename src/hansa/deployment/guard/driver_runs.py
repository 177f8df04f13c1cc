"""What a node does differently in a run with a driver, the submitter's server code.

Only the run's coordinator loads the driver, so only its owner must allow that code. A data owner judges who the
coordinator is, and what the plan lets it see.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any, Final

from msgspec.structs import replace

from hansa.deployment.identity.coordinator_names import is_coordinator_name, is_coordinator_of
from hansa.deployment.identity.names import HUB
from hansa.deployment.wire.packets import Offer
from hansa.deployment.wire.plan_summary import DRIVER_ROLE
from hansa.deployment.wire.worker_messages import Described
from hansa.deployment.worker.data.binding import DRIVER_FOLDER
from hansa.errors import MessageRefused

OUTPUT_FOLDER: Final = "outputs"
"""The folder in a standing coordinator's home with each run's working directory. The node never deletes it."""
FOLDER_VARIABLE: Final = "HANSA_DRIVER_FOLDER"
"""The environment variable that tells a submitter's coordinator the directory of the submission."""


def coordinates(offer: Offer, plan: Described, me: str) -> bool:
    """Return whether the node ``me`` runs the driver of a run."""
    return bool(plan.driver) and offer.hosts.get(DRIVER_ROLE) == me


def select_local_code(offer: Offer, plan: Described, me: str) -> Described:
    """Return a plan's description with exactly the code that the node ``me`` would run, which its policy then judges."""
    if not plan.driver:
        return plan

    summary = plan.summary
    safeguards = summary.safeguards
    if not coordinates(offer, plan, me):
        if safeguards.bundles_driver_only:
            summary = replace(summary, safeguards=replace(safeguards, bundle=""))
    elif is_coordinator_name(me):  # its policy allows one plan by its digest, and all code in that is its owner's
        summary = replace(summary, code=(), safeguards=replace(safeguards, references=()))
    elif plan.bundle:
        references = (*safeguards.references, plan.driver)
        summary = replace(summary, safeguards=replace(safeguards, references=references))
    else:
        summary = replace(summary, code=(*summary.code, plan.driver))

    return replace(plan, summary=summary)


def require_valid_coordinator(offer: Offer, plan: Described) -> None:
    """Check that an offer has its driver on a node, and a submitter's coordinator in no other place.

    Any submitter can enrol coordinators, so one that counted as a data owner could fill a secure sum with known values.

    Raises:
        MessageRefused: a party is misplaced.
    """
    for party, host in offer.hosts.items():
        runs_driver = bool(plan.driver) and party == DRIVER_ROLE
        if runs_driver and host == HUB:
            raise MessageRefused("invalid offer: a driver cannot run on the hub")
        if is_coordinator_name(host) and not (runs_driver and is_coordinator_of(host, offer.submitter)):
            raise MessageRefused("invalid offer: a submitter's coordinator may run only that submitter's driver")


def make_entries(home: Path, run: str, me: str) -> dict[str, Any]:
    """Return the entry of a worker's binding with the driver's working directory on the coordinator ``me``."""
    if is_coordinator_name(me) and FOLDER_VARIABLE in os.environ:
        return {DRIVER_FOLDER: os.environ[FOLDER_VARIABLE]}
    return {DRIVER_FOLDER: str(home / OUTPUT_FOLDER / run)}
