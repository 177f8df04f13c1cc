"""The floors of a policy that depend on a dataset's rows and people.

One of them concerns a record-level guarantee for a person with several rows.
By group privacy, rho-zCDP for one row is (k^2 rho)-zCDP for k rows (Bun and Steinke, "Concentrated Differential Privacy",
TCC 2016). This applies to ``record_level_dp``, the only record-level noise that can replace the output checker.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from msgspec import UNSET

from hansa.core.privacy.claim import DPClaim
from hansa.core.privacy.strength import MAX_STRONG_EPSILON
from hansa.deployment.guard.policy import Policy, check_lazy_batches, check_local_data
from hansa.deployment.guard.policy.definition_checks import check_training_cohort
from hansa.deployment.guard.policy.noise_checks import replaces_output_checker
from hansa.deployment.wire.plan_summary import PlanSummary
from hansa.deployment.wire.worker_messages import Described, Measured, RowCounts
from hansa.errors import PolicyRefused
from hansa.privacy import phrases


def require_floors(policy: Policy, data: str, described: Described, measured: Measured | RowCounts) -> None:
    """Check every floor of the policy that depends on the rows of the dataset ``data``.

    Raises:
        PolicyRefused: one is violated. The message depends on the rows, so only the owner may see it.
    """
    summary = described.summary
    smallest_batch = None if measured.smallest_batch is UNSET else measured.smallest_batch
    if measured.lazy is not UNSET and measured.lazy:
        check_lazy_batches(policy, summary, smallest_batch)

    rows = None if smallest_batch else measured.train_rows  # the party's own loader ignores the plan's batch_size
    check_local_data(policy, summary, data, rows, measured.labelled)

    claims = described.statement.dp if described.statement else ()
    check_noise_for_persons(policy, summary, claims, measured.most_rows)
    check_training_cohort(policy, summary, claims, measured.cohort_people)


def check_noise_for_persons(policy: Policy, plan: PlanSummary, claims: Sequence[DPClaim], most_rows: int) -> None:
    """Check that noise which replaces ``min_rows`` also protects a person with ``most_rows`` rows.

    Raises:
        PolicyRefused: it does not. The message depends on the rows, so only the owner may see it.
    """
    if most_rows <= 1 or policy.min_rows <= 1 or not replaces_output_checker(policy, plan, claims):
        return

    # A claim for a whole site covers all rows of a person there.
    for claim in claims:
        if claim.unit != "example" or claim.epsilon is None or claim.note == phrases.COVERS_PERSON:
            continue

        epsilon = _scale_epsilon(claim.epsilon, claim.delta, most_rows)
        if epsilon > MAX_STRONG_EPSILON:
            allowed = _scale_epsilon(MAX_STRONG_EPSILON, claim.delta, 1 / most_rows)
            raise PolicyRefused(
                f"the noise cannot replace min_rows: its epsilon is {epsilon:.3g} for a person with {most_rows} rows, which"
                f" is above {MAX_STRONG_EPSILON:g}; the plan needs no noise, or an epsilon below about {allowed:.2g}"
            )


def _scale_epsilon(epsilon: float, delta: float, factor: float) -> float:
    """Return the epsilon of the same Gaussian noise, at the same delta, for ``factor`` times the sensitivity."""
    # rho-zCDP has epsilon = rho + 2 sqrt(rho log(1 / delta)).
    root_log = math.sqrt(math.log(1 / delta))
    root_rho = factor * (math.sqrt(root_log**2 + epsilon) - root_log)
    return root_rho**2 + 2 * root_rho * root_log
