"""Per-machine rosters: each machine in a run learns only of the parties that its own parties communicate with.

A client learns of the server and of the number of other clients. Run setup traffic is therefore linear in the number
of parties instead of quadratic, and clients do not learn each other's names.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple, final

from hansa.deployment.wire.worker_messages import Described


@final
@dataclass(frozen=True)
class MachineRoster:
    """The part of a run's roster that one machine sees.

    Args:
        parties: the machine's own parties, their communication partners, and any parties that the plan names.
        machines: the hosts of those communication partners.
        others: the number of remaining parties in each role.
    """

    parties: tuple[str, ...]
    machines: frozenset[str]
    others: Mapping[str, int]


class _Partners(NamedTuple):
    """The parties with which some roles exchange messages, and their hosts."""

    parties: tuple[str, ...]
    machines: frozenset[str]


@final
class RosterBuilder:
    """Computes each machine's roster for a run.

    Args:
        plan: the run's plan.
        hosts: the machine of each party.
    """

    def __init__(self, plan: Described, hosts: Mapping[str, str]) -> None:
        self._plan = plan
        self._hosts = hosts
        self._role_sizes = {role: len(parties) for role, parties in plan.by_role(hosts).items()}
        self._hosted: dict[str, list[str]] = {}
        for party, host in hosts.items():
            self._hosted.setdefault(host, []).append(party)

        # All machines with the same roles have the same partners, so these are computed once.
        self._partners: dict[frozenset[str], _Partners] = {}

    def representatives(self) -> list[str]:
        """Return one representative machine per combination of roles; machines with the same roles have equally large rosters."""
        by_roles = {self._roles(machine): machine for machine in self._hosted}
        return list(by_roles.values())

    def build(self, machine: str) -> MachineRoster:
        """Return the roster of a machine that hosts a party."""
        partners = self._find_partners(self._roles(machine))
        named = [party for party in self._plan.summary.terms.named or () if party in self._hosts]
        parties = tuple(dict.fromkeys((*partners.parties, *self._hosted[machine], *named)))

        others = {}
        visible = self._plan.by_role(parties)
        for role, size in self._role_sizes.items():
            if size > len(visible[role]):
                others[role] = size - len(visible[role])

        return MachineRoster(parties, partners.machines, others)

    def _find_partners(self, roles: frozenset[str]) -> _Partners:
        if roles not in self._partners:
            # `partners` returns hosts, so it returns the parties if each is given as its own host.
            names = self._plan.partners(roles, {party: party for party in self._hosts})
            self._partners[roles] = _Partners(
                parties=tuple(party for party in self._hosts if party in names),
                machines=frozenset(self._plan.partners(roles, self._hosts)),
            )
        return self._partners[roles]

    def _roles(self, machine: str) -> frozenset[str]:
        return frozenset(self._plan.role_of(party) for party in self._hosted[machine])
