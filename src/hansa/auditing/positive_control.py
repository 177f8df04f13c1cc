"""The positive control of an audit: the same plan without its DP noise.

How much an attack on a trained model can show depends on the model and the data. If it cannot refute the claim even
for the control, then its failure on the real plan says nothing about the noise.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable
from dataclasses import replace
from functools import reduce
from operator import or_
from typing import Any, Final

from hansa.core.learner import uses_dp_sgd
from hansa.core.pipeline import stages
from hansa.core.privacy.events import Mechanism
from hansa.errors import ConfigError, RunError
from hansa.plan import Plan
from hansa.privacy import AuditResult
from hansa.privacy.dp_sgd import DPSGDConfig, replace_dp_sgd

_NEGLIGIBLE_NOISE: Final = 1e-4
"""The control's noise multiplier in DP-SGD, which must be positive."""


def apply_positive_control(finding: AuditResult, plan: Plan, attack: Callable[[Plan], float]) -> AuditResult:
    """Return the finding with its ceiling lowered to the bound on epsilon that ``attack`` reaches without noise."""
    if finding.verdict == "inconclusive":
        return finding

    try:
        with warnings.catch_warnings(action="ignore"):  # they would concern a plan that the user has not written
            control_epsilon = attack(_remove_noise(plan))
    except (ConfigError, RunError) as error:
        remedy = f"run the mechanism audit, because this plan does not run without noise as a control ({error})"
        return replace(finding, ceiling=finding.epsilon, remedy=remedy)

    return replace(finding, ceiling=max(control_epsilon, finding.epsilon))


def _remove_noise(plan: Plan) -> Plan:
    """Return the plan without its noise and its privacy budget, but with its clipping."""
    learner: Any = plan.learner
    if uses_dp_sgd(plan.learner):
        learner = replace_dp_sgd(learner, DPSGDConfig(_NEGLIGIBLE_NOISE, learner.private.max_grad_norm))

    noiseless_stages: list[Any] = [stage for stage in stages(plan.aggregation) if not isinstance(stage, Mechanism)]
    return replace(plan, learner=learner, aggregation=reduce(or_, noiseless_stages), privacy=None)
