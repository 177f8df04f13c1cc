"""Per-machine rosters: each machine in a run learns only of the parties that its own parties communicate with.

A client learns of the server and of the number of other clients. Run setup traffic is therefore linear in the number
of parties instead of quadratic, and clients do not learn each other's names.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import final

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
        self._count = {role: len(names) for role, names in plan.by_role(hosts).items()}
        self._hosted: dict[str, list[str]] = {}
        for party, host in hosts.items():
            self._hosted.setdefault(host, []).append(party)

        self._partners: dict[frozenset[str], tuple[tuple[str, ...], frozenset[str]]] = {}

    def representatives(self) -> list[str]:
        """Return one representative machine per combination of roles; machines with the same roles have equally large rosters."""
        return list({self._roles(machine): machine for machine in self._hosted}.values())

    def build(self, machine: str) -> MachineRoster:
        """Return the roster of a machine that hosts a party."""
        roles = self._roles(machine)
        if roles not in self._partners:
            peers = self._plan.partners(roles, {party: party for party in self._hosts})
            parties = tuple(party for party in self._hosts if party in peers)
            self._partners[roles] = parties, frozenset(self._plan.partners(roles, self._hosts))

        partners, machines = self._partners[roles]
        named = [party for party in self._plan.summary.terms.named or () if party in self._hosts]
        parties = tuple(dict.fromkeys((*partners, *self._hosted[machine], *named)))
        visible = self._plan.by_role(parties)
        others = {role: count - len(visible[role]) for role, count in self._count.items() if count > len(visible[role])}

        return MachineRoster(parties, machines, others)

    def _roles(self, machine: str) -> frozenset[str]:
        return frozenset(self._plan.role_of(party) for party in self._hosted[machine])
