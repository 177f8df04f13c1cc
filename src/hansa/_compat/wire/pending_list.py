"""The list of pending runs as a node of release 0.3.0 sends it, which it does until it is restarted after an upgrade.

These classes never change. :mod:`hansa.deployment.guard.run_facts` documents their fields.
"""

from __future__ import annotations

import msgspec

from hansa.core.message import Message
from hansa.deployment.guard.run_facts import RoleFacts, RunFacts
from hansa.deployment.node.owner_messages import PendingList, PendingRun, Spent, Waiting


class _DataFactsV2(msgspec.Struct, frozen=True):
    source: str
    description: str
    rows: int | None
    columns: tuple[str, ...]
    unnamed: int
    options: dict[str, str]


class _BudgetFactsV2(msgspec.Struct, frozen=True):
    cost: float | None
    before: float
    after: float
    limit: float | None
    scope: str
    unbudgeted: int


class _RelatedRunV2(msgspec.Struct, frozen=True):
    run: str
    name: str
    submitter: str


class _RunFactsV2(msgspec.Struct, frozen=True):
    node: str
    digest: str
    asked: float
    attempt: int
    rounds: int | None
    roles: dict[str, RoleFacts]
    data: _DataFactsV2 | None
    budget: _BudgetFactsV2 | None
    related: _RelatedRunV2 | None
    code: tuple[str, ...]
    programs: tuple[str, ...]
    is_query: bool
    is_vertical: bool
    reports_metrics: bool
    is_canonical: bool
    bundle: str = ""


class _PendingRunV2(Waiting, frozen=True):
    facts: _RunFactsV2 | None = None


class PendingListV2(Message, frozen=True):
    """The form of :class:`~hansa.deployment.node.owner_messages.PendingList` in release 0.3.0."""

    tag = "hansa.control.asked-list/2"
    discloses = PendingList.discloses

    runs: tuple[_PendingRunV2, ...]
    spent: tuple[Spent, ...] = ()

    def upgrade(self) -> PendingList:
        """Return the list in today's form, in which the facts that were added since have their defaults."""
        runs = []
        for run in self.runs:
            fields = msgspec.structs.asdict(run)
            if run.facts is not None:
                fields["facts"] = msgspec.convert(msgspec.to_builtins(run.facts), RunFacts)
            runs.append(PendingRun(**fields))

        return PendingList(tuple(runs), self.spent)
