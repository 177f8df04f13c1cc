"""The optional ``[deployment]`` table of a plan file: which parties to invite, and where each role runs."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from math import isfinite
from typing import final

from hansa.core.terms import PartyCount
from hansa.errors import ConfigError


@final
@dataclass(frozen=True)
class Placement:
    """The placement of one role's parties: ``host = { nodes = ["telecom", "bank-b"], data = "accounts" }``.

    Args:
        nodes: the nodes that host them.
        data: the dataset name that these nodes bind; defaults to the table's ``data``.
    """

    nodes: tuple[str, ...] = ()
    data: str = ""


@final
@dataclass(frozen=True)
class Deployment:
    """The placement of a plan on a federation. It is not part of the plan digest that the parties agree to.

    Args:
        data: the dataset name that the nodes bind; defaults to the plan's name, or to a fleet's population.
        parties: the nodes to invite; all nodes if empty.
        min_parties: the minimum number that must accept; 0 requires all invited parties.
        server: the machine for the role without data: ``"hub"`` or a node's name. A driver never runs on the hub, and
            defaults to the submitter's machine.
        join_timeout: seconds that the nodes have to answer; 0 uses the hub's limit.
        roles: placements of individual roles. A single-party role that owns data has no default and must be listed.
        require_same_classes: whether sites that seem to code the outcome differently stop the run, also in a simulation.
            It is true by default in a horizontal training.

    Raises:
        ConfigError: ``min_parties`` or ``join_timeout`` is out of range.
    """

    data: str = ""
    parties: tuple[str, ...] = ()
    min_parties: PartyCount = 0
    server: str = "hub"
    join_timeout: float = 0.0
    roles: Mapping[str, Placement] = field(default_factory=dict)
    require_same_classes: bool = field(default=False, kw_only=True)

    def __post_init__(self) -> None:
        if self.min_parties < 0:
            raise ConfigError(f"deployment: min_parties must be positive, or 0 for all parties, not {self.min_parties}")
        if not (isfinite(self.join_timeout) and self.join_timeout >= 0):
            raise ConfigError(
                f"deployment: join_timeout must be a positive number of seconds, or 0 for the hub's limit, not {self.join_timeout}"
            )
