"""The choice of whether and how a simulation emulates its secure sums.

Both emulations give the real protocol's integer sums, and hence its models:

- ``"direct"`` replaces the protocol by one plaintext message per client. It is exact only where the protocol's further
  messages could change nothing, so that it is known after the first phase who is in the sum.
- ``"phases"`` sends all of SecAgg's messages, with their real sizes, but with placeholders for shares and without masks.
  Each message then meets the same faults and delays as in the real protocol, and the same clients drop out.

The message that carries a protocol's protected input declares what is possible: its class has the attribute
``plaintext_form``, the class of the direct emulation's message, and may set ``has_emulated_phases``.
"""

from __future__ import annotations

import warnings
from collections.abc import Mapping
from dataclasses import replace
from typing import Final

from hansa.core.capabilities import get_stage_facts
from hansa.core.message import Message
from hansa.core.party import SecureSumEmulation
from hansa.core.pipeline import stages
from hansa.core.privacy.construction import PAILLIER_SUM
from hansa.core.protocol import Role, get_protocol_facts
from hansa.errors import ConfigError
from hansa.plan import Plan
from hansa.simulation.engine.network import Devices, FaultPlan
from hansa.simulation.settings import Simulation

_MIN_SLOW_COHORT: Final = 50
"""From this cohort size on, the cryptography of a secure sum usually takes a simulation longer than the training."""


def choose_emulation(plan: Plan, settings: Simulation) -> SecureSumEmulation | None:
    """Return how the run emulates its secure sums, or None if it does not. Warn if the setting has no effect.

    Raises:
        ConfigError: an emulation would falsify a result of this run.
    """
    if not (settings.emulate_secure_sums or emulates_by_default(plan, settings)):
        return None

    roles = plan.protocol.roles(plan.learner, plan.aggregation)
    aggregators = [role for role in roles.values() if _list_protected_inputs(role)]
    if not aggregators:
        warnings.warn(
            "[simulation] emulate_secure_sums has no effect, because the plan has no secure_sum, secure_groups,"
            " two_server_sum, encrypted_sum or verifiable_sum",
            stacklevel=3,
        )
        return None

    if settings.record:
        raise ConfigError(
            "[simulation] record cannot be combined with emulate_secure_sums: the recorded views would hold plaintext"
            " instead of the protocol's messages, and an audit or an attack on them would be false; remove one of the two"
        )

    obstacle = _find_obstacle_to_direct(plan, settings, aggregators)
    if not obstacle:
        return "direct"

    kinds = [kind for role in aggregators for kind in _list_protected_inputs(role)]
    if not all(getattr(kind, "has_emulated_phases", False) for kind in kinds):
        raise ConfigError(
            f"[simulation] with {obstacle}, emulate_secure_sums supports only secure_sum and secure_groups, because the"
            " result then depends on every message of the protocol; remove emulate_secure_sums, or use secure_sum"
        )
    return "phases"


def emulates_by_default(plan: Plan, settings: Simulation) -> bool:
    """Return whether a run emulates unasked. A plan that names its secure sum may be meant to try it, and gets the real one."""
    has_default_secure_sum = bool(plan.has_default_aggregation) and plan.get_original("aggregation").is_secure
    return has_default_secure_sum and settings.emulate_secure_sums is None and not settings.record


def suggest_emulation(plan: Plan, parties: int) -> str:
    """Return the advice for a run of ``parties`` that does not emulate its secure sums; empty if it would gain little."""
    if all(get_stage_facts(stage).make_plaintext_input is None for stage in stages(plan.aggregation)):
        return ""

    cohort = min(plan.protocol.terms().cohort or parties, parties)
    if PAILLIER_SUM in plan.constructions:
        cause = "Paillier encryption is slow"
    elif cohort >= _MIN_SLOW_COHORT:
        cause = f"the cryptography of secure aggregation is slow with {cohort:,} parties in a round"
    else:
        return ""
    return f"{cause}; the simulation setting emulate_secure_sums gives the identical result without it"


def accept_plaintext(roles: Mapping[str, Role]) -> dict[str, Role]:
    """Return the roles, in which each aggregator of a secure sum also accepts the direct emulation's message."""
    extended = {}
    for name, role in roles.items():
        plaintext = {vars(kind)["plaintext_form"]: role.receives[kind] for kind in _list_protected_inputs(role)}
        extended[name] = replace(role, receives={**role.receives, **plaintext})
    return extended


def _list_protected_inputs(role: Role) -> list[type[Message]]:
    """Return the message classes in which a role receives the inputs to secure sums that can be emulated."""
    return [kind for kind in role.receives if "plaintext_form" in vars(kind)]


def _find_obstacle_to_direct(plan: Plan, settings: Simulation, aggregators: list[Role]) -> str:
    """Name what makes the run depend on the number or the timing of the protocol's messages; empty if nothing does."""
    if settings.faults != FaultPlan() or settings.devices != Devices():
        return "faults or devices"

    # The parties' secrets, and with them their rounding and noise, depend on the order in which their programs start.
    # The length of a sum can change that order if other programs run meanwhile.
    if get_protocol_facts(plan.protocol).over_selection > 1:
        return "over_selection"
    if plan.protocol.driver:
        return "a driver"
    if len(aggregators) > 1 or aggregators[0].multi_party:
        return "several aggregators"
    return ""
