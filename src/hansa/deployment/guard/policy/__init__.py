"""Node and hub policies: the ``[policy]`` table, its rules per dataset and submitter, and the checks of a run."""

from hansa.deployment.guard.policy.budget_checks import check_privacy as check_privacy
from hansa.deployment.guard.policy.checks import RunRequest as RunRequest
from hansa.deployment.guard.policy.checks import check as check
from hansa.deployment.guard.policy.checks import check_lazy_batches as check_lazy_batches
from hansa.deployment.guard.policy.checks import check_local_data as check_local_data
from hansa.deployment.guard.policy.checks import check_peers as check_peers
from hansa.deployment.guard.policy.checks import list_obstacles as list_obstacles
from hansa.deployment.guard.policy.omissions import describe_unbound as describe_unbound
from hansa.deployment.guard.policy.omissions import find_empty_allowlists as find_empty_allowlists
from hansa.deployment.guard.policy.table import ANY as ANY
from hansa.deployment.guard.policy.table import HUB as HUB
from hansa.deployment.guard.policy.table import PARTY as PARTY
from hansa.deployment.guard.policy.table import HubPolicy as HubPolicy
from hansa.deployment.guard.policy.table import Policy as Policy
from hansa.deployment.guard.policy.table import PolicyRule as PolicyRule
from hansa.deployment.guard.policy.table import Required as Required
from hansa.deployment.guard.policy.table import importable as importable
from hansa.deployment.guard.policy.table import submitter_name as submitter_name
