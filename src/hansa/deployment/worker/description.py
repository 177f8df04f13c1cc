"""Describes a plan for the owner process, which judges it by its policy without importing what the plan names."""

from __future__ import annotations

import os
from collections.abc import Collection, Mapping

from msgspec import UNSET

from hansa import plan as plans
from hansa.config import registry
from hansa.core.capabilities import get_learner_facts
from hansa.core.learner import Learner, check_device
from hansa.core.out_of_memory import explain_out_of_memory
from hansa.core.platforms import GPU_GRANTED
from hansa.core.protocol import OWNER, Role, get_protocol_facts
from hansa.core.protocol.role import find_row_dependence
from hansa.data import codebook
from hansa.deployment.wire.plan_summary import summary_of
from hansa.deployment.wire.request_checks import check_integers
from hansa.deployment.wire.worker_messages import (
    MAX_ERROR_CHARS,
    Described,
    RoleSummary,
    Unusable,
)
from hansa.deployment.worker.missing_packages import explain_missing_package
from hansa.deployment.worker.readable_sources import explain_unreadable_sources
from hansa.deployment.worker.result import name_result
from hansa.errors import HansaError
from hansa.plan.plan import format_resolved
from hansa.plan.stated_source import find_stated_source
from hansa.privacy.extra_tensors import find_payload
from hansa.privacy.statement import disclosed, statement


def describe(text: str, code: Collection[str] = ()) -> Described | Unusable:
    """Return the description of the plan in ``text``, or the reason why it cannot be used here.

    Args:
        text: the plan as TOML.
        code: the objects that it may have imported, as for :func:`hansa.config.registry.importing_only`.
    """
    try:
        with registry.importing_only(code):
            plan, _ = plans.parse(text, {})
            if plan.shares:  # a policy could not judge it
                return Unusable(f"{plan.shares[0]} is a share of the parties; 'hansa submit' resolves it to a number")

            if not all(plan.checkpoints.values()):
                return Unusable("[checkpoints] has a model without a digest; 'hansa submit' pins it")

            check_integers(plans.plain(plan))
            roles = plan.protocol.roles(plan.learner, plan.aggregation)
            summary = summary_of(plan)
            waits_for = get_protocol_facts(plan.protocol).waits_for
            privacy_statement = statement(plan)
            payload = find_payload(roles)
            resolved_text = format_resolved(plan)
            stated_source = find_stated_source(plan)
            unreadable_sources = explain_unreadable_sources(plan)
            codebook.read(plan.codebook)  # raises if the codebook is invalid
            accelerators = tuple(name for name in get_learner_facts(plan.learner).list_devices() if name != "cpu")
            device_problem = _find_device_problem(plan.learner) if _needs_gpu(accelerators) else ""
    except Exception as error:
        return make_unusable("plan", error)

    devices = list_anonymous_roles(roles)  # they are not parties of a federation
    return Described(
        plan=resolved_text,
        name=plan.name,
        summary=summary,
        roles={name: _summarize_role(role, devices) for name, role in roles.items() if name not in devices},
        classes={kind.tag: disclosed(kind, plan, payload=payload) for role in roles.values() for kind in role.receives},
        inputs={name: where.removeprefix("run:") for name, where in plan.inputs.items()},
        statement=privacy_statement,
        codebook={column: dict(code) for column, code in plan.codebook.items()},
        stated_source=stated_source or UNSET,
        unreadable_sources=unreadable_sources or UNSET,
        devices=accelerators or UNSET,
        device_problem=device_problem or UNSET,
        row_dependence=find_row_dependence(roles.values()),
        waits_for=UNSET if waits_for == "quorum" else waits_for,
    )


def _needs_gpu(devices: Collection[str]) -> bool:
    """Return whether a learner with these devices must train on a GPU. For ``"auto"``, the node's grant decides."""
    return any(device != "auto" or GPU_GRANTED in os.environ for device in devices)


def _find_device_problem(learner: Learner) -> str:
    """Return why a learner cannot train in this process. That matters only on a machine that has data in the run."""
    try:
        check_device(learner)
    except HansaError as error:
        return str(error)[:MAX_ERROR_CHARS]
    return ""


def make_unusable(subject: str, error: Exception) -> Unusable:
    """Return the answer to a failed request. An error that is not Hansa's own is prefixed with what was being read."""
    error = explain_out_of_memory(error)
    if isinstance(error, ModuleNotFoundError):
        error = explain_missing_package(error)
    reason = str(error) if isinstance(error, HansaError) else f"{subject}: {type(error).__name__}: {error}"
    return Unusable(reason[:MAX_ERROR_CHARS])


def list_anonymous_roles(roles: Mapping[str, Role]) -> set[str]:
    """Return the roles that devices take."""
    return {name for name, role in roles.items() if role.anonymous}


def _summarize_role(role: Role, devices: Collection[str]) -> RoleSummary:
    """Return what the owner process needs to know of a role, under the field names of the wire."""
    return RoleSummary(
        many=role.multi_party,
        starts=role.starts,
        peers=role.peers,
        vouched=tuple(name for name in _list_verifiable_roles(role) if name not in devices),
        owns=role.owns_data,
        apart=role.separate_from,
        holds=name_result(role),
        serves_devices=receives_from(role, devices),
        saves_model=role.saves_model or UNSET,
    )


def receives_from(role: Role, devices: Collection[str]) -> bool:
    """Return whether a role receives a message from one of the roles ``devices``."""
    return any(sender in devices for senders in role.receives.values() for sender in senders)


def _list_verifiable_roles(role: Role) -> tuple[str, ...]:
    """Return the roles whose signatures ``role`` can verify: those that it names for this, and those that send to it."""
    names = list(role.verifies_signatures_of)
    for senders in role.receives.values():
        names.extend(name for name in senders if name != OWNER)
    return tuple(dict.fromkeys(names))
