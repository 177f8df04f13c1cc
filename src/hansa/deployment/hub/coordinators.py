"""The hub's rules for submitters' coordinators; see :mod:`hansa.deployment.identity.coordinator_names`.

A submitter enrols its coordinators itself, so they must give it no right that it lacks. A coordinator can hold only the
role ``server`` in its submitter's runs with a driver. It is thus never a data owner, nor a peer in a secure sum.
"""

from __future__ import annotations

from collections.abc import Mapping

from hansa.deployment.identity.certificates import Certificate, read_undated
from hansa.deployment.identity.coordinator_names import is_coordinator_name, is_coordinator_of
from hansa.deployment.identity.csr import read_request
from hansa.deployment.identity.names import HUB
from hansa.deployment.store import Member, MemberTable, RunTable
from hansa.deployment.wire.plan_summary import DRIVER_ROLE
from hansa.deployment.wire.worker_messages import Described
from hansa.errors import ConfigError, IdentityError


def list_coordinators_of(members: MemberTable, submitter: str) -> list[Member]:
    """Return a member's coordinators that are not revoked."""
    return [
        member
        for member in members.list_coordinators()
        if member.revoked is None and is_coordinator_of(member.name, submitter)
    ]


def check_enrolment(members: MemberTable, submitter: Certificate, request_bytes: bytes) -> str:
    """Check a submitter's request for its coordinator's certificate, and return the coordinator's name.

    Raises:
        IdentityError: the name or the sealing keys are not the submitter's, or the coordinator was revoked.
    """
    request = read_request(request_bytes)
    if not is_coordinator_of(request.name, submitter.identity.name):
        raise IdentityError(f"'{request.name}' is not a name for a coordinator of '{submitter.identity.name}'")

    # With these keys, data owners can verify one fingerprint for all of a submitter's runs.
    if submitter.sealing is None or not request.sealing.same_as(submitter.sealing):
        raise IdentityError("a coordinator must have the sealing keys of its submitter")

    member = members.get(request.name)
    if member is not None and member.revoked is not None:
        raise IdentityError(f"the coordinator '{request.name}' was revoked; submit the plan again")
    return request.name


def list_obsolete(members: MemberTable, runs: RunTable, authority_pem: bytes, now: float) -> list[str]:
    """Return the coordinators whose certificates have expired, and that have no run which could continue."""
    needed = runs.list_hosts_of_incomplete_runs()
    return [
        member.name
        for member in members.list_coordinators()
        if member.name not in needed and read_undated(member.certificate, authority_pem).has_expired(now)
    ]


def require_valid_hosts(plan: Described, hosts: Mapping[str, str]) -> None:
    """Check that the hub runs no driver, and that a submitter's coordinator runs nothing else.

    Raises:
        ConfigError: a party is misplaced.
    """
    for party, host in hosts.items():
        runs_driver = bool(plan.driver) and party == DRIVER_ROLE
        if runs_driver and host == HUB:
            raise ConfigError(
                "the hub executes no submitted code, so it cannot run the plan's driver; submit the plan with hansa"
                " submit to run the driver on your machine, or name a node with --server"
            )
        if is_coordinator_name(host) and not runs_driver:
            raise ConfigError(
                f"'{host}' is a submitter's coordinator, which runs only a driver; name a node for '{party}'"
            )
