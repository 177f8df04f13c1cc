"""What a record-level guarantee means for a person with several rows.

By group privacy, rho-zCDP for one row is (k^2 rho)-zCDP for k rows (Bun and Steinke, "Concentrated Differential Privacy",
TCC 2016). This applies to ``record_level_dp``, the only record-level noise that can replace the output checker.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from hansa.core.privacy.claim import DPClaim
from hansa.core.privacy.strength import MAX_STRONG_EPSILON
from hansa.deployment.machine.policy import Policy
from hansa.deployment.machine.policy.noise_checks import replaces_output_checker
from hansa.deployment.wire.plan_summary import PlanSummary
from hansa.errors import PolicyRefused


def check_noise_for_persons(policy: Policy, plan: PlanSummary, claims: Sequence[DPClaim], most_rows: int) -> None:
    """Check that noise which replaces ``min_rows`` also protects a person with ``most_rows`` rows.

    Raises:
        PolicyRefused: it does not. The message depends on the rows, so only the owner may see it.
    """
    if most_rows <= 1 or policy.min_rows <= 1 or not replaces_output_checker(policy, plan, claims):
        return

    # A claim for a whole site covers all rows of a person there.
    for claim in claims:
        if claim.unit != "example" or claim.epsilon is None:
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
