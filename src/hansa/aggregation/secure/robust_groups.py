"""Byzantine-robust secure aggregation: SecAgg within fixed groups, and a robust rule across the group means.

Secure aggregation hides individual updates, so a robust rule cannot compare them. Here each group runs its own SecAgg
instance, and the server applies the rule to the group means. A Byzantine client can corrupt only its own group's mean.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Any, ClassVar, Final, final

from msgspec.structs import replace

from hansa.aggregation.robust.round_context import RuleContext
from hansa.aggregation.robust.rule import Tolerant, medians
from hansa.aggregation.robust.vectors import Vectors
from hansa.aggregation.secure.groups import per_group, split_role, split_roster
from hansa.aggregation.secure.messages import SESSION_MESSAGES
from hansa.aggregation.secure.plaintext_input import PlaintextInput
from hansa.aggregation.secure.secagg import SecureSum
from hansa.aggregation.secure.secure_sum_base import (
    NORM_TOLERANCE,
    WEIGHT_WORD,
    ClientInbox,
    ExcusedFromRound,
    ServerRound,
    encode_weight,
)
from hansa.config.settings import coerce_fields
from hansa.core.capabilities import Requirements, StageFacts
from hansa.core.message import Message
from hansa.core.party import Party
from hansa.core.pipeline import Adaptive, Stage
from hansa.core.privacy.threat_model import ThreatModel
from hansa.core.protocol import NOTHING, Aggregation, Collected, CollectRequest, RoundContext, StageState
from hansa.core.rng import Key
from hansa.core.terms import Terms
from hansa.core.update import Bounded, Mean, Update
from hansa.crypto.secagg.thresholds import MIN_CLIENTS
from hansa.errors import ConfigError, QuorumNotReached

THREAT_MODEL: Final = ThreatModel(
    "It holds within each group, where the server may collude with up to a fraction ``max_colluding_fraction`` of the planned group"
    " size, cohort / groups (at least one client). The server learns each group's sum, which reveals more about a"
    " client than the overall sum does, and differencing attacks across rounds still apply. The groups are determined"
    " by the names of all clients. No party chooses them during a run, and they are the same in every round and every"
    " run with the same clients; changing groups would reveal individual updates even to a semi-honest server. An"
    " operator who enrolls colluding clients under chosen names can place them in one group. As many clients as the"
    " rule tolerates may send any vector in the fixed-point range. The run's owner receives a score per group.",
    extends="hansa.aggregation.secure.secagg",
)


@final
@dataclass(frozen=True)
class SecureGroups(Stage, Aggregation[Bounded, Mean[Update]]):
    """A robust rule over group means, each computed by secure aggregation. See :func:`secure_groups`."""

    rule: Tolerant[Any]
    groups: int
    min_group_size: int = 5
    max_colluding_fraction: float = 0.2
    bits: int = 32

    called: ClassVar[str] = "secure_groups"
    ordering_hint: ClassVar[str] = (
        "the server cannot check an update that it does not see, so each must be clipped first"
    )
    noise_hint: ClassVar[str] = (
        "the server sees each group's sum, so every group would need the noise that one sum of all clients needs"
    )
    effect: ClassVar[str] = (
        "secure aggregation within {groups} fixed groups: the server learns the mean of each group, of at least {min_group_size}"
        " clients, and no individual update, even if {max_colluding_fraction:.0%} of the planned group size, cohort / groups (at least one"
        " client), collude with it in each group. {rule} aggregates these means. One Byzantine update corrupts its"
        " group's mean, so byzantine is the number of Byzantine updates tolerated"
    )

    def __post_init__(self) -> None:
        coerce_fields(self)
        if not isinstance(self.rule, Tolerant):
            raise ConfigError(
                "secure_groups: rule must tolerate a stated number of Byzantine clients, as trimmed_mean does"
            )
        if self.min_group_size < MIN_CLIENTS:
            raise ConfigError(
                f"secure_groups: min_group_size must be at least {MIN_CLIENTS}, not {self.min_group_size}: a smaller group reveals"
                " individual updates"
            )

        byzantine = self.rule.count_byzantine(self.groups)
        min_groups = max(1, self.rule.count_min_updates(byzantine))
        if self.groups < min_groups:
            raise ConfigError(
                f"secure_groups: {self.rule.called} needs {min_groups} groups to tolerate"
                f" {byzantine} Byzantine ones, not {self.groups}; lower its 'byzantine', or raise 'groups'"
            )

        try:
            _ = self._secagg  # building it validates the settings that it takes
        except ConfigError as error:
            raise ConfigError(str(error).replace(SecureSum.called, "secure_groups", 1)) from None

    @cached_property
    def _secagg(self) -> SecureSum[Bounded]:
        """The secure sum that each group runs."""
        return SecureSum(self.max_colluding_fraction, self.bits)

    @property
    def messages(self) -> tuple[type[Message], ...]:
        """The message classes that the clients send to the aggregator."""
        return tuple(kind for kind in self._secagg.messages if kind not in SESSION_MESSAGES)

    @property
    def answers(self) -> tuple[type[Message], ...]:
        """The message classes that the aggregator sends to the clients."""
        return tuple(kind for kind in self._secagg.answers if kind not in SESSION_MESSAGES)

    @property
    def is_secure(self) -> bool:
        """Whether this is secure aggregation."""
        return True

    @property
    def needs_synchronous_rounds(self) -> bool:
        """Whether all updates must come from one synchronous round."""
        return True

    @property
    def signed(self) -> bool:
        """Whether the clients verify each other's signatures."""
        return True

    def requirements(self) -> Requirements:
        return self.rule.requirements()

    def facts(self) -> StageFacts:
        return dataclasses.replace(
            super().facts(),
            min_parties=self.min_parties,
            rejects_noise=self.noise_hint,
            make_plaintext_input=self.make_plaintext_input,
            describe_rounding=self.describe_rounding,
        )

    def honest(self, contributions: int) -> int:
        """Return the minimum number of honest clients in a sum. The server sees each group's, so the smallest counts."""
        return self._secagg.honest(self.min_group_size)

    def count_honest(self, context: RoundContext) -> int:
        """Return the minimum number of honest clients in this round's sum."""
        group_context = replace(per_group(context, self.groups), quorum=self.min_group_size)
        return self._secagg.count_honest(group_context)

    @property
    def group_size(self) -> int:
        return self.min_group_size

    def check(self, terms: Terms, *, before: Sequence[Any] = ()) -> None:
        """Check that the clip norm is fixed, and that the plan's cohort fills all groups."""
        if any(isinstance(stage, Adaptive) for stage in before):
            raise ConfigError("secure_groups cannot follow adaptive clipping; use clip with a fixed bound")

        cohort = terms.cohort if terms.named is None else len(terms.named)
        if cohort is None:
            return  # admit checks the number of parties
        if cohort < self.groups * self.min_group_size:
            raise ConfigError(
                f"secure_groups: a cohort of {cohort} is too small for {self.groups} groups of {self.min_group_size};"
                f" lower 'groups' to {cohort // self.min_group_size} or less, or raise the cohort"
            )

        group_size = math.ceil(cohort / self.groups)
        self._secagg.check(replace(terms, cohort=group_size, named=None), before=before)

    @property
    def min_parties(self) -> int:
        """The number of parties that fill all groups."""
        return self.groups * self.min_group_size

    def admit(self, parties: Sequence[str]) -> None:
        if len(parties) < self.min_parties:
            raise ConfigError(
                f"secure_groups needs at least {self.min_parties} parties for {self.groups} groups of {self.min_group_size}, and"
                f" the run has {len(parties)}; lower 'groups' or 'min_group_size', or add parties"
            )

    def describe_rounding(self, cohort: int | None, before: Sequence[Any]) -> str:
        """Return the bound on the rounding error of a group's mean, which holds even if one group has all parties."""
        return self._secagg.describe_rounding(cohort, before)

    async def contribute(
        self, me: Party, to: str, context: RoundContext, value: Bounded, state: StageState
    ) -> StageState:
        """Run a client's side of SecAgg, with the other clients of its fixed group."""
        if self._secagg.is_emulated_directly(me):
            return await self._secagg.contribute(me, to, context, value, state)

        local_group = next(group for group in split_role(me, me.name, self.groups) if me.name in group)
        with suppress(ExcusedFromRound):
            inbox = ClientInbox(me, to, context)
            group_context = per_group(context, self.groups)
            await self._secagg.join(me, inbox, group_context, value, least=self.min_group_size, group=local_group)

        return NOTHING

    def make_plaintext_input(
        self, context: RoundContext, value: Bounded, secret: Callable[[str, int], bytes]
    ) -> PlaintextInput:
        """Return a client's only message in a simulation that emulates the groups' sums directly."""
        return self._secagg.make_plaintext_input(context, value, secret)

    async def collect(self, me: Party, request: CollectRequest, state: StageState) -> Collected[Mean[Update]]:
        """Run the server's side of one round."""
        # `still` means that the running statistics are constant or stay local, so that they are 0 in every update.
        has_changing_statistics = request.statistics > 0 and request.occasion is not None and not request.occasion.still
        if has_changing_statistics:
            raise ConfigError("secure_groups: clipping does not bound the model's running statistics; keep them local")
        return await self._secagg.collected(me, request, self._aggregate_groups, grouped=True)

    async def _aggregate_groups(self, steps: ServerRound) -> Collected[Mean[Update]]:
        """Run SecAgg's server in each group, then apply the robust rule to the group means."""
        me = steps.me
        request = steps.request
        means = await self._compute_group_means(steps)

        byzantine = self.rule.count_byzantine(len(means))
        min_groups = self.rule.count_min_updates(byzantine)
        if len(means) < max(1, min_groups):
            raise QuorumNotReached(
                f"{self.rule.called} needs {min_groups} groups to tolerate {byzantine} Byzantine ones; {len(means)} remain",
                party=me.name,
                round=steps.round,
                remedy="raise the deadline, or lower 'groups'",
            )

        members = [name for names in means for name in names]
        steps.require(members, request.quorum)

        # Record what the server has learnt: each group's mean, weighted by its size.
        if request.seen is not None:
            for names, mean in means.items():
                request.seen[names] = (mean.delta, float(len(names)))

        # The rule sees each group as one party, named by its index. A group's verdict applies to all its clients.
        group_names = [str(index) for index in range(len(means))]
        key = Key.of_secret(me.secret("robust", steps.round))
        rule_context = RuleContext(parties=group_names, n_byzantine=byzantine, key=key, memory=NOTHING)
        vectors = Vectors([mean.delta for mean in means.values()])
        combined, verdicts = await me.compute(self.rule.judged, vectors, rule_context, ())
        client_verdicts = {name: verdict for names, verdict in zip(means, verdicts, strict=True) for name in names}

        scalars = medians([mean.scalars for mean in means.values()])
        value: Mean[Update] = Mean(combined.delta, weight=float(len(members)), count=len(members), scalars=scalars)
        return Collected(value, members, steps.refused, verdicts=client_verdicts, notes=steps.notes)

    async def _compute_group_means(self, steps: ServerRound) -> dict[tuple[str, ...], Mean[Bounded]]:
        """Return each group's mean by its members. A group whose sum proves that a member cheated is rejected."""
        partition = partial(split_roster, steps.me, self.groups)
        sums = await self._secagg.sums(steps, partition, self.min_group_size, groups=self.groups)

        means = {}
        for names, total, max_summands in sums:
            # The groups weight their clients uniformly, so every honest client sends the weight 1.
            expected_weight = len(names) * encode_weight(1.0, max_summands)
            if int(total.words[WEIGHT_WORD]) != expected_weight:
                steps.refused |= dict.fromkeys(names, "a client in its group sent a wrong weight")
                continue

            # By convexity, a mean of clipped updates is within the clip norm.
            mean = self._secagg.mean(steps, [(total, max_summands)], len(names))
            if mean.bound is not None:
                norm = Vectors([mean.delta]).norms[0]
                if not norm <= mean.bound * (1 + NORM_TOLERANCE):  # NaN fails this test too.
                    steps.refused |= dict.fromkeys(names, "a client in its group exceeded the plan's clip norm")
                    continue

            means[tuple(names)] = mean

        return means


def secure_groups(
    rule: Aggregation[Any, Mean[Update]],
    groups: int,
    *,
    min_group_size: int = 5,
    max_colluding_fraction: float = 0.2,
    bits: int = 32,
) -> Aggregation[Bounded, Mean[Update]]:
    """Apply a Byzantine-robust rule to group means, each computed by secure aggregation.

    *Guarantees*:

    - The server learns only each group's mean, with the guarantees of :func:`~hansa.aggregation.secure_sum` per group.
      A client rejects a sum of fewer than ``min_group_size`` clients, or one that includes a client of another group.
    - Up to ``byzantine`` Byzantine updates, however they are spread, affect the rule like that many Byzantine inputs. A
      group whose clients drop out or send malformed messages is excluded, and the round continues while the rule has
      enough groups and they hold the plan's quorum. One Byzantine client can cause this on purpose, so rounds can abort
      unless ``byzantine`` groups can be spared.

    Smaller groups tolerate more Byzantine updates but reveal more about each client. With 25 clients, 5 groups of 5
    tolerate 2 with ``trimmed_mean(2)``, and 8 groups of 3 tolerate 3.

    Args:
        rule: a rule with a ``byzantine`` setting, such as :func:`trimmed_mean`; the setting counts corrupted groups.
        groups: the number of groups. A round needs ``groups * min_group_size`` clients plus a margin: 50% more with client
            sampling, which fills the groups unevenly.
        min_group_size: the minimum number of clients in a group's sum, 3 or more.
        max_colluding_fraction: the fraction of the planned group size, cohort / groups, that may collude with the server; at least one
            client.
        bits: the bits sent per coordinate: 16, 24 or 32.

    Raises:
        ConfigError: there are too few groups for the rule, or a setting is out of range.

    >>> import hansa as hs
    >>> pipeline = hs.clip(1.0) | hs.secure_groups(hs.trimmed_mean(2), groups=5)
    """
    return SecureGroups(rule, groups, min_group_size, max_colluding_fraction, bits)  # type: ignore[arg-type]  # checked there
