"""Checks of a node's privacy budgets."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path

from hansa.deployment.guard.ledger.accounts import list_keys, select_accounted, share_limits
from hansa.deployment.guard.ledger.freezing import describe_frozen, describe_gaps, list_frozen_settings
from hansa.deployment.guard.privacy_ledger import compute_balance
from hansa.deployment.machine.settings import NodeSettings
from hansa.deployment.operations.doctor.diagnostic import Diagnostic, Verdict
from hansa.deployment.store.tables.data_keys import KEYS_QUERY, find_names
from hansa.deployment.store.tables.ledger_gaps import list_stored_gaps
from hansa.deployment.store.tables.privacy_spend import count_stored_unbudgeted, read_stored, stored_expenses
from hansa.errors import StoreError


def check_budgets(home: Path, settings: NodeSettings) -> Iterator[Diagnostic]:
    """Report each dataset's cumulative privacy loss against its limit, and the datasets that are frozen."""
    accounted = select_accounted(settings)
    for name in sorted(settings.data.keys() - accounted.keys()):
        text = "has no max_epsilon, so its runs escape the budget that the same data has under another name"
        yield Diagnostic("warning", f"privacy.{name}", f"{text}; give it a limit too, or set a profile")

    file = home / "node.db"
    keys = list_keys(accounted)
    charged_names: set[str] = set()
    with suppress(StoreError):  # the node has never run, or the checks below report it
        keys |= {(data, key) for data, key in read_stored(file, "data_keys", KEYS_QUERY)}
        for table in ("expenses", "missed_runs"):
            charged_names |= {data for (data,) in read_stored(file, table, f"SELECT DISTINCT data FROM {table}")}  # noqa: S608

    settings = share_limits(settings, partial(find_names, pairs=keys))
    yield from _check_frozen(home, settings)

    policy = settings.policy
    if policy.max_epsilon:
        for name in sorted(charged_names - {data for data, _ in keys} - settings.data.keys()):
            remedy = "bind it once more under this name while the node runs, so that their spend carries over"
            text = f"earlier runs used this name, and the node does not know for which data; if that is still in use, {remedy}"
            yield Diagnostic("warning", f"privacy.{name}", text)

    for name in settings.data:
        limit = policy.limit_of(name)
        if limit is None or not file.exists():
            continue

        names = find_names(name, keys)
        try:
            spent = [expense for each in names for expense in stored_expenses(file, each)]
            balance = compute_balance(policy, spent, sum(count_stored_unbudgeted(file, each) for each in names))
        except StoreError as error:
            yield Diagnostic("warning", f"privacy.{name}", str(error))
            continue

        is_protected = not balance.unbudgeted and not balance.weakness
        level: Verdict = "ok" if balance.epsilon < limit and is_protected else "warning"
        text = f"cumulative epsilon {balance.epsilon:.3g}, budget {limit:g}"
        if len(names) > 1:
            text += f" (shared by {' and '.join(names)}, which name the same data)"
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
