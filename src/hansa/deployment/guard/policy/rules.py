"""Policy rules: ``[[policy.rules]]`` tables that grant datasets to submitters, each on its own terms."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, fields
from typing import Annotated, Any, Final, Literal, final

from hansa.config import schema
from hansa.config.aliases import accepts_former_spellings
from hansa.config.registry import ANY
from hansa.config.spellings import renames_of
from hansa.core.disclosure import DisclosureRules
from hansa.core.privacy.construction import KeyLevel
from hansa.errors import ConfigError

NODE_WIDE: Final = frozenset(
    {
        "max_epsilon",
        "max_delta",
        "check_every_delta",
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
@accepts_former_spellings
@dataclass(frozen=True)
class Required:
    """A stage that the aggregation must contain, with bounds on its settings.

    Args:
        stage: its registered name, such as ``"clip"``.
        min, max: inclusive lower and upper bounds by setting name, such as ``max = { clip_norm = 10.0 }``.
    """

    stage: str
    min: Mapping[str, float] = field(default_factory=dict)
    max: Mapping[str, float] = field(default_factory=dict)


@final
@accepts_former_spellings
@dataclass(frozen=True, kw_only=True)
class PolicyRule:
    """A grant of datasets to submitters. Each setting that it gives replaces that of ``[policy]`` for their runs.

    Lifetime budgets and trust in the hub are no part of a rule: they hold across all submitters.

    Args:
        submitters, data: the runs to which the rule applies; ``"*"`` matches any name.
        protocols, learners, allowed_imports, aggregators, require_stages, forbid_stages, plan_digests: as in the policy; None inherits.
        min_parties, min_rows, min_intersection, min_quorum, min_batch_size, min_key_level: likewise.
        max_rounds, max_deadline, published_constructions_only, approval, approvers, allowed_models, release: likewise.
        expressions, per_site_output, share_reasons: likewise.
        disclosure: replaces the policy's whole table; a rule that it omits has its safe default.
    """

    submitters: tuple[str, ...]
    data: tuple[str, ...]
    protocols: tuple[str, ...] | None = None
    learners: tuple[str, ...] | None = None
    allowed_imports: tuple[str, ...] | None = None
    aggregators: tuple[str, ...] | None = None
    require_stages: tuple[Annotated[Required, schema.Text(Required)], ...] | None = None
    forbid_stages: tuple[str, ...] | None = None
    plan_digests: tuple[str, ...] | None = None
    min_parties: int | None = None
    min_rows: int | None = None
    min_intersection: int | None = None
    min_quorum: float | None = None
    min_batch_size: int | None = None
    min_key_level: KeyLevel | None = None
    max_rounds: int | None = None
    max_deadline: float | None = None
    published_constructions_only: bool | None = None
    approval: Literal["automatic", "manual"] | None = None
    approvers: Mapping[str, str] | None = None
    allowed_models: tuple[str, ...] | None = None
    disclosure: DisclosureRules | None = None
    release: Literal["automatic", "manual"] | None = None
    expressions: Literal["none", "approved", "any"] | None = None
    share_reasons: bool | None = None
    per_site_output: bool | None = None

    def __post_init__(self) -> None:
        for setting, names in (("submitters", self.submitters), ("data", self.data)):
            if isinstance(names, str) or not names:
                raise ConfigError(f'{setting} must list the names to which the rule applies, or be ["*"]')

    @property
    def overrides(self) -> dict[str, Any]:
        """The settings that the rule gives, by name."""
        names = [renames_of(type(self)).standard(item.name) for item in fields(self)]
        return {name: getattr(self, name) for name in names if getattr(self, name) is not None}

    def matches(self, data: str, submitter: str) -> bool:
        """Return whether the rule applies to a submitter's run on a dataset."""
        return is_listed(data, self.data) and is_listed(submitter, self.submitters)


def is_listed(name: str, allowlist: Sequence[str]) -> bool:
    """Return whether an allowlist has the name or ``"*"``."""
    return name in allowlist or ANY in allowlist
