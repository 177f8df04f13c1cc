"""The parties of a simulated run: rosters, data and inputs by role."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from hashlib import sha256
from pathlib import Path
from typing import Protocol

import numpy as np
from msgspec.structs import replace

from hansa.config.settings import shown
from hansa.core.disclosure import OutputChecker
from hansa.core.examples import Examples, Shard, make_empty_like
from hansa.core.message import Message
from hansa.core.party import Named
from hansa.core.protocol import Role
from hansa.data import ByColumn, Columns, Dataset, FederatedData
from hansa.data.federated import Packed
from hansa.data.forms import add_table
from hansa.data.lazy.parties import LocalDataset
from hansa.data.readers.arrow import is_frame
from hansa.data.site.bends import choose_bends
from hansa.data.site.indicators import list_indicator_groups
from hansa.data.training_check import check_table, describe_check, needs_check
from hansa.errors import DataError, PlanError
from hansa.plan import Plan
from hansa.simulation.plan_data import prepare_data, prepare_roles


class Earlier(Protocol):
    """A finished run that can serve as an input to another."""

    @property
    def states(self) -> Mapping[str, Message]:
        """Each party's last saved state."""
        ...

    @property
    def folder(self) -> Path | None:
        """The run's folder, if it has one."""
        ...


_EMPTY = Examples(np.zeros((0, 0), np.float32), np.zeros(0, np.int64))
_EMPTY_SHARD = Shard(_EMPTY, _EMPTY)
"""The shard of a party that has no data."""
_MAX_CACHED_SHARDS = 10_000
"""The largest population whose shards are kept. In a larger one, a party seldom takes part twice."""


@dataclass(frozen=True, eq=False)
class Federation:
    """The parties of one run.

    Args:
        roles: the protocol's roles.
        rosters: party names by role.
        data: the data of each role that owns data.
        central: the shard given to parties of the other roles, with the central test set.
        public: public examples held by all parties, or None.
        inputs: for each party, its final states from earlier runs.
        agreement: see :class:`~hansa.core.party.Party`.
        query_data: by role, the data whose tables a driver queries beside training.
        checker: the output checker of each party that owns data, or None.
        plan: the plan for which such a party checks its training table.
    """

    roles: Mapping[str, Role]
    rosters: Mapping[str, Sequence[str]]
    data: Mapping[str, FederatedData]
    central: Shard
    inputs: Mapping[str, Mapping[str, Message]]
    agreement: bytes
    public: Examples | None = None
    query_data: Mapping[str, FederatedData] = field(default_factory=dict)
    checker: OutputChecker | None = None
    plan: Plan | None = None
    _checked: dict[tuple[str, int], Shard] = field(default_factory=dict, init=False, repr=False)
    _shards: dict[tuple[str, int], Shard] = field(default_factory=dict, init=False, repr=False)

    def shard(self, role: str, index: int) -> Shard:
        """Return the shard of the party at ``index`` in a role's roster."""
        shard = self._shards.get((role, index))
        if shard is not None:
            return shard

        # A party gets its shard whenever its program starts. A shard of packed data only refers to the shared arrays, so
        # keeping it is cheap, whereas any other may hold a copy of the party's data.
        shard = self._load_shard(role, index)
        data = self.data.get(role)
        if type(data) is Packed and len(data) <= _MAX_CACHED_SHARDS and role not in self.query_data:
            self._shards[role, index] = shard
        return shard

    def _load_shard(self, role: str, index: int) -> Shard:
        shard = self.data[role].shard(index) if role in self.data else self.central
        if role in self.query_data:
            shard = add_table(shard, self.query_data[role].shard(index))
        if self.checker is not None and role in self.data:
            shard = replace(shard, output_checker=self.checker)
            if self.plan is not None and needs_check(self.plan, shard):
                if (role, index) not in self._checked:
                    self._checked[role, index] = check_table(shard, self.plan.codebook)
                shard = self._checked[role, index]
        if self.central.bends:
            shard = replace(shard, bends=self.central.bends)
        return shard if self.public is None else replace(shard, public=self.public)

    def describe_checks(self) -> list[str]:
        """Return what each site's check of its training table has changed, which a node would tell only its owner."""
        changes = {self.rosters[role][index]: describe_check(shard) for (role, index), shard in self._checked.items()}
        return [f"at {site}, {change}" for site, change in changes.items() if change]

    def list_train(self, role: str, indices: Sequence[int]) -> Sequence[Examples]:
        """Return the training examples of the parties at ``indices`` in a role's roster."""
        if self.checker is not None:
            return [self.shard(role, index).train for index in indices]
        if role in self.data:
            return self.data[role].list_train(indices)
        return [self.central.train] * len(indices)


def build_federation(
    plan: Plan,
    roles: Mapping[str, Role],
    data: Mapping[str, FederatedData],
    inputs: Mapping[str, Earlier],
    server_examples: Examples | None = None,
    public: Examples | None = None,
    *,
    query_data: Mapping[str, FederatedData] = {},
    checker: OutputChecker | None = None,
    digest: str = "",
) -> Federation:
    """Build the federation that runs a plan.

    Args:
        plan, roles, data, inputs: the run's plan, roles, data by role and earlier runs.
        server_examples: training examples for parties whose roles own no data, or None.
        public: public examples held by all parties, or None.
        query_data: the result of :func:`~hansa.simulation.plan_data.select_query_data`.
        checker: as in :class:`Federation`.
        digest: the run's digest, if it is not the plan's.

    Raises:
        PlanError: a data owner's name collides with the name of a single-party role.
    """
    rosters = {name: _make_roster(name, role, data) for name, role in roles.items()}
    for name, role in roles.items():
        if not role.multi_party and any(name in roster for other, roster in rosters.items() if other != name):
            raise PlanError([f"party name {name!r} is reserved for one of the protocol's roles; rename the party"])

    by_party: dict[str, dict[str, Message]] = {}
    for input_name, earlier in inputs.items():
        for party, state in earlier.states.items():
            by_party.setdefault(party, {})[input_name] = state

    central = _EMPTY_SHARD
    if len(data) == 1:  # with several data-owning roles, the other roles get no data, as in a deployment
        (population,) = data.values()
        test = population.central_test
        train = make_empty_like(test) if server_examples is None else server_examples
        central = Shard(
            train,
            test,
            population.features,
            has_unchecked_peers=checker is None,
            bends=choose_bends(plan, population.recipe),
            indicator_groups=list_indicator_groups(population.recipe),
        )

    agreement = sha256(f"{digest or plan.digest}/simulation".encode()).digest()
    return Federation(roles, rosters, data, central, by_party, agreement, public, query_data, checker, plan)


def _make_roster(name: str, role: Role, data: Mapping[str, FederatedData]) -> Sequence[str]:
    """Return the parties of a role. Only data gives a role several, so a fleet is simulated with one gateway."""
    if role.multi_party and name in data:
        return _names(data[name])
    return [name]


def resolve_for_data(plan: Plan, data: FederatedData | Dataset | Mapping[str, FederatedData | Dataset]) -> Plan:
    """Return the plan for the parties of this data; see :meth:`~hansa.plan.Plan.for_parties`."""
    if isinstance(data, FederatedData):
        return plan.for_parties(len(data))
    if not plan.shares and not plan.aggregation.is_secure and plan.privacy is None:
        return plan

    role_data = assign_to_roles(plan.protocol.roles(plan.learner, plan.aggregation), data)
    return plan.for_parties(max(map(len, role_data.values())))


def assign_for_plan(
    plan: Plan, data: FederatedData | Dataset | Mapping[str, FederatedData | Dataset]
) -> dict[str, FederatedData]:
    """Assign the data to a plan's roles, with the train/test split of the plan."""
    role_data = assign_to_roles(plan.protocol.roles(plan.learner, plan.aggregation), data)
    role_data = prepare_roles(plan, role_data)
    return {role: prepare_data(plan, part) for role, part in role_data.items()}


def assign_to_roles(
    roles: Mapping[str, Role], data: FederatedData | Dataset | Mapping[str, FederatedData | Dataset]
) -> dict[str, FederatedData]:
    """Assign the data to the roles that own data.

    Args:
        roles: the protocol's roles.
        data: as passed to :func:`hansa.simulate`. A table with ids belongs to one party, named after its role.

    Raises:
        PlanError: data is missing for a role that owns data, or given for one that does not.
    """
    owners = [name for name, role in roles.items() if role.owns_data]
    if isinstance(data, Mapping):
        role_data = {name: _to_federated(part, name) for name, part in data.items()}
    else:
        role_data = dict.fromkeys(owners, _to_federated(data, ""))

    if len(owners) > 1 and not isinstance(data, Mapping):
        errors = [f"roles {', '.join(owners)} each own data; pass a mapping from role to data"]
    else:
        unknown_roles = [name for name in role_data if name not in owners]
        errors = [f"no data given for role '{name}'" for name in owners if name not in role_data]
        errors += [f"data given for '{name}', which is not a data-owning role" for name in unknown_roles]

    for name in owners:
        if name in role_data and not roles[name].multi_party and len(role_data[name]) != 1:
            errors.append(f"role '{name}' is a single party, but its data has {len(role_data[name])} parties")

    if errors:
        raise PlanError(errors)
    return role_data


def _to_federated(data: object, role: str) -> FederatedData:
    """Convert to federated data: partition a table by its party column or, if it has ids, give it to the party ``role``.

    Raises:
        DataError: the data is not partitioned; the error shows the call that partitions it.
    """
    if isinstance(data, Dataset):
        if role and data.ids is not None:
            return Columns({role: data})
        if data.party:
            return data.partition(ByColumn(data.party))
        hint = "call data.partition(hs.data.IID(), parties=10)"
        if role:
            hint = f"if '{role}' is a single party, set its id columns, as in ids=customer; otherwise {hint}"
        raise DataError(f"{data.name} is not partitioned among parties; {hint}")

    if isinstance(data, LocalDataset):
        raise DataError(f"{data.name} is not partitioned among parties; call data.partition(hs.data.IID(), parties=10)")

    if not isinstance(data, FederatedData):
        if is_frame(data):
            raise DataError(
                f"expected federated data, got a {type(data).__name__}; load data frames with"
                " hs.data.load({name: frame}, target=...)"
            )
        raise DataError(
            f"expected federated data, got {shown(data)}; build it with hs.data.from_parties({{name: (x, y)}}), or"
            f" with hs.data.arrays(x, y).partition(hs.data.IID(), parties=10)"
        )

    return data


def _names(data: FederatedData) -> Sequence[str]:
    """Return the parties' names as a roster. A plain list is wrapped, so that looking up a name does not scan it."""
    if isinstance(data.names, list | tuple):
        return Named(data.names)
    return data.names
