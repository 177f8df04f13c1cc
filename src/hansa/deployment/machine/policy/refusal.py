"""The error with which a check refuses a run under one setting of the policy."""

from __future__ import annotations

from typing import NoReturn

from hansa.deployment.machine.policy.table import Policy
from hansa.deployment.wire.reasons import PolicyViolation
from hansa.errors import PolicyRefused, hide_url_secrets


def refuse(policy: Policy, setting: str, reason: str) -> NoReturn:
    """Raise ``PolicyRefused`` for a setting, citing its line.

    ``reason`` continues a sentence that begins with the setting's name, which is why many reasons start with ``=`` and
    the setting's value.
    """
    location = policy.lines.place(f"policy.{setting}")
    raise PolicyRefused.from_code(PolicyViolation(location, setting, hide_url_secrets(reason)))
