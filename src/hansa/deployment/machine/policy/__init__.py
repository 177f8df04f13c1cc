"""Node and hub policies: the ``[policy]`` table, its rules per dataset and submitter, and the checks of a run."""

from hansa.deployment.machine.policy.checks import (
    RunRequest,
    check,
    check_lazy_batches,
    check_local_data,
    check_peers,
    check_privacy,
    check_question,
)
from hansa.deployment.machine.policy.rules import Required, Rule
from hansa.deployment.machine.policy.table import (
    ANY,
    HUB,
    PARTY,
    HubPolicy,
    Policy,
    describe_unbound,
    find_empty_allowlists,
    importable,
    submitter_name,
)

__all__ = [
    "ANY", "HUB", "PARTY", "HubPolicy", "Policy", "Required", "Rule", "RunRequest", "check", "check_lazy_batches",
    "check_local_data", "check_peers", "check_privacy", "check_question", "describe_unbound",
    "find_empty_allowlists", "importable", "submitter_name",
]  # fmt: skip
