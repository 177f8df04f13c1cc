"""The parts of a plan that the defaults depend on and fill in."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, final

from hansa.config import schema
from hansa.core.learner import Learner
from hansa.core.protocol import Aggregation, Protocol, ProtocolFacts, get_protocol_facts
from hansa.plan.data_spec import DataSpec
from hansa.plan.defaults.implied_parts import NoLearner


@final
@dataclass(frozen=True, kw_only=True)
class PlanDraft:
    """A plan before its parts are checked and adapted to each other. The fields are those of :class:`~hansa.plan.Plan`.

    Not every protocol or budget has every setting. A condition may therefore read one such as ``propose_trees`` only if its
    row, or the condition itself, has first made sure that the plan has the class which declares it.
    """

    protocol: Protocol
    aggregation: Aggregation[Any, Any]
    learner: Learner = field(default_factory=NoLearner)
    privacy: Any = None
    data: DataSpec | None = None
    code: str | Path = ""
    inputs: Mapping[str, str] = field(default_factory=dict)
    target: str = ""
    targets: Sequence[str] = ()
    features: Sequence[str] = ()
    variables: Mapping[str, Any] = field(default_factory=dict)
    embeddings: Mapping[str, str] = field(default_factory=dict)
    preparation: Mapping[str, Any] = field(default_factory=dict)
    codebook: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    learned_codebook: Mapping[str, Any] | None = None
    checkpoints: Mapping[str, str] = field(default_factory=dict)
    embed_whole: bool | None = None
    require_same_classes: bool = False

    @staticmethod
    def from_fields(fields: Mapping[str, Any]) -> PlanDraft:
        """Return the draft of a plan with these arguments."""
        names = {declared.name for declared in dataclasses.fields(PlanDraft)}
        return PlanDraft(**{name: value for name, value in fields.items() if name in names})

    @property
    def protocol_name(self) -> str:
        """The protocol's name in a plan file."""
        return schema.display_name(type(self.protocol))

    @property
    def facts(self) -> ProtocolFacts:
        """What the protocol declares about itself."""
        return get_protocol_facts(self.protocol)

    def get_protocol_setting(self, name: str) -> Any:
        """Return a setting that the protocol's own class declares."""
        return getattr(self.protocol, name)
