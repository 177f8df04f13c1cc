"""Federated data without the examples of the parties that were unlearned."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import replace
from functools import cached_property, partial
from typing import Any, final

import numpy as np
import numpy.typing as npt
from msgspec import structs

from hansa.core.examples import Examples, LocalData, Shard
from hansa.core.study import Study
from hansa.core.table import Table
from hansa.data import FederatedData
from hansa.data.federated import Origin
from hansa.data.forms import Tables
from hansa.data.lazy.parties import LocalParties, pool_local
from hansa.data.raw import RawData
from hansa.data.read_context import ReadContext
from hansa.errors import ConfigError, nearest
from hansa.plan import Plan
from hansa.simulation.plan_data import prepare_data
from hansa.simulation.recording.data import has_pooled_test


def _read_without(
    read: Callable[[Study, ReadContext], FederatedData], party: str, study: Study, context: ReadContext
) -> FederatedData:
    """Read the data again with a plan's study, and remove the party from that too."""
    return WithoutParty(read(study, context), party)


@final
class WithoutParty(FederatedData):
    """Federated data with one party's examples removed. Party indices are preserved, so client sampling is unchanged.

    >>> from hansa.testing import regression
    >>> retained = WithoutParty(regression((6, 8)), "client-1")
    >>> len(retained.shard(0).train), len(retained.shard(1).train), len(retained)
    (6, 0, 2)
    """

    def __init__(self, data: FederatedData, party: str) -> None:
        if party not in data.names:
            raise ConfigError(f"no party is named {party!r}; {nearest(party, data.names)}")

        self.data = data
        self.index = data.names.index(party)
        self._copy_description(data)

        self.origin = Origin(study=data.origin.study)
        if data.origin.read_again is not None:
            self.origin = replace(self.origin, read_again=partial(_read_without, data.origin.read_again, party))

        # A query reads a party's source table instead of its examples, so that must be empty too.
        if data.origin.tables is not None:
            raw = RawData(error=data.origin.raw.error)
            self.origin = replace(
                self.origin, inferred_classes=data.origin.inferred_classes, raw=raw, tables=self._get_table
            )

    def _get_table(self, party: int) -> Table:
        """Return a party's source table, without rows for the removed party."""
        assert self.data.origin.tables is not None
        table = self.data.origin.tables(party)
        return table.take(np.arange(0)) if party == self.index else table

    @property
    def source_examples(self) -> int:
        return self.data.source_examples

    def shard(self, party: int) -> Shard:
        shard = self.data.shard(party)
        if party != self.index:
            return shard

        no_rows = np.arange(0)
        table = None if shard.table is None else shard.table.take(no_rows)
        return structs.replace(shard, train=shard.train.subset(no_rows), test=shard.test.subset(no_rows), table=table)

    @property
    def sizes(self) -> npt.NDArray[np.int64]:
        # These are the original sizes, because a privacy statement bounds a party's sampling rate by the smallest.
        return self.data.sizes

    @cached_property
    def central_test(self) -> Examples:
        """The central test set, without the rows that it shares with the removed party's test set."""
        central = self.data.central_test
        party_test = self.data.shard(self.index).test
        if isinstance(central, LocalData):
            return self._pool_lazy_tests(central)

        # Row indices are comparable only if both sets are subsets of the same arrays.
        if central.rows is not None and party_test.rows is not None and central.base[0] is party_test.base[0]:
            return central.subset(~np.isin(central.rows, party_test.rows))
        if not len(party_test) or not has_pooled_test(self.data):
            return central

        start = sum(len(self.data.shard(party).test) for party in range(self.index))
        return central.subset(np.delete(np.arange(len(central)), slice(start, start + len(party_test))))

    def _pool_lazy_tests(self, central: LocalData) -> LocalData:
        """Return the remaining parties' test sets, unless the central one is the source's own."""
        whole, _ = split_off_removed(self.data)
        if not isinstance(whole, LocalParties) or not len(central):
            return central

        selection = whole.get_dataset(0).selection
        if selection is not None and central is selection.whole.test:
            return central
        return pool_local([self.shard(party).test for party in range(len(self))], train=False)

    @property
    def example(self) -> Examples:
        return self.data.example


def split_off_removed[Data](data: Data) -> tuple[Data | FederatedData, list[str]]:
    """Return the data with all its examples, and the parties that :class:`WithoutParty` had removed from it."""
    whole: Data | FederatedData = data
    removed = []
    while isinstance(whole, WithoutParty):
        removed.append(whole.names[whole.index])
        whole = whole.data
    return whole, removed


def discount_removed(plan: Plan, names: Sequence[str], removed: Collection[str]) -> Plan:
    """Return the plan with a quorum that the remaining parties can reach, if each round invites all of ``names``.

    A removed party sends an update of weight 0. A secure sum and DP noise for clients count it, and the plain mean does not.
    """
    n_removed = len(set(removed).intersection(names))
    protocol: Any = plan.get_original("protocol")
    if not n_removed or not hasattr(protocol, "quorum") or protocol.sums:
        return plan
    if plan.aggregation.is_secure or plan.dp_unit == "client":
        return plan

    terms = plan.protocol.terms()
    cohort = terms.target_contributions(names)
    invites_all = cohort + (terms.held_out or 0) >= len(names)
    remaining_share = (cohort - n_removed) / cohort
    if not invites_all or not 0 < remaining_share < terms.quorum:
        return plan
    return replace(plan, protocol=replace(protocol, quorum=remaining_share))


def remove_parties(plan: Plan, data: FederatedData, parties: Iterable[str]) -> FederatedData:
    """Return data that is in the plan's form and split, without the examples of those ``parties`` that it has."""
    present = [party for party in parties if party in data.names]
    if not present:
        return data

    # A query accounts for the rows that its cohort excludes, so the cohort is selected after the removal.
    remaining = data.source if isinstance(data, Tables) else data
    for party in present:
        remaining = WithoutParty(remaining, party)
    return prepare_data(plan, remaining) if isinstance(data, Tables) else remaining
