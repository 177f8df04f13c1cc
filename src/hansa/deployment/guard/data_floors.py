"""The floors of a policy that depend on a dataset's rows and people."""

from __future__ import annotations

from msgspec import UNSET

from hansa.deployment.guard.policy import Policy, check_lazy_batches, check_local_data
from hansa.deployment.guard.policy.definition_checks import check_training_cohort, protects_rows
from hansa.deployment.wire.worker_messages import Described, Measured, RowCounts


def require_floors(policy: Policy, data: str, described: Described, measured: Measured | RowCounts) -> None:
    """Check every floor of the policy that depends on the rows of the dataset ``data``.

    Raises:
        PolicyRefused: one is violated. The message depends on the rows, so only the owner may see it.
    """
    summary = described.summary
    smallest_batch = None if measured.smallest_batch is UNSET else measured.smallest_batch
    if measured.lazy is not UNSET and measured.lazy:
        check_lazy_batches(policy, summary, smallest_batch)

    # The party's own loader ignores the plan's batch_size. Under the party's own noise, a refusal for the number of usable
    # rows would be an output that the noise does not cover.
    claims = described.statement.dp if described.statement else ()
    has_own_noise = any(claim.unit == "example" and protects_rows(policy, claim) for claim in claims)
    rows = None if smallest_batch or has_own_noise else measured.train_rows
    check_local_data(policy, summary, data, rows, measured.labelled)
    check_training_cohort(policy, summary, claims, measured.cohort_people)
