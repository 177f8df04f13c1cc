"""Policy rules: ``[[policy.rules]]`` tables that grant datasets to submitters, each on its own terms."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, fields
from typing import Annotated, Any, Final, Literal, final

from hansa.config import schema
from hansa.config.registry import ANY
from hansa.core.privacy.construction import KeyLevel
from hansa.errors import ConfigError

NODE_WIDE: Final = frozenset(
    {
        "max_epsilon",
        "max_delta",
        "epsilon_unit",
        "epsilon_adjacency",
        "max_queries",
        "max_rows_per_day",
        "max_label_epsilon",
        "peers",
        "trust_hub",
        "require_attestation",
        "require_witnesses",
    }
)
"""The policy's settings that no rule may replace."""


@final
@dataclass(frozen=True)
class Required:
    """A stage that the aggregation must contain, with bounds on its settings.

    Args:
        stage: its registered name, such as ``"clip"``.
        least, most: inclusive lower and upper bounds by setting name, such as ``most = { bound = 10.0 }``.
    """

    stage: str
    least: Mapping[str, float] = field(default_factory=dict)
    most: Mapping[str, float] = field(default_factory=dict)


@final
@dataclass(frozen=True, kw_only=True)
class Rule:
    """A grant of datasets to submitters. Each setting that it gives replaces that of ``[policy]`` for their runs.

    Lifetime budgets and trust in the hub are no part of a rule: they hold across all submitters.

    Args:
        submitters, data: the runs to which the rule applies; ``"*"`` matches any name.
        protocols, learners, code, servers, require, forbid, digests: as in the policy; None inherits.
        min_parties, min_rows, min_intersection, min_quorum, min_batch_size, min_key_level: likewise.
        max_rounds, max_deadline, published_only, approval, approvers: likewise.
    """

    submitters: tuple[str, ...]
    data: tuple[str, ...]
    protocols: tuple[str, ...] | None = None
    learners: tuple[str, ...] | None = None
    code: tuple[str, ...] | None = None
    servers: tuple[str, ...] | None = None
    require: tuple[Annotated[Required, schema.Text(Required)], ...] | None = None
    forbid: tuple[str, ...] | None = None
    digests: tuple[str, ...] | None = None
    min_parties: int | None = None
    min_rows: int | None = None
    min_intersection: int | None = None
    min_quorum: float | None = None
    min_batch_size: int | None = None
    min_key_level: KeyLevel | None = None
    max_rounds: int | None = None
    max_deadline: float | None = None
    published_only: bool | None = None
    approval: Literal["automatic", "manual"] | None = None
    approvers: Mapping[str, str] | None = None

    def __post_init__(self) -> None:
        for setting, names in (("submitters", self.submitters), ("data", self.data)):
            if isinstance(names, str) or not names:
                raise ConfigError(f'{setting} must list the names to which the rule applies, or be ["*"]')

    @property
    def overrides(self) -> dict[str, Any]:
        """The settings that the rule gives, by name."""
        return {item.name: value for item in fields(self) if (value := getattr(self, item.name)) is not None}

    def matches(self, data: str, submitter: str) -> bool:
        """Return whether the rule applies to a submitter's run on a dataset."""
        return is_listed(data, self.data) and is_listed(submitter, self.submitters)


def is_listed(name: str, allowlist: Sequence[str]) -> bool:
    """Return whether an allowlist has the name or ``"*"``."""
    return name in allowlist or ANY in allowlist
