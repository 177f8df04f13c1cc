"""SecAgg: secure aggregation with pairwise masks and dropout recovery.

The server learns the sum of the clients' updates x_u, but no individual one. A round has five phases:

1. Advertise keys: each client signs two ephemeral X25519 public keys, and the server broadcasts the roster.
2. Share keys: each client deals encrypted Shamir shares of its masking key and of its self-mask seed b_u.
3. Masked input: client u sends y_u = x_u + PRG(b_u) + sum_v +-PRG(s_uv), where s_uv is the key that it agreed with
   client v. The two use opposite signs, so the pairwise masks cancel in the sum.
4. Consistency check: the clients sign the dealer and survivor lists, and verify that enough others signed the same.
5. Unmasking: the clients reveal shares of b_u for each survivor, and of the masking key for each dropout.

A *dealer* is a client that completed phase 2, and a *survivor* one that also completed phase 3. The sum is over the
survivors. The *roster* lists the clients that completed phase 1, with their keys.

Start reading at :meth:`SecureSum.join`, the client's side of these phases, and :meth:`_Server.run`, the server's. A
protocol reaches them through the last stage of its aggregation pipeline::

    client:  contribute -> take_part -> join
    server:  collect -> sum_up -> sums -> _Server.run

The messages have these names:

=====  ======================  ======================
phase  each client sends       the server answers
=====  ======================  ======================
1      ``Keys``                ``KeyRoster``
2      ``Shares``              ``Delivery``
3      ``Masked``              ``Survivors``
4      ``Witnessed``           ``Witnesses``
5      ``Opened``
=====  ======================  ======================

In the code, ``occasion`` is the round's public context, and its ``told`` holds the settings that the server has
broadcast. A *binding* is a hash of that context, which ties keys and signatures to one round and model. To *seal* a
share is to encrypt it for its *holder*. ``graph.witnesses`` is the threshold: how many clients must survive and sign.
An input is masked as two vectors of integers: the ``codes`` are the update in fixed point, and the ``words`` hold a
count of 1, the weight, and further values such as the loss. ``least`` is the fewest clients that a sum may have.

Sources: Bonawitz et al., "Practical Secure Aggregation for Privacy-Preserving Machine Learning", CCS 2017, in the
variant for a malicious server; :mod:`hansa.crypto.secagg.pairwise_masks` cites the sources of the masks.

The remaining paragraphs describe variants, which a first reading can skip.

Phases 2, 4 and 5 and the self masks exist only to recover from dropouts. A sum that fails anyway unless every client
contributes can omit them, and then takes two round trips instead of five. Its context says so, with the entry
``NO_RECOVERY`` in ``told``. No secret is then revealed, so the server learns the sum of the whole roster or nothing. The
choice must not depend on the roster: a client without a self mask would be exposed if its peers shared their masking keys
in another roster. The keys' signatures cover the context, which rules that out.

A sum that needs every party of the role also reuses its keys, and takes one round trip: :mod:`hansa.aggregation.secure.session`.

Above 100 clients, each client masks only with its neighbours in a sparse graph, whose random order is derived from all
keys. An order exposes a client with probability below 2^-60, whichever clients the server reports as dropped. The
server can grind the keys of colluding clients for a favourable order. Each attempt costs about 0.1 s of CPU time and
32 MiB, and must finish before the round's deadline.

A simulation may emulate the protocol (:mod:`hansa.simulation.secure_sums`). If it keeps the phases, it uses
:mod:`hansa.crypto.secagg.placeholders`, and clients verify neither signatures nor lists. The public keys stay real, because they
determine the sparse graph, and with it which dropouts a round survives.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache, partial
from hashlib import blake2b
from typing import Any, ClassVar, Final, Literal, NamedTuple, TypeAlias, final

import numpy as np

from hansa.aggregation.secure.fixed_point import pack_in_place
from hansa.aggregation.secure.groups import per_group, split_role, split_roster
from hansa.aggregation.secure.integer_sum import WORD_BITS, Integers, decode_integers, encode_integers
from hansa.aggregation.secure.messages import (
    Delivery,
    KeyRoster,
    Keys,
    Masked,
    Opened,
    Remasked,
    RenewKeys,
    SessionKey,
    SessionRoster,
    Shares,
    Survivors,
    Witnessed,
    Witnesses,
)
from hansa.aggregation.secure.plaintext_input import ROUNDING_LABEL, PlaintextInput
from hansa.aggregation.secure.plaintext_sum import gather_plaintext
from hansa.aggregation.secure.secure_sum_base import (
    COUNT_WORD,
    ClientInbox,
    EncodedInput,
    M,
    S,
    SecureInput,
    SecureSumBase,
    ServerRound,
    Take,
    check_consistency,
    check_roster,
)
from hansa.aggregation.secure.session import (
    MASKS_REMAIN,
    Encoder,
    SessionServer,
    add_masked,
    contribute_in_session,
    find_session_members,
)
from hansa.aggregation.secure.side_values import get_summed_layout
from hansa.aggregation.secure.streamed_input import can_stream
from hansa.config.schema import ASIDE
from hansa.core.capabilities import ClientWeights, Requirements, StageFacts, WeightHandling
from hansa.core.message import Message, encode
from hansa.core.params import Layout
from hansa.core.party import Party, broadcast, get_secure_sum_emulation
from hansa.core.privacy.threat_model import ThreatModel, ThreatStatement
from hansa.core.protocol import Aggregation, Collected, CollectRequest, Excused, RoundContext, StageState, Withdraw
from hansa.core.stated_settings import records_own_arguments
from hansa.core.tensor import Array, Tensor
from hansa.core.update import UNREACHED_CLIP_NORM, Discretized, Mean
from hansa.crypto.primitives.key_agreement import public_key
from hansa.crypto.secagg import placeholders
from hansa.crypto.secagg.pairwise_masks import (
    MAX_COMPLETE_GRAPH,
    DealtShares,
    MaskingGroup,
    RevealedShares,
    Secrets,
    deal_shares,
    decrypt_shares,
    derive_mask_seeds,
    mask,
    mask_pairwise,
    reveal_shares,
    unmask,
)
from hansa.crypto.secagg.thresholds import MIN_CLIENTS, NO_RECOVERY, min_summands, survivor_threshold
from hansa.errors import ConfigError, RunError, SealError

THREAT_MODEL: Final = ThreatModel(
    statements=(
        ThreatStatement(
            "A malicious server that colludes with as many clients as ``max_colluding_fraction`` allows (at least"
            " one, unless it is 0), whichever roster it sends (:mod:`hansa.crypto.secagg.thresholds`). It learns who"
            " participated and the sum over the honest survivors: more than half of the roster's honest clients, and"
            " at least two.",
            when=lambda run: run.cohort != 2,
        ),
        ThreatStatement(
            "In a sum of two, a malicious server learns only the sum, unless either client colludes with it.",
            when=lambda run: run.component.two_parties,
        ),
        ThreatStatement(
            "A cohort above 2000 is split into groups determined by the clients' names; the server learns each"
            " group's sum, and ``max_colluding_fraction`` then applies per group.",
            when=lambda run: run.cohort is None or run.cohort > MAX_GROUP_SIZE,
        ),
        ThreatStatement(
            "The sparse graph, above 100 clients, assumes that the colluding clients are fixed before the roster.",
            when=lambda run: (
                not run.component.complete_graph and (run.cohort is None or run.cohort > MAX_COMPLETE_GRAPH)
            ),
        ),
        ThreatStatement(
            "A client rejects a sum of fewer clients than the plan's quorum, unless cohorts have no fixed size. The"
            " server may equivocate and may modify, drop or inject messages: the clients then abort, or the masks do"
            " not cancel and the sum is random."
        ),
        ThreatStatement(
            "If the quorum allows, it can split the honest clients into disjoint rosters and learn the sum of each.",
            when=lambda run: run.cohort != 2,
        ),
        ThreatStatement(
            "This assumes that the enrolling operator issued each party its own certificate. Clients do not verify"
            " client sampling. A corrupt client can submit any vector in the fixed-point range undetected, and can"
            " abort a round, but cannot silently corrupt the unmasking. Only differential privacy limits what the sum"
            " itself reveals."
        ),
        ThreatStatement(
            "That includes differencing attacks: a server that sends the same model in two rounds and omits one"
            " client from the second obtains that client's update.",
            when=lambda run: run.cohort != 2,
        ),
        ThreatStatement(
            "Weights by examples reveal their total in each round, and so a client's own count if it misses a round that"
            " the others complete. The larger a client's share of the examples, the closer the sum is to its own update.",
            when=lambda run: not run.component.uniform,
        ),
        ThreatStatement("An eavesdropper who records a round and later breaks X25519 could remove its masks."),
        ThreatStatement(
            "Sums that need every party share their keys for one attempt of a run, so whoever obtains a client's"
            " keys can remove its masks from all of them.",
            when=lambda run: run.cohort is None or run.cohort <= MAX_COMPLETE_GRAPH,
        ),
    ),
)

MAX_GROUP_SIZE: Final = 2000
"""The maximum number of clients in one sum. A larger cohort is split into groups, whose sums the server adds."""
_MAX_SHARED_GRAPHS: Final = 16
"""The number of masking graphs that an emulation caches. Only large groups gain from it, and a round has few of those."""

# Each phase's deadline as a fraction of the round. The first phase includes local training.
_KEYS_END: Final = 0.7
_SHARES_END: Final = 0.78
_MASKED_INPUT_END: Final = 0.86
_CONSISTENCY_END: Final = 0.93
_UNMASKING_END: Final = 1.0

# The domain separation labels of the signatures in phases 1 and 4.
_KEYS_LABEL = "secure-sum/keys/2"
_SURVIVORS_LABEL = "secure-sum/survivors"

_SUM_OF_TWO: Final = (
    "A secure sum of two sites (two_parties) hides their contributions from the server, but not from each other: a site that"
    " sees the sum, or a model or answer computed from it, can subtract its own share. A third site would prevent that."
)

Partition: TypeAlias = Callable[[list[str]], Sequence[list[str]]]
"""A function that divides the clients that advertised keys into groups, each of which gets its own sum."""
_AddMasks: TypeAlias = Callable[[MaskingGroup, str, Secrets, Sequence[str], Sequence[Array]], None]


class GroupSum(NamedTuple):
    """The unmasked sum of one group of clients.

    Args:
        names: the survivors.
        numbers: the sum of their encoded inputs.
        max_summands: the maximum number of summands, which set the fixed-point scale.
    """

    names: Sequence[str]
    numbers: EncodedInput
    max_summands: int


_MAX_ALGORITHM_WEIGHT: Final = 2.0**31
"""The cap on weights if the plan gives none. In 64 bits, a client with one example is still encoded as finely as in 32."""
_UNCLIPPED_RANGE: Final = 64.0
"""The fixed-point range for updates that are not clipped. An update's weight times its norm may then reach 1.4e11."""


@final
@dataclass(frozen=True)
class SecureSum(SecureSumBase[S]):
    """Secure aggregation with pairwise masks (SecAgg). See :func:`secure_sum`.

    Args:
        two_parties: whether the cohort may have only two clients. A run of two sets this in its plan, so that the owners approve
            it, and a server cannot reduce another run to a sum of two.
        follows_algorithm: whether it applies the weights that an algorithm requires, whatever ``weights`` says. The plan sets
            this, and it never appears in a plan file.
    """

    dropout_rate: float = 0.1
    complete_graph: bool = field(default=False, kw_only=True)
    two_parties: bool = field(default=False, kw_only=True)
    follows_algorithm: bool = field(default=False, kw_only=True, compare=False, repr=False, metadata={ASIDE: True})

    called: ClassVar[str] = "secure_sum"
    effect: ClassVar[str] = "secure aggregation: the server learns only the sum of the updates, {collusion} with it"

    def __post_init__(self) -> None:
        SecureSumBase.__post_init__(self)
        if not 0 <= self.dropout_rate < 1 or self.max_colluding_fraction + 2 * self.dropout_rate >= 1:
            raise ConfigError(
                "secure_sum: max_colluding_fraction + 2 * dropout_rate must be below 1, or no threshold gives both privacy and dropout"
                f" recovery; got max_colluding_fraction = {self.max_colluding_fraction} and dropout_rate = {self.dropout_rate}"
            )

    @property
    def can_weight_without_cap(self) -> bool:
        # Such weights take 64 bits, and a user who lowered `bits` wants small messages.
        return self.bits == 32

    @property
    def _has_uncapped_weights(self) -> bool:
        """Whether the clients have the weights of ``mean()``, however large."""
        return self.follows_algorithm or (self.weights == "examples" and self.max_weight is None)

    @property
    def min_parties(self) -> int:
        return 2 if self.two_parties else MIN_CLIENTS

    @property
    def privacy_warnings(self) -> tuple[str, ...]:
        """The privacy warnings that the submitter and the sites' owners should read."""
        return (_SUM_OF_TWO,) if self.two_parties else ()

    @property
    def carries_extras(self) -> bool:
        return True

    @property
    def messages(self) -> tuple[type[Message], ...]:
        """The message classes that the clients send to the aggregator."""
        return (Keys, Shares, Masked, Witnessed, Opened, SessionKey, Remasked, Withdraw)

    @property
    def answers(self) -> tuple[type[Message], ...]:
        """The message classes that the aggregator sends to the clients."""
        return (KeyRoster, Delivery, Survivors, Witnesses, SessionRoster, RenewKeys, Excused)

    def adapt_to_weights(self, weights: ClientWeights | None) -> SecureSum[S]:
        can_follow = self.max_weight is None and self.can_weight_without_cap
        algorithm_needs_weights = weights is not None and weights.is_binding
        return replace(self, follows_algorithm=can_follow and algorithm_needs_weights)

    def requirements(self) -> Requirements:
        if self._has_uncapped_weights:
            return Requirements(weight_handling=WeightHandling("reported"))
        return SecureSumBase.requirements(self)

    def facts(self) -> StageFacts:
        return replace(
            super().facts(),
            allows_two_parties=self.two_parties,
            follows_algorithm=self._has_uncapped_weights,
            privacy_warnings=self.privacy_warnings,
        )

    @property
    def weight_cap(self) -> float | None:
        return _MAX_ALGORITHM_WEIGHT if self._has_uncapped_weights else self.max_weight

    @property
    def side_scale(self) -> float:
        # Uncapped weights are far below the cap, so dividing by it would cost a small loss most of its digits.
        return _MAX_ALGORITHM_WEIGHT if self._has_uncapped_weights else 1.0

    @property
    def code_bits(self) -> int:
        return WORD_BITS if self._has_uncapped_weights else self.bits

    def choose_range(self, clip_norm: float) -> float:
        # Uncapped weights are far below the cap, so a small range has room for large updates, and still resolves small ones.
        return _UNCLIPPED_RANGE if self._is_unclipped(clip_norm) else clip_norm

    def _is_unclipped(self, clip_norm: float) -> bool:
        """Return whether the sum has the form of the default one, whose clip norm only stands for no clipping."""
        return clip_norm == UNREACHED_CLIP_NORM and self._has_uncapped_weights

    @property
    def weighting(self) -> str:
        if self._has_uncapped_weights:
            return (
                "the parties have the weights that the algorithm asks for, as with mean(), so the server learns their"
                " total. Without max_weight this takes 64 bits per coordinate"
            )
        return super().weighting

    def summands(self, cohort: int) -> int:
        """Return the maximum number of clients in one sum; a larger cohort is split into groups."""
        return min(cohort, MAX_GROUP_SIZE)

    async def take_part(
        self, me: Party, answers: ClientInbox, occasion: RoundContext, value: SecureInput | Integers
    ) -> None:
        """Run a client's side of one round: with session keys, as one SecAgg instance, or in one of several groups."""
        # A sum that needs every party can reuse the keys of a session.
        members = find_session_members(me, self.min_summands(occasion))
        if members is not None and not _has_noise(value):
            rounding = me.secret(ROUNDING_LABEL, occasion.round)
            layout = get_summed_layout(occasion)
            encoder: Encoder = partial(self._encode_input, value, len(members), occasion.scalars, rounding, layout)
            if can_stream(value, me):
                encoder = partial(self.stream_numbers, value, len(members), occasion.scalars, rounding, layout)

            size = value.values.size if isinstance(value, Integers) else None
            await contribute_in_session(me, answers, occasion, members, encoder, size=size)
            return

        n_groups = _count_groups(occasion.cohort)
        if n_groups == 1:
            await self.join(me, answers, occasion, value, self.min_summands(occasion))
            return

        # A large cohort is split by the clients' names, so each client finds its group without trusting the server.
        group = next(group for group in split_role(me, me.name, n_groups) if me.name in group)
        min_size = _get_min_group_size(occasion, n_groups)
        await self.join(me, answers, per_group(occasion, n_groups), value, least=min_size, group=group)

    def make_plaintext_input(
        self, context: RoundContext, value: SecureInput | Integers, secret: Callable[[str, int], bytes]
    ) -> PlaintextInput:
        if isinstance(value, Integers):
            return PlaintextInput(context.round, Tensor(value.values), "integers")
        return SecureSumBase.make_plaintext_input(self, context, value, secret)

    async def collect(self, me: Party, request: CollectRequest, state: StageState) -> Collected[Mean[S]]:
        grouped = request.occasion is not None and _count_groups(request.occasion.cohort) > 1
        return await self.collected(me, request, self.sum_up, grouped=grouped)

    async def join(
        self,
        me: Party,
        answers: ClientInbox,
        occasion: RoundContext,
        value: SecureInput | Integers,
        least: int,
        group: Collection[str] | None = None,
    ) -> None:
        """Run the client's side of one SecAgg instance.

        Args:
            me, answers, value: as in :meth:`take_part`.
            occasion: the round context, with the planned size of this sum as its cohort.
            least: the minimum number of clients in every phase, from the roster to the survivor list.
            group: the only clients allowed in the sum; None for all parties in this client's role.

        Raises:
            ExcusedFromRound: the round continues without this client.
            RunError: the server's lists do not give this client the protection that the plan specifies.
        """
        round = occasion.round
        server = answers.aggregator
        min_size = max(least, self.min_parties, min_summands(occasion.cohort, self.max_colluding_fraction))
        is_emulated = get_secure_sum_emulation(me) is not None
        recovers_dropouts = NO_RECOVERY not in occasion.told
        secrets = Secrets(
            # A key that protects an input without a self mask must differ from any that could be shared.
            masking=me.secret("masking" if recovers_dropouts else "masking without recovery", round),
            sealing=me.secret("sealing", round),
            self_seed=me.secret("own mask", round),
            coins=me.secret("shares", round),
        )

        # 1. Advertise keys: one to agree on the pairwise masks, and one to encrypt (seal) the shares.
        masking_key = public_key(secrets.masking)
        sealing_key = public_key(secrets.sealing)
        round_binding = occasion.binding()
        signature = await me.sign(_KEYS_LABEL, round_binding + masking_key + sealing_key)
        await me.send(server, Keys(round, masking_key, sealing_key, signature))

        # 2. Check the roster, derive from it who masks with whom, and share keys.
        roster = await answers.next(KeyRoster)
        check_roster(
            me,
            occasion,
            label=_KEYS_LABEL,
            names=roster.names,
            signatures=roster.signatures,
            keys=(roster.masking, roster.sealing),
            local_keys=(masking_key, sealing_key),
            min_size=min_size,
            group=group,
            trusts_server=is_emulated,
        )
        if is_emulated:
            graph = _share_graph(self, round_binding, occasion.cohort, _SharedRoster(id(roster), roster))
        else:
            graph = self.circle(occasion, roster)

        # Without recovery there are no shares. The masked input follows at once, and is the client's last message.
        if not recovers_dropouts:
            graph.check_dealers(me.name, graph.names)
            _check_survivor_count(me, occasion, len(graph.names), min_size, has_noise=_has_noise(value))
            await me.send(server, await self._make_masked(me, occasion, graph, secrets, graph.names, value))
            return

        dealt = await me.compute(placeholders.deal_shares if is_emulated else deal_shares, graph, me.name, secrets)
        await me.send(server, Shares(round, dealt.sealed, dealt.digests, dealt.commitment))

        # 3. Send the masked input. No variable holds it, so that it is freed once it is sent.
        delivery = await answers.next(Delivery)
        if is_emulated:
            graph.check_holder_count(len(delivery.sealed))  # the graph is symmetric, so these dealers are its holders
        else:
            graph.check_dealers(me.name, delivery.dealers)
        decrypt = placeholders.decrypt_shares if is_emulated else decrypt_shares
        shares = await me.compute(decrypt, graph, me.name, secrets.sealing, delivery.sealed, delivery.digests)
        await me.send(server, await self._make_masked(me, occasion, graph, secrets, delivery.dealers, value))

        # 4. Sign the lists of dealers and survivors, for the consistency check. A server that called a client a
        # survivor to some peers and a dropout to others could otherwise collect the shares of both of its secrets.
        survivors = (await answers.next(Survivors)).names
        lists = b""
        if not is_emulated:
            graph.check_survivors(me.name, survivors, delivery.dealers)
            lists = repr((sorted(delivery.dealers), sorted(survivors))).encode()
        _check_survivor_count(me, occasion, len(survivors), min_size, has_noise=_has_noise(value))
        statement = graph.binding + blake2b(lists, digest_size=32).digest()
        await me.send(server, Witnessed(round, await me.sign(_SURVIVORS_LABEL, statement)))

        # 5. Reveal the unmasking shares, but only if enough clients saw the same lists.
        witnesses = await answers.next(Witnesses)
        if not is_emulated:
            check_consistency(
                me,
                round,
                label=_SURVIVORS_LABEL,
                statement=statement,
                signatures=witnesses.signatures,
                signers=survivors,
                threshold=graph.witnesses,
            )
        reveal = placeholders.reveal_shares if is_emulated else reveal_shares
        await me.send(server, Opened(round, reveal(shares, survivors)))

    async def _make_masked(
        self,
        me: Party,
        context: RoundContext,
        graph: MaskingGroup,
        secrets: Secrets,
        dealers: Sequence[str],
        value: SecureInput | Integers,
    ) -> Masked:
        """Return a client's masked input, the message of phase 3."""
        rounding = me.secret(ROUNDING_LABEL, context.round)
        layout = get_summed_layout(context)

        add_masks: _AddMasks | None = mask_pairwise if NO_RECOVERY in context.told else mask
        if get_secure_sum_emulation(me) is not None:
            add_masks = None

        if add_masks is mask and can_stream(value, me):
            streamed = await me.compute(self.stream_numbers, value, len(graph.names), context.scalars, rounding, layout)
            seeds = derive_mask_seeds(graph, me.name, secrets, dealers)
            return Masked(context.round, *streamed.mask(seeds))

        vector, words = await me.compute(
            self._mask_input, graph, me.name, secrets, dealers, value, context.scalars, rounding, layout, add_masks
        )
        return Masked(context.round, vector, words)

    async def sum_up(self, steps: ServerRound) -> Collected[Mean[S]]:
        """Run the server's side of one round."""
        n_groups = _count_groups(steps.context.cohort)
        sums = await self.sums(steps, partial(split_roster, steps.me, n_groups), groups=n_groups)
        names = [name for group in sums for name in group.names]

        if steps.request.dtype == "int64":  # an exact sum of integers, such as boosting's histograms
            mean = decode_integers([group.numbers for group in sums], len(names))
        else:
            mean = self.mean(steps, [(group.numbers, group.max_summands) for group in sums], len(names))

        return Collected(mean, names, steps.refused, notes=steps.notes)

    async def sums(self, steps: ServerRound, divide: Partition, least: int = 0, *, groups: int = 1) -> list[GroupSum]:
        """Run the server's side of one SecAgg instance per group.

        Args:
            steps: the server's round.
            divide: partitions the clients that advertised keys into groups.
            least: the minimum group size. A group that falls below it, or whose unmasking a client corrupts, is
                excluded; with 0, a failed group aborts the round instead.
            groups: the planned number of groups; thresholds follow the planned size of one.

        Raises:
            QuorumNotReached: too few clients remain.
        """
        if self.is_emulated_directly(steps.me):
            return await self._emulate_sums(steps, divide, least, groups)
        return await _Server(self, steps, partition=divide, min_size=least, n_groups=groups).run()

    async def _emulate_sums(self, steps: ServerRound, divide: Partition, least: int, groups: int) -> list[GroupSum]:
        """Compute the result of :meth:`sums` from plaintext inputs, in a simulation."""
        may_exclude_groups = least != 0
        is_unclipped = steps.request.bound is not None and self._is_unclipped(steps.request.bound)
        is_one_sum = groups == 1 and not may_exclude_groups
        plaintext = await gather_plaintext(self, steps, _KEYS_END, may_add_early=is_unclipped and is_one_sum)

        group_cohort = per_group(steps.context, groups).cohort
        min_size = least if may_exclude_groups else _get_min_group_size(steps.context, groups)

        sums = []
        for members in divide(plaintext.roster):
            threshold = max(survivor_threshold(len(members), group_cohort, self.max_colluding_fraction), min_size)

            # A group whose roster is too small ends before its clients encode their inputs.
            survivors = members if len(members) < threshold else plaintext.select_survivors(members)
            if may_exclude_groups and len(survivors) < threshold:
                steps.refused |= dict.fromkeys(survivors, _describe_small_group(survivors))
                continue

            steps.require(survivors, threshold)
            max_summands = plaintext.count_summands(members)
            total = await steps.me.compute(plaintext.add, survivors, max_summands)
            sums.append(GroupSum(survivors, total, max_summands))

        plaintext.require_quorum([name for group in sums for name in group.names])
        return sums

    def circle(self, occasion: RoundContext, roster: KeyRoster) -> MaskingGroup:
        """Build a roster's masking graph. Masks cancel only among clients with the same roster and round context."""
        return _build_graph(self, occasion.binding(), occasion.cohort, roster)

    def _mask_input(
        self,
        graph: MaskingGroup,
        me: str,
        secrets: Secrets,
        dealers: Sequence[str],
        value: SecureInput | Integers,
        scalars: Sequence[str],
        rounding: bytes,
        layout: Layout | None,
        add_masks: _AddMasks | None = mask,
    ) -> tuple[Tensor, bytes]:
        """Encode a client's weighted update and its metadata words, and mask them unless the sum is emulated."""
        (words, codes), bits = self._encode_input(value, len(graph.names), scalars, rounding, layout)
        if add_masks is not None:
            add_masks(graph, me, secrets, dealers, [words, codes])  # in place
        return Tensor(pack_in_place(codes, bits)), words.tobytes()

    def _encode_input(
        self,
        value: SecureInput | Integers,
        parties: int,
        scalars: Sequence[str],
        rounding: bytes,
        layout: Layout | None,
    ) -> tuple[EncodedInput, int]:
        """Return a client's encoded input, and the bit width of its codes."""
        if isinstance(value, Integers):
            return encode_integers(value), WORD_BITS
        return self.numbers(value, parties, scalars, rounding, layout), self.code_bits


def _has_noise(value: SecureInput | Integers) -> bool:
    """Return whether an input includes a share of distributed DP noise."""
    return isinstance(value, Discretized) or (isinstance(value, Integers) and value.has_noise)


def _check_survivor_count(me: Party, context: RoundContext, count: int, min_size: int, *, has_noise: bool) -> None:
    """Check that enough clients are in the sum, for its distributed DP noise if it has any, and for the plan's minimum.

    Raises:
        RunError: they are too few.
    """
    if has_noise and count < context.quorum:
        reason = f"the DP noise is split among {context.quorum} clients, but only {count} are in the sum"
    elif count < min_size:
        reason = f"a sum of {count} clients is below the plan's minimum of {min_size}"
    else:
        return

    raise RunError(f"survivor list rejected: {reason}", party=me.name, round=context.round)


def _describe_small_group(remaining: Sequence[str]) -> str:
    """Return the reason for excluding the clients of a group that has fallen below its threshold."""
    return f"too few clients remain in its group ({len(remaining)})"


def _count_groups(cohort: int) -> int:
    """Return the number of separate sums in a cohort."""
    return max(1, math.ceil(cohort / MAX_GROUP_SIZE))


def _get_min_group_size(context: RoundContext, n_groups: int) -> int:
    """Return the smallest group that a client of a split cohort joins.

    Client sampling fills the groups unevenly, so each needs only 90% of its share of the quorum.
    """
    return 9 * context.quorum // (10 * n_groups)


@records_own_arguments
def secure_sum(
    max_colluding_fraction: float = 0.2,
    dropout_rate: float = 0.1,
    *,
    bits: int = 32,
    weights: Literal["uniform", "examples"] = "uniform",
    max_weight: float | None = None,
    complete_graph: bool = False,
    two_parties: bool = False,
) -> Aggregation[S, Mean[S]]:
    """Average the clients' updates by secure aggregation (SecAgg; Bonawitz et al., CCS 2017).

    A sum that needs all of a run's clients has no dropouts to recover from. With up to 100 clients and no distributed
    noise, it uses pairwise masks from session keys instead, in an adaptation of Kursawe et al. (PETS 2011).

    *Guarantees*:

    - A malicious server that colludes with up to ``max_colluding_fraction`` of the plan's cohort learns only the sum of the other
      clients' updates in each round. The module's threat model has the exact terms, and what two rounds reveal jointly.
    - The sum is exact in fixed point: the mean differs from the plaintext mean by less than one LSB, which is
      ``bound * n / 2**(bits - 1)`` for n clients. Rounding is stochastic, so the mean is unbiased. ``hansa explain``
      prints the bound, and a round whose updates are too small for it gets a note.
    - The loss, the algorithm's scalars and running statistics are averaged unclipped, over the whole range of float32.
    - If too many clients drop out, the round aborts with ``QuorumNotReached``; it never returns a wrong sum.

    The table assumes that the whole cohort advertises keys. If only m clients do, the number c that may collude is
    unchanged, and (m + c) // 2 + 1 must survive, at least c + 2.

    ========  =============  =================  ==========================
    cohort    may collude    must stay          masks of each party
    ========  =============  =================  ==========================
    2         0              2                  1
    3         1              3                  2
    4         1              3                  3
    10        2              7                  9
    100       20             61                 99
    1000      200            601                172
    ========  =============  =================  ==========================

    >>> import hansa as hs
    >>> pipeline = hs.clip(1.0) | hs.secure_sum()

    Args:
        max_colluding_fraction: the fraction of the plan's cohort that may collude with the server; at least one client, unless 0.
        dropout_rate: the dropout rate to tolerate in rounds of more than 100 clients.
        bits: the bits sent per coordinate of an update: 16, 24 or 32. Boosting's histograms always take 64.
        weights: ``"uniform"`` gives all clients equal weight, unlike ``mean()``. With ``"examples"`` they have the weights
            of ``mean()``; the server then learns the total, and a client with most of the examples dominates the sum. An
            algorithm that is told to use example counts, such as ``Scaffold(weights="examples")``, gets them in either
            case. Noise that protects a whole client needs equal weights.
        max_weight: with ``"examples"``, a cap on a client's example count. Without it, the sum takes 64 bits per coordinate.
            Set it to about the size of the largest party, because the rounding error grows with it.
        complete_graph: mask with all other clients even above 100, as in the paper, instead of using Hansa's own
            sparse graph. Each client's work is then linear in the cohort size.
        two_parties: allow a cohort of two, each of which can subtract its own update from the sum. A run of two sets it itself.

    Raises:
        ConfigError: the settings are inconsistent.
    """
    return SecureSum(
        max_colluding_fraction,
        bits,
        weights,
        max_weight,
        dropout_rate,
        complete_graph=complete_graph,
        two_parties=two_parties,
    )


@final
@dataclass(frozen=True)
class _SharedRoster:
    """Wraps a roster of keys for use as a cache key.

    Rosters are compared by identity, because comparing their contents would take linear time.
    """

    identity: int
    message: KeyRoster = field(compare=False)  # the reference keeps the identity from being reused


@lru_cache(maxsize=_MAX_SHARED_GRAPHS)
def _share_graph(stage: SecureSum[Any], round_binding: bytes, cohort: int, roster: _SharedRoster) -> MaskingGroup:
    """Return the masking graph, built once for all simulated clients that got the same roster."""
    return _build_graph(stage, round_binding, cohort, roster.message)


def _build_graph(stage: SecureSum[Any], round_binding: bytes, cohort: int, roster: KeyRoster) -> MaskingGroup:
    """See :meth:`SecureSum.circle`."""
    binding = blake2b(round_binding + encode(roster), digest_size=32, person=b"hansa.secure-sum").digest()
    return MaskingGroup(
        names=tuple(roster.names),
        masking=tuple(roster.masking),
        sealing=tuple(roster.sealing),
        binding=binding,
        corrupt=stage.max_colluding_fraction,
        dropped=stage.dropout_rate,
        cohort=cohort,
        complete_graph=stage.complete_graph,
    )


@final
class _GroupState:
    """The server's state for one SecAgg instance, which the phases fill in one after another.

    Attributes:
        graph: the roster and its masking graph (phase 1). ``graph.witnesses`` is the threshold: the number of
            clients that must survive and sign the same lists.
        dealt: each dealer's encrypted shares (phase 2).
        survivors: the clients whose masked inputs arrived (phase 3).
        codes, words: the running sum of the masked inputs, as in :class:`EncodedInput` (phase 3).
        signatures: the survivors' signatures on the lists of dealers and survivors (phase 4).
        openings: the unmasking shares that have arrived (phase 5). It is a placeholder until the end of phase 4.
    """

    def __init__(self, graph: MaskingGroup, size: int, bits: int, n_words: int) -> None:
        self.graph = graph
        self.dealt: dict[str, DealtShares] = {}
        self.survivors: list[str] = []
        self.codes: Array = np.zeros(size, np.uint64 if bits == WORD_BITS else np.uint32)
        self.words: Array = np.zeros(n_words, np.uint64)
        self.signatures: dict[str, bytes] = {}
        self.openings = RevealedShares(graph, {}, ())

    def is_consistent(self) -> bool:
        """Return whether enough clients signed the survivor list."""
        return len(self.signatures) >= self.graph.witnesses

    def can_unmask(self) -> bool:
        """Return whether enough shares have arrived to unmask the sum."""
        return self.openings.complete

    def make_deliveries(self, round: int) -> dict[str, Delivery]:
        """Return for each dealer the encrypted shares that the dealers addressed to it."""
        dealers = list(self.dealt)
        deliveries = {name: Delivery(round, dealers=dealers, sealed={}, digests={}) for name in dealers}
        for dealer, dealt in self.dealt.items():
            for holder, sealed in dealt.sealed.items():
                delivery = deliveries.get(holder)
                if delivery is not None:
                    delivery.sealed[dealer] = sealed
                    delivery.digests[dealer] = dealt.digests[holder]

        return deliveries


@final
class _Server:
    """The server's side of one round, which runs one SecAgg instance per group of clients.

    All groups pass through the phases together. Each ``_accept_*`` method handles one client's message of a phase: it
    records the message in the sender's :class:`_GroupState`, or returns the reason for rejecting it.

    Args:
        stage: the settings.
        steps: the round's timed phases.
        partition: divides the clients that advertised keys into groups.
        min_size: the minimum group size. With 0, a failed group aborts the round; otherwise it is only excluded.
        n_groups: the planned number of groups.
    """

    def __init__(
        self, stage: SecureSum[Any], steps: ServerRound, partition: Partition, min_size: int, n_groups: int
    ) -> None:
        self.stage = stage
        self.steps = steps
        self.me = steps.me
        self.partition = partition
        self.min_size = min_size
        self.may_exclude_groups = min_size != 0
        self.n_groups = n_groups
        self.is_emulated = get_secure_sum_emulation(steps.me) is not None
        self.bits = WORD_BITS if steps.request.dtype == "int64" else stage.code_bits

        # Phase 1 fills this. Excluding a group removes its clients, so it holds only the groups still in the round.
        self.group_by_client: dict[str, _GroupState] = {}
        self.groups: list[_GroupState] = []

    async def run(self) -> list[GroupSum]:
        """Run all phases and return the sum of each remaining group.

        Raises:
            QuorumNotReached: too few clients survived, or unmasking failed and groups may not be excluded.
        """
        # The clients' answers show whether they use a session. They know that from the start of the attempt, whereas the
        # server's own view of their releases can change at a restart.
        session = SessionServer(self.steps, self.bits)
        names, keys = await self._collect_first_answers(session)
        if not keys:  # all answers belong to a session
            return [GroupSum(names, await session.finish(names), max_summands=len(names))]
        if len(keys) < len(names):
            raise self.steps.abort("only some of the clients use session keys")

        await self._send_rosters(names, keys)
        if NO_RECOVERY in self.steps.context.told:
            return await self._sum_without_recovery()

        dealers = await self._relay_shares()
        await self._collect_masked_inputs(dealers)
        await self._run_consistency_check()
        await self._confirm(_UNMASKING_END, Opened, self._accept_unmasking_shares, _GroupState.can_unmask)

        sums = []
        for group in self._active_groups():
            total = await self._unmask_sum(group)
            if total is not None:
                sums.append(GroupSum(group.survivors, total, max_summands=len(group.graph.names)))
        return sums

    async def _sum_without_recovery(self) -> list[GroupSum]:
        """Add up the masked inputs of all clients in the rosters, whose pairwise masks cancel without any shares.

        Raises:
            QuorumNotReached: a client dropped out, or the masks do not cancel.
        """
        await self.steps.require_all(_MASKED_INPUT_END, Masked, list(self.group_by_client), self._accept_masked)

        sums = []
        for group in self._active_groups():
            names = list(group.graph.names)
            if group.words[COUNT_WORD] != len(names):  # each client adds 1, so any remaining mask shows here
                raise self.steps.abort(MASKS_REMAIN)
            sums.append(GroupSum(names, EncodedInput(group.words, group.codes), max_summands=len(names)))
        return sums

    # Phase 1: advertise keys

    async def _collect_first_answers(self, session: SessionServer) -> tuple[list[str], dict[str, Keys]]:
        """Return the clients that answered and their advertised keys. The messages of a session go to ``session``."""
        steps = self.steps
        keys: dict[str, Keys] = {}

        # In a sum that tolerates dropouts, one client's session message must not make the round fail.
        needs_everyone = self.stage.min_summands(steps.context) >= len(steps.request.invited)
        kinds: tuple[type[Keys | SessionKey | Masked], ...] = (Keys,)
        if needs_everyone and not self.may_exclude_groups:
            kinds = (Keys, SessionKey, Masked)

        def accept_keys(sender: str, message: Keys | SessionKey | Masked) -> str | None:
            if not isinstance(message, Keys):
                return session.accept(sender, message)

            public_keys = message.masking, message.sealing
            signed = steps.context.binding() + b"".join(public_keys)
            reason = steps.validate_keys(sender, _KEYS_LABEL, signed, message.signature, public_keys)
            if reason is None:
                keys[sender] = message
            return reason

        names = await steps.run_phase(
            _KEYS_END,
            kinds,
            list(steps.request.invited),
            accept_keys,
            enough=lambda: len(keys) >= steps.request.enough,
            has_threshold=lambda names: len(names) >= self.n_groups * self.min_size,
        )
        return names, keys

    async def _send_rosters(self, names: list[str], keys: dict[str, Keys]) -> None:
        """Partition the clients that advertised keys into groups, and send each group its roster."""
        steps = self.steps
        group_context = per_group(steps.context, self.n_groups)
        for members in self.partition(names):
            adverts = [keys[name] for name in members]
            roster = KeyRoster(
                round=steps.round,
                names=members,
                masking=[advert.masking for advert in adverts],
                sealing=[advert.sealing for advert in adverts],
                signatures=[advert.signature for advert in adverts],
            )
            graph = self.stage.circle(group_context, roster)
            group = _GroupState(graph, steps.request.size, self.bits, steps.n_words)
            self.group_by_client |= dict.fromkeys(members, group)
            self.groups.append(group)

            if await self._keep_if_large_enough(group, members):
                await broadcast(self.me, members, roster)

    # Phase 2: share keys

    async def _relay_shares(self) -> list[str]:
        """Collect the encrypted shares and deliver them to their holders; return the dealers in the remaining groups."""
        dealers = await self.steps.run_phase(
            _SHARES_END, Shares, list(self.group_by_client), self._accept_shares, has_threshold=self._has_threshold
        )

        for group in self._active_groups():
            # The shares were recorded in order of arrival; this puts them in the order of the roster.
            group.dealt = {name: group.dealt[name] for name in dealers if name in group.dealt}
            if await self._keep_if_large_enough(group, list(group.dealt)):
                for name, delivery in group.make_deliveries(self.steps.round).items():
                    await self.me.send(name, delivery)

        return [name for name in dealers if name in self.group_by_client]

    def _accept_shares(self, sender: str, message: Shares) -> str | None:
        """Record a dealer's encrypted shares, if they are addressed to exactly its share holders."""
        group = self.group_by_client[sender]
        holders = frozenset(group.graph.holders(sender))
        if message.sealed.keys() != holders or message.digests.keys() != holders:
            return "share recipients do not match the expected holders"

        group.dealt[sender] = DealtShares(message.sealed, message.digests, message.commitment)
        return None

    # Phase 3: masked input

    async def _collect_masked_inputs(self, dealers: Sequence[str]) -> None:
        """Add up each group's masked inputs, and send its survivors their list."""
        survivors = await self.steps.run_phase(
            _MASKED_INPUT_END, Masked, dealers, self._accept_masked, has_threshold=self._has_threshold
        )

        for group in self._active_groups():
            group.survivors = [name for name in survivors if self.group_by_client.get(name) is group]
            if await self._keep_if_large_enough(group, group.survivors):
                await broadcast(self.me, group.survivors, Survivors(self.steps.round, group.survivors))

    def _accept_masked(self, sender: str, message: Masked) -> str | None:
        """Add a client's masked input to its group's sum, if it has the right size and dtype."""
        group = self.group_by_client[sender]
        return add_masked(EncodedInput(group.words, group.codes), message, self.bits)

    # Phase 4: consistency check

    async def _run_consistency_check(self) -> None:
        """Collect the signatures on each group's lists, and show them to its survivors."""
        await self._confirm(_CONSISTENCY_END, Witnessed, self._accept_signature, _GroupState.is_consistent)

        for group in self._active_groups():
            group.openings = RevealedShares(group.graph, group.dealt, group.survivors)
            await broadcast(self.me, group.survivors, Witnesses(self.steps.round, group.signatures))

    def _accept_signature(self, sender: str, message: Witnessed) -> str | None:
        """Record a signature on the lists. The server only relays it, and the clients verify it."""
        self.group_by_client[sender].signatures[sender] = message.signature
        return None

    # Phase 5: unmasking

    def _accept_unmasking_shares(self, sender: str, message: Opened) -> str | None:
        """Record the shares that a survivor reveals, if they are valid."""
        openings = self.group_by_client[sender].openings
        if self.is_emulated:
            openings.add_unverified(sender, message.shares)
            return None

        try:
            openings.add(sender, message.shares)
        except SealError as error:
            return str(error)
        return None

    async def _unmask_sum(self, group: _GroupState) -> EncodedInput | None:
        """Unmask a group's sum; return None if that fails and the round continues without the group.

        Raises:
            QuorumNotReached: unmasking failed and groups may not be excluded.
        """
        commitments = {name: dealt.commitment for name, dealt in group.dealt.items()}
        remove_masks = placeholders.unmask if self.is_emulated else unmask
        masked_sum = [group.words, group.codes]
        try:
            words, codes = await self.me.compute(
                remove_masks, group.graph, masked_sum, group.survivors, group.openings.shares, commitments
            )
        except SealError as error:
            reason = str(error)
        else:
            # Each client adds 1 to the count word, so any remaining mask shows there.
            if words[COUNT_WORD] == len(group.survivors):
                return EncodedInput(words, codes)
            reason = MASKS_REMAIN

        if not self.may_exclude_groups:
            raise self.steps.abort(reason)

        await self._exclude_group(group, group.survivors, f"secure aggregation failed in its group: {reason}")
        return None

    # Steps that several phases share

    def _active_groups(self) -> list[_GroupState]:
        """Return the groups that are still in the round."""
        return list(self.groups)

    def _has_threshold(self, names: Sequence[str]) -> bool:
        """Return whether every group can be unmasked with only these clients."""
        sizes = Counter(self.group_by_client[name] for name in names)
        return all(sizes[group] >= max(group.graph.witnesses, self.min_size) for group in self._active_groups())

    async def _keep_if_large_enough(self, group: _GroupState, remaining: list[str]) -> bool:
        """Return True if enough of a group's clients remain. Otherwise exclude the group and return False.

        Raises:
            QuorumNotReached: too few remain, and groups may not be excluded.
        """
        if not self.may_exclude_groups:
            self.steps.require(remaining, group.graph.witnesses)
            return True

        if len(remaining) < max(group.graph.witnesses, self.min_size):
            await self._exclude_group(group, remaining, _describe_small_group(remaining))
            return False
        return True

    async def _exclude_group(self, group: _GroupState, remaining: Sequence[str], reason: str) -> None:
        """Remove a group from the round, and tell its remaining clients to stop waiting."""
        self.group_by_client = {name: other for name, other in self.group_by_client.items() if other is not group}
        self.groups.remove(group)
        self.steps.refused |= dict.fromkeys(remaining, reason)
        await broadcast(self.me, remaining, Excused(self.steps.round))

    async def _confirm(self, end: float, kind: type[M], take: Take[M], is_done: Callable[[_GroupState], bool]) -> None:
        """Run phase 4 or 5: receive the survivors' responses until ``is_done`` holds for each group.

        A client that drops out now remains in the sum. A group that is not done by the phase's deadline is excluded,
        or aborts the round if groups may not be excluded.
        """
        survivors = [name for group in self._active_groups() for name in group.survivors]

        def all_are_done() -> bool:
            return all(map(is_done, self._active_groups()))

        if not self.may_exclude_groups:
            await self.steps.confirm(end, kind, survivors, take, all_are_done)
            return

        await self.steps.answers(end, kind, survivors, take, all_are_done)
        for group in self._active_groups():
            if not is_done(group):
                await self._exclude_group(group, group.survivors, "too few clients in its group confirmed the sum")
