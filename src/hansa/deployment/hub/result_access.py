"""Which of a run's results and files a member may fetch from the hub."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import final

from msgspec import UNSET

from hansa.core.message import decode
from hansa.deployment.hub.authorization import Resource, may
from hansa.deployment.identity.names import HUB
from hansa.deployment.store import Record, Seat
from hansa.deployment.wire.api import RolePlacement, Submit
from hansa.deployment.wire.results import ResultList, RoleResult


@final
@dataclass(frozen=True)
class Access:
    """A member's rights to a run's result on the hub.

    Args:
        result: whether it may fetch the model or a query's answer.
        controls: whether the run is its own, or it is an operator. Only then may it fetch a table with one row per party.
    """

    result: bool
    controls: bool

    @staticmethod
    def of(kind: str, name: str, model: Resource) -> Access:
        """Return the rights of an identity, given the authorization object of the run's model."""
        may_fetch = may(kind, name, "fetch", model)
        may_resume = may(kind, name, "resume", Resource("run", model.owner))
        return Access(result=may_fetch, controls=may_resume)

    def covers(self, holds: str) -> bool:
        """Return whether the member may fetch the kind of result that a role ``holds``, such as a model or a table."""
        return self.result if holds in ("model", "answer") else self.controls

    def covers_hub_result(self, record: Record) -> bool:
        """Return whether the member may fetch all that the hub keeps of a run: the results of its self-starting roles."""
        kinds = [role.holds for role in record.described.roles.values() if role.starts and role.holds]
        return self.result and all(self.covers(kind) for kind in kinds)


def list_results(record: Record, seats: Iterable[Seat], access: Access) -> ResultList:
    """Return what each role of a run keeps, and the machines that accepted it."""
    plan = record.described
    request = decode(record.request, Submit)
    hosts = dict[str, list[str]]()
    for seat in seats:
        if seat.answer == "accepted":
            hosts.setdefault(plan.role_of(seat.party), []).append(seat.host)

    results = []
    for name, role in plan.roles.items():
        if role.holds is UNSET or name not in hosts:  # the description does not say what the role keeps
            continue

        dataset = ""
        if role.owns and access.controls:
            dataset = request.roles.get(name, RolePlacement()).data or request.data or plan.name
        fetchable = bool(role.holds) and HUB in hosts[name] and access.covers(role.holds)
        results.append(
            RoleResult(role=name, hosts=tuple(hosts[name]), data=dataset, holds=role.holds, fetchable=fetchable)
        )

    return ResultList(tuple(results))
