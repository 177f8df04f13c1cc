"""How the findings of the policy's checks become a refusal."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import NoReturn, TypeAlias

from hansa.deployment.guard.policy.table import Policy
from hansa.deployment.wire.reasons import Obstacle, Obstacles, PolicyViolation, split_refusal
from hansa.errors import ConfigError, PolicyRefused, hide_url_secrets

Violations: TypeAlias = Iterator[tuple[str, str]]
"""Violated settings, each with a reason that continues a sentence which begins with the setting's name.

That is why many reasons start with ``=`` and the setting's value. A reason ends with the change that removes it.
"""


def cite(policy: Policy, setting: str, reason: str) -> PolicyViolation:
    """Return the violation of a setting, with its line."""
    return PolicyViolation(policy.lines.place(f"policy.{setting}"), setting, hide_url_secrets(reason))


def refuse(policy: Policy, setting: str, reason: str) -> NoReturn:
    """Raise ``PolicyRefused`` for one setting."""
    raise PolicyRefused.from_code(cite(policy, setting, reason))


def refuse_if_any(obstacles: Iterable[Obstacle]) -> None:
    """Raise one ``PolicyRefused`` for all obstacles. A single one keeps its own code."""
    distinct = tuple(dict.fromkeys(obstacles))
    if distinct:
        raise PolicyRefused.from_code(Obstacles(distinct) if len(distinct) > 1 else distinct[0])


@contextmanager
def collect_into(obstacles: list[Obstacle]) -> Iterator[None]:
    """Add a refusal that the block raises to ``obstacles``, so that the checks after it still run."""
    try:
        yield
    except (PolicyRefused, ConfigError) as error:
        obstacles += split_refusal(error.code, str(error))
