"""Checks of a node's privacy budgets."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path

from hansa.deployment.guard.ledger.freezing import describe_frozen, describe_gaps, list_frozen_settings
from hansa.deployment.guard.privacy_ledger import compute_balance
from hansa.deployment.machine.settings import NodeSettings
from hansa.deployment.operations.doctor.diagnostic import Diagnostic, Verdict
from hansa.deployment.store.tables.ledger_gaps import list_stored_gaps
from hansa.deployment.store.tables.privacy_spend import count_stored_unbudgeted, stored_expenses
from hansa.errors import StoreError


def check_budgets(home: Path, settings: NodeSettings) -> Iterator[Diagnostic]:
    """Report each dataset's cumulative privacy loss against its limit, and the datasets that are frozen."""
    yield from _check_frozen(home, settings)

    policy = settings.policy
    file = home / "node.db"
    for name in settings.data:
        limit = policy.limit_of(name)
        if limit is None or not file.exists():
            continue

        try:
            balance = compute_balance(policy, stored_expenses(file, name), count_stored_unbudgeted(file, name))
        except StoreError as error:
            yield Diagnostic("warning", f"privacy.{name}", str(error))
            continue

        is_protected = not balance.unbudgeted and not balance.weakness
        level: Verdict = "ok" if balance.epsilon < limit and is_protected else "warning"
        text = f"cumulative epsilon {balance.epsilon:.3g}, budget {limit:g}"
        scope = balance.qualify()
        if scope:
            text += f", {scope}"
        yield Diagnostic(level, f"privacy.{name}", text)


def _check_frozen(home: Path, settings: NodeSettings) -> Iterator[Diagnostic]:
    for name in settings.data:
        try:
            gaps = list_stored_gaps(home / "node.db", name)
        except StoreError:
            return  # the check of the storage reports this

        frozen = list_frozen_settings(settings.policy, name, gaps, time.time())
        if frozen:
            remedy = f"review the missed runs with hansa budget, then run: hansa budget confirm {name}"
            text = f"frozen: {describe_gaps(gaps)}, so {describe_frozen(frozen)}; {remedy}"
            yield Diagnostic("warning", f"budget.{name}", text)
