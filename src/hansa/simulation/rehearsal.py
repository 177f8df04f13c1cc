"""A rehearsal: a simulation whose sites follow the rules of a node, and which ends by naming what those rules cost."""

from __future__ import annotations

from pathlib import Path
from pkgutil import resolve_name
from typing import Protocol

from hansa._installation import install_command
from hansa.config.built_in_entries import OFFLINE_NODE
from hansa.core.disclosure import OutputChecker
from hansa.core.platforms import require_posix
from hansa.errors import ConfigError
from hansa.plan import Plan
from hansa.simulation.settings import Simulation


class Node(Protocol):
    """A node's decisions on one plan. The runtimes do not import each other, so the implementation is found by name."""

    @property
    def checker(self) -> OutputChecker:
        """The output checker that the node gives the plan's runs."""


def open_node(plan: Plan, file: Path | None) -> Node:
    """Return the node that has the settings in ``file``; without one, a new node.

    Raises:
        ConfigError: the file is invalid, or this installation cannot read a node's settings.
    """
    require_posix("checking a node's policy")
    try:
        node: Node = resolve_name(OFFLINE_NODE)(plan, file)
    except ModuleNotFoundError as error:
        if (error.name or "").partition(".")[0] != "cryptography":
            raise
        raise ConfigError(f"checking a node's policy needs cryptography: {install_command(['privacy'])}") from None
    return node


def open_given_node(plan: Plan, settings: Simulation) -> Node | None:
    """Return the node of the setting ``node``, if it is set."""
    if not settings.node:
        return None

    folder = plan.data.folder if plan.data is not None else None
    return open_node(plan, Path(folder or "", Path(settings.node).expanduser()))
