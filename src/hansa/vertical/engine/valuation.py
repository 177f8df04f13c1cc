"""Valuation by retraining for the hosts of a vertical protocol; see :mod:`hansa.incentives.retraining`.

Scores are comparable only on the same rows, so all trainings use the alignment of the first, and no further intersection
is revealed. A host outside the coalition takes part with constant features. The empty coalition is the guest's own
model, so the hosts' values add up to what the joint model gains over it.

Payouts divide a whole budget in proportion to the values, however small these are. A gain that may be chance must
therefore count as none: unless the paired interval shows that the model of all hosts is better, the guest would keep its
own, and every coalition of that seed gets that model's score.

The scores leave the guest, so they pass its output checker. Label DP costs nothing more, because every training of a run,
the guest's own included, uses the same randomized labels; see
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
from hansa.core.protocol import OBSERVER, Aggregation, Progress, Protocol, Role
from hansa.core.protocol.coalitions import Coalitions
from hansa.errors import ConfigError
from hansa.incentives.retraining import Game, Retraining
from hansa.vertical.engine.aligned_labels import randomize_aligned_labels
from hansa.vertical.engine.aligned_rows import Aligned, Alignment
from hansa.vertical.engine.metrics import check_guest_metrics
from hansa.vertical.engine.own_model import OwnFit, OwnModel
from hansa.vertical.engine.own_rows import OwnRows
from hansa.vertical.engine.training_schema import TrainedOn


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
        if self.attribution is not None and not self.attribution.retrains:
            raise ConfigError(
                'attribution: a vertical run has no updates to score in a round; set method = "retraining"'
            )
        return self

    def add_valuation(self, roles: Mapping[str, Role]) -> Mapping[str, Role]:
        """Return the protocol's roles with the valuation, if it has one."""
        if self.attribution is None:
            return roles

        own_model = self.facts().vertical.own_model
        assert isinstance(own_model, OwnModel)
        return Retraining(
            game=_VerticalGame(roles, own_model),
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
    caveat: ClassVar[str] = "hosts earn nothing unless the test rows show a clear gain over the guest's own model"

    roles: Mapping[str, Role]
    own_model: OwnModel

    @property
    def shared_kind(self) -> type[Message]:
        return Alignment

    async def train(self, me: NestedParty, role: str, members: Sequence[str], shared: Any) -> None:
        self.prepare_final(me, shared)
        if role == self.players and me.name not in members:
            me.data = _blank_features(me.data)

        part = None
        if members:
            part = await self.roles[role].program(me)

        if role == self.judge and not members:
            await _report_instead(me, await self._train_alone(me, shared))
        elif role == self.judge and len(members) == len(me.roster[self.players]):
            own = await self._train_alone(me, self.extract_shared(part))
            if self._may_be_no_better(own, part):
                await _report_instead(me, own)

    def limit_score(self, score: float, earlier: Sequence[float]) -> float:
        if len(earlier) < 2:
            return score
        with_all_hosts, alone = earlier[:2]
        return score if with_all_hosts > alone else alone

    async def _train_alone(self, me: NestedParty, alignment: Alignment) -> OwnFit:
        """Train the guest's own model on the labels that the run may use.

        Raises:
            ConfigError: the run holds out no rows.
        """
        settings = self.own_model.protocol
        if alignment.count_training_rows(settings.test) == alignment.common:
            raise ConfigError("attribution: no metric scores the coalitions' models without test rows; raise test")

        aligned = Aligned(alignment, me.data.train)
        aligned = await randomize_aligned_labels(me, aligned, settings.label_epsilon, self.own_model.min_classes)
        rows = OwnRows.of(me.data, TrainedOn.of(me), alignment, settings.test, aligned.own.y)
        return await me.compute(self.own_model.fit, rows, me.name, me.rng(self.own_model.rng_label))

    def _may_be_no_better(self, own: OwnFit, part: Any) -> bool:
        """Return whether the paired comparison fails to show a gain. Where there is none, the scores alone decide."""
        if self.own_model.get_joint_predictions(part) is None:
            return False
        paired = self.own_model.compare(own, part).paired
        return paired is not None and paired.verdict != "better"

    def extract_shared(self, state: Any) -> Alignment:
        # A protocol saves either the party's own state, or a record that holds it as `own`.
        party_state = getattr(state, "own", state)
        alignment: Alignment = party_state.alignment
        return alignment

    def prepare_final(self, me: NestedParty, shared: Any) -> None:
        if shared is not None:
            me.inputs = {**me.inputs, "alignment": shared}


async def _report_instead(me: NestedParty, own: OwnFit) -> None:
    """Report the metrics of the guest's own model, which replace those that the coalition has reported."""
    metrics = {f"test_{name}": value for name, value in own.metrics.items()}
    await me.send(OBSERVER, Progress(0, check_guest_metrics(me, metrics, own.test.rows, own.test.y)))


def _blank_features(shard: Shard) -> Shard:
    """Return a host's data with zeros for all features. No gap is filled again, which would show where it was."""
    table = shard.train
    blank = Examples(np.zeros_like(table.x), ids=table.ids, persons=table.persons)

    dataset = shard.dataset
    if dataset is not None:
        dataset = replace(dataset, raw=replace(dataset.raw, imputed={}))
    return structs.replace(shard, train=blank, dataset=dataset)
