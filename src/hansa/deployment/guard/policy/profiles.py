"""What the three profiles of disclosure control promise. :func:`~hansa.core.disclosure.rules.apply_profile` has their rules."""

from __future__ import annotations

from typing import Final

from hansa.config import registry
from hansa.core.plurals import format_count
from hansa.deployment.guard.policy.table import Policy
from hansa.deployment.wire.worker_messages import Described

_ONLY_ACCIDENTS: Final = "This stops accidents, and not a determined analyst."


def has_open_sums(described: Described) -> bool:
    """Return whether a run shows another party this site's own sums or updates, without noise."""
    statement = described.statement
    if statement is None or statement.senders_add_noise:
        return False
    if statement.coalitions_differ and not statement.dp:
        return True
    return statement.shows_updates or described.summary.group_size == 1


def describe_promise(policy: Policy, data: str, *, has_person: bool = False, row_charges: int | None = None) -> str:
    """Return what a policy promises for a dataset. It follows from the settings, since each overrides the profile.

    The checks of training depend on the learner and the kind of data, and none reads an update. So only queries are promised.
    A budget holds per person only if the binding names one (``has_person``), because each plan may group by another column.
    Naming one does not change what was spent before. ``row_charges`` is the number of the dataset's runs that may have been
    charged per row, or None if the caller has no ledger.

    >>> describe_promise(Policy(profile="trusted"), "hearts")
    'Trusted: built-in exact queries hide counts below 5. Contracts and the audit log cover the rest.'
    """
    budget = policy.limit_of(data)
    if budget is not None:
        unit = ""  # the dataset's first run may make the whole site the unit
        if policy.profile == "private" or policy.epsilon_unit == "example":
            unit = _describe_unit(has_person, row_charges)
        return f"Private: all runs on this dataset together spend at most epsilon = {budget:g}{unit}."
    if policy.min_rows <= 1:
        return "Unchecked: min_rows = 1 allows results that rest on one person."

    if not _has_all_rules(policy):
        return f"Trusted: built-in exact queries hide counts below {policy.min_rows}. Contracts and the audit log cover the rest."

    return (
        "Training, vertical runs and other code can reveal individual people's records, unless they have differential"
        f" privacy. The answers to built-in exact queries must not reveal the values of fewer than {policy.min_rows}"
        f" people. {_ONLY_ACCIDENTS}"
    )


def _describe_unit(has_person: bool, row_charges: int | None) -> str:
    if not has_person:
        return " per row. If people have several rows, set person in the binding"
    if row_charges is None:
        return " per person, except that any run from before the binding named person was charged per row"
    if row_charges:
        runs = format_count(row_charges, "earlier run")
        return f" per row. This run is charged per person, but the ledger does not record that for {runs}"
    return " per person"


def describe_run_promise(
    policy: Policy, data: str, plan: Described, *, has_person: bool, row_charges: int | None = None
) -> str:
    """Return the part of a policy's promise that concerns one run, as ``"Label: text"``; empty if none does."""
    concerns_every_run = policy.limit_of(data) is not None or policy.min_rows <= 1
    if concerns_every_run:
        return describe_promise(policy, data, has_person=has_person, row_charges=row_charges)
    if not _has_checked_answers(plan):
        return ""
    if not _has_all_rules(policy):
        return describe_promise(policy, data)

    return f"Checked: the answer, so that it does not reveal the values of fewer than {policy.min_rows} people. {_ONLY_ACCIDENTS}"


def _has_all_rules(policy: Policy) -> bool:
    rules = policy.disclosure
    has_rules = rules.check_training and rules.max_parameters_per_row and rules.check_complements
    return policy.profile != "trusted" and bool(has_rules)


def _has_checked_answers(plan: Described) -> bool:
    """Return whether a run consists of built-in exact queries, whose answers no submitted code sees before the checker."""
    summary = plan.summary
    if not summary.only_queries or plan.dp_unit or plan.driver or plan.bundle or summary.code:
        return False

    has_built_in_queries = plan.statement is not None and not plan.statement.has_plugin_query
    return summary.protocol in registry.BUILT_IN["protocols"] and has_built_in_queries
