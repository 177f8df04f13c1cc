"""Which of a run's results and files a member may fetch from the hub."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Final, final

from msgspec import UNSET

from hansa.core.message import decode
from hansa.deployment.hub.authorization import Resource, may
from hansa.deployment.identity.names import HUB
from hansa.deployment.store import Record, Seat
from hansa.deployment.wire.api import RolePlacement, Submit
from hansa.deployment.wire.results import ResultList, RoleResult

WITHOUT_RESULT: Final = "without-result"
"""The subfolder that holds a run's files without its answer or table, if it has one."""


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


def select_files(folder: Path, record: Record, access: Access, model: bool) -> list[Path]:
    """Return the files of a folder from :func:`write_run` that a member may fetch; models and code only if ``model``."""
    # The hub has the results of the self-starting roles. A role's `holds` names the kind of its result.
    kinds = [role.holds for role in record.described.roles.values() if role.starts and role.holds]
    is_entitled = access.result and all(access.covers(kind) for kind in kinds)
    if not is_entitled and (folder / WITHOUT_RESULT).is_dir():
        folder = folder / WITHOUT_RESULT

    withheld = () if model else (".safetensors", ".bundle")
    return [path for path in sorted(folder.iterdir()) if path.is_file() and path.suffix not in withheld]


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
        if role.holds is UNSET or name not in hosts:  # a plan that 0.2.0 described does not say what its roles keep
            continue

        dataset = ""
        if role.owns and access.controls:
            dataset = request.roles.get(name, RolePlacement()).data or request.data or plan.name
        fetchable = bool(role.holds) and HUB in hosts[name] and access.covers(role.holds)
        results.append(
            RoleResult(role=name, hosts=tuple(hosts[name]), data=dataset, holds=role.holds, fetchable=fetchable)
        )

    return ResultList(tuple(results))
