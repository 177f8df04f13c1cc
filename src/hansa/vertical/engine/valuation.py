"""Valuation by retraining for the hosts of a vertical protocol; see :mod:`hansa.incentives.retraining`.

Scores are comparable only on the same rows, so all trainings use the alignment of the first, and no further intersection
is revealed. A host outside the coalition takes part with constant features. The empty coalition is thus the guest alone,
and the hosts' values add up to what their features gain over the guest's own.

Label DP costs nothing more, because every training of a run uses the same randomized labels; see
:func:`~hansa.vertical.engine.aligned_labels.derive_noise_key`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, ClassVar, final

import numpy as np
from msgspec import structs

from hansa.aggregation.attribution import MAX_RETRAINED_PARTIES, Attribution
from hansa.config.schema import SHARED
from hansa.core.examples import Examples, Shard
from hansa.core.learner import Learner
from hansa.core.message import Message
from hansa.core.patterns.nested_party import NestedParty
from hansa.core.protocol import Aggregation, Protocol, Role
from hansa.core.protocol.coalitions import Coalitions
from hansa.errors import ConfigError
from hansa.incentives.retraining import Game, Retraining
from hansa.vertical.engine.aligned_rows import Alignment


@dataclass(frozen=True, kw_only=True)
class ValuesHosts(Protocol):
    """The base class of the vertical protocols that can value their hosts.

    Args:
        attribution: values each host by retraining with the features of each coalition of hosts; None disables it.
    """

    attribution: Attribution | None = field(default=None, metadata={SHARED: True})

    @property
    def coalitions(self) -> Coalitions | None:
        return None if self.attribution is None else self.attribution.coalitions

    def adapt_to(self, learner: Learner, aggregation: Aggregation[Any, Any]) -> Protocol:
        if self.attribution is None:
            return self
        if not (self.attribution.retrains or self.attribution.is_automatic):
            raise ConfigError(
                'attribution: a vertical run has no updates to score in a round; set method = "retraining"'
            )
        return replace(self, attribution=replace(self.attribution, method="retraining"))

    def add_valuation(self, roles: Mapping[str, Role]) -> Mapping[str, Role]:
        """Return the protocol's roles with the valuation, if it has one."""
        if self.attribution is None:
            return roles

        return Retraining(
            game=_VerticalGame(roles),
            coalitions=self.attribution.coalitions,
            max_players=self.attribution.parties or MAX_RETRAINED_PARTIES,
            metric=self.attribution.metric,
            known_metrics={},
            timeout=self.terms().timeout or 0.0,
            roles=roles,
        ).wrap_roles()


@final
@dataclass(frozen=True)
class _VerticalGame(Game):
    """The game of a guest and its hosts. Each training reports its own metrics, on the guest's test rows."""

    judge: ClassVar[str] = "guest"
    players: ClassVar[str] = "host"
    rounds_per_step: ClassVar[int] = 2**48  # the gates of an MPC regression take 2**32 numbers in each epoch

    roles: Mapping[str, Role]

    @property
    def shared_kind(self) -> type[Message]:
        return Alignment

    async def train(self, me: NestedParty, role: str, members: Sequence[str], shared: Any) -> None:
        self.prepare_final(me, shared)
        if role == self.players and me.name not in members:
            me.data = _blank_features(me.data)
        await self.roles[role].program(me)

    def extract_shared(self, state: Any) -> Message | None:
        # A protocol saves either the party's own state, or a record that holds it as `own`.
        party_state = getattr(state, "own", state)
        alignment: Alignment = party_state.alignment
        return alignment

    def prepare_final(self, me: NestedParty, shared: Any) -> None:
        if shared is not None:
            me.inputs = {**me.inputs, "alignment": shared}


def _blank_features(shard: Shard) -> Shard:
    """Return a host's data with zeros for all features. No gap is filled again, which would show where it was."""
    table = shard.train
    blank = Examples(np.zeros_like(table.x), ids=table.ids, persons=table.persons)

    dataset = shard.dataset
    if dataset is not None:
        dataset = replace(dataset, raw=replace(dataset.raw, imputed={}))
    return structs.replace(shard, train=blank, dataset=dataset)
