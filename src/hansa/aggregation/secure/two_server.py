"""Two-server secure aggregation by additive secret sharing, as in Prio.

Client i splits its encoded update x_i into the shares x_i + r_i and -r_i. The mask r_i = PRG(k_i) is derived from an
X25519 key agreement with the second server, so only the first share is sent. All messages pass through the first server.

    second -> client   an ephemeral public key, signed
    client -> first    an ephemeral public key, signed, and y_i = x_i + r_i
    first -> second    the survivors' public keys and signatures
    second -> first    R = sum_i r_i
    first              sum_i y_i - R  =  sum_i x_i

The first server is the protocol's own aggregator (:class:`_FirstServer`). The second is an extra role, which
:meth:`TwoServerSum.roles` adds and which runs :meth:`TwoServerSum.add_masks` once per round.

Source: Corrigan-Gibbs and Boneh, "Prio: Private, Robust, and Scalable Computation of Aggregate Statistics", NSDI 2017
(additive shares for non-colluding servers, with one share compressed to a PRG seed). Prio's proofs that an input is
well formed (SNIPs) are not implemented.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, ClassVar, Final, Literal, NoReturn, final

import numpy as np

from hansa.aggregation.secure.fixed_point import pack, unpack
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
    validate_masked,
)
from hansa.aggregation.secure.side_values import get_summed_layout
from hansa.core.message import Message
from hansa.core.params import Layout
from hansa.core.party import Party, broadcast
from hansa.core.privacy.threat_model import Harm, Leak, ThreatModel
from hansa.core.protocol import Aggregation, Collected, Excused, Numbered, Role, RoundContext, Withdraw
from hansa.core.stated_settings import records_own_arguments
from hansa.core.tensor import Array, Tensor
from hansa.core.update import Mean
from hansa.crypto.primitives.key_agreement import agreed_key, public_key
from hansa.crypto.primitives.prg import add_keystream
from hansa.crypto.secagg.thresholds import MIN_CLIENTS, count_corrupt
from hansa.errors import ConfigError, DeadlineExpired, IdentityError, RunError, SealError

THREAT_MODEL: Final = ThreatModel(
    "One of the two servers is malicious and colludes with up to a fraction ``max_colluding_fraction`` of the plan's cohort (at least"
    " one client). The first server learns the sum over the other clients and who participated. The second server"
    " learns who participated. **Together they can recover every update**, so they must be run by non-colluding"
    " operators. A federation rejects both on one machine, but cannot tell who owns two machines. The second server"
    " answers one query per ephemeral key, and only for a quorum of clients with valid signatures, so the first server"
    " cannot isolate a client with Sybils. If the quorum allows, it can obtain several keys and learn the sums of disjoint"
    " sets of honest clients. This assumes that the enrolling operator issued each party its own"
    " certificate. A corrupt client or the second server can shift the sum by any vector undetected; only accidental"
    " corruption is detected. Either server can abort a round. Only differential privacy limits what the sum itself"
    " reveals. A first server that later breaks X25519 could unmask the updates that it stored.",
    reveals=(
        Leak(
            "the two servers can read each site's own contribution if they collude",
            Harm.SITE,
            when=lambda run: run.noise != "own",
        ),
    ),
)

SECOND: Final = "second_server"
"""The name of the second server's role, and of its party."""

# Each client phase's deadline as a fraction of the round. The first phase includes local training.
_KEYS_END: Final = 0.7
_SHARES_END: Final = 0.9
_KEYS_LABEL = "two-server-sum/keys/2"
_SECOND_KEY_LABEL = "two-server-sum/second server/2"


class Opening(Numbered, frozen=True):
    """The first server's announcement of a round to the second server."""

    tag = "hansa.two-server-sum.opening/1"
    discloses = "the start and duration of a round"

    seconds: float


class MaskingKey(Numbered, frozen=True):
    """The signed ephemeral public key of a client or of the second server."""

    tag = "hansa.two-server-sum.key/1"
    discloses = "an ephemeral public key"
    content_kind = "control"

    masking: bytes
    signature: bytes


class SecondKey(Numbered, frozen=True):
    """The second server's signed public key, and the maximum number of summands."""

    tag = "hansa.two-server-sum.second-key/1"
    discloses = "an ephemeral public key, and the number of participants"

    masking: bytes
    signature: bytes
    parties: int


class MaskedShare(Numbered, frozen=True):
    """A client's share for the first server: its masked update."""

    tag = "hansa.two-server-sum.share/1"
    discloses = "a masked vector, pseudorandom without the second server's private key"
    summand_form = "masked"
    plaintext_form = PlaintextInput

    vector: Tensor
    numbers: bytes


class MaskQuery(Numbered, frozen=True):
    """The first server's request for the sum of the survivors' masks.

    Args:
        binding: the round context's binding, which the clients signed.
        quorum: the minimum number of summands, which they also signed.
        parties: the maximum number of summands, which set their fixed-point scale.
        size, numbers: the lengths of the update and of the metadata words.
        keys, signatures: each survivor's public key and signature.
    """

    tag = "hansa.two-server-sum.query/1"
    discloses = "the survivor list, and a digest of the model"

    binding: bytes
    quorum: int
    parties: int
    size: int
    numbers: int
    keys: dict[str, bytes]
    signatures: dict[str, bytes]


class MaskSum(Numbered, frozen=True):
    """The second server's response: the sum of the masks."""

    tag = "hansa.two-server-sum.masks/1"
    discloses = "the sum of the masks, which unmasks the sum of the updates but no individual one"

    vector: Tensor
    numbers: bytes


class Answered(Message, frozen=True):
    """The second server's state, by which it issues only one key per round.

    Args:
        round: the last round for which it issued a key.
        agreement: identifies the attempt at the run in which it did so; a later attempt may repeat rounds.
    """

    tag = "hansa.two-server-sum.answered/1"
    discloses = "nothing: it stays with the second server"

    round: int
    agreement: bytes


@final
@dataclass(frozen=True)
class TwoServerSum(SecureSumBase[S]):
    """Secure aggregation by additive secret sharing between two non-colluding servers. See :func:`two_server_sum`."""

    called: ClassVar[str] = "two_server_sum"
    effect: ClassVar[str] = (
        "secure aggregation: the server adds masked updates and second_server adds the masks. Neither sees an"
        " individual update, {collusion} with it, but together they could see every one"
    )

    @property
    def carries_extras(self) -> bool:
        return True

    @property
    def messages(self) -> tuple[type[Message], ...]:
        """The message classes that the clients send to the aggregator."""
        return (MaskingKey, MaskedShare, Withdraw)

    @property
    def answers(self) -> tuple[type[Message], ...]:
        """The message classes that the aggregator sends to the clients."""
        return (SecondKey, Excused)

    def honest(self, contributions: int) -> int:
        """Return the minimum number of honest clients among ``contributions``."""
        min_size = max(contributions, MIN_CLIENTS)
        return min_size - count_corrupt(min_size, self.max_colluding_fraction)

    def count_honest(self, context: RoundContext) -> int:
        """Return the minimum number of honest clients in this round's sum."""
        min_size = self.min_summands(context)
        return min_size - count_corrupt(max(min_size, context.cohort), self.max_colluding_fraction)

    def roles(self, protocol: Mapping[str, Role], contributor: str, collector: str) -> Mapping[str, Role]:
        """Add the second server's role to a protocol's roles; ``contributor`` and ``collector`` name two of them."""
        senders = (contributor, SECOND)
        server_receives: dict[type[Message], tuple[str, ...]] = {
            MaskingKey: senders,
            MaskSum: (SECOND,),
            Withdraw: senders,
        }

        server: Role = protocol[collector]
        client: Role = protocol[contributor]
        second_server = Role(
            program=partial(self.add_masks, contributor),
            receives=dict.fromkeys((Opening, MaskQuery, Excused), (collector,)),
            invitations=(Opening,),
            verifies_signatures_of=(contributor,),
            separate_from=(collector,),
            saves=Answered,
        )
        return {
            **protocol,
            collector: replace(server, receives={**server.receives, **server_receives}),
            contributor: replace(client, verifies_signatures_of=(*client.verifies_signatures_of, SECOND)),
            SECOND: second_server,
        }

    async def take_part(self, me: Party, answers: ClientInbox, occasion: RoundContext, value: SecureInput) -> None:
        """Run a client's side of one round."""
        round = occasion.round
        server = answers.aggregator
        binding = occasion.binding()

        # Advertise an ephemeral key.
        secret = me.secret("masking", round)
        local_key = public_key(secret)
        signature = await me.sign(_KEYS_LABEL, _client_statement(binding, self.min_summands(occasion), local_key))
        await me.send(server, MaskingKey(round, local_key, signature))

        # Agree on the mask with the second server. Its signature stops the first server from substituting its own key.
        second = await answers.next(SecondKey)
        me.verify(SECOND, _SECOND_KEY_LABEL, _server_statement(round, second.masking), second.signature)
        key = _derive_mask_key(secret, second.masking, binding, me.name, second.parties)

        # Send the masked input.
        rounding = me.secret(ROUNDING_LABEL, round)
        layout = get_summed_layout(occasion)
        vector, words = await me.compute(
            _mask_input, self, value, second.parties, occasion.scalars, rounding, key, layout
        )
        await me.send(server, MaskedShare(round, vector, words))

    async def add_masks(self, contributor: str, me: Party) -> None:
        """Run the second server's side of one round.

        Args:
            contributor: the role of the clients whose masks may be summed.
            me: the second server.

        Raises:
            RunError: the first server requested a sum that would reveal too much.
        """
        first, opening = await me.recv(Opening, within=None)
        saved = me.saved
        is_repeated = isinstance(saved, Answered) and saved.agreement == me.agreement and opening.round <= saved.round
        if is_repeated:
            return  # A second key would not match the clients' masks.

        round = opening.round
        secret = me.secret("masking", round)
        deadline = me.now() + opening.seconds
        await me.save(Answered(round, me.agreement))

        # Issue the round's key, which the first server forwards to the clients.
        local_key = public_key(secret)
        signature = await me.sign(_SECOND_KEY_LABEL, _server_statement(round, local_key))
        await me.send(first, MaskingKey(round, local_key, signature))

        # Answer a single query. The difference of two answers could be one client's mask.
        while True:
            _, query = await me.recv((MaskQuery, Excused), within=deadline - me.now(), sender=first)
            if query.round >= round:  # otherwise delayed or duplicated
                break
        if isinstance(query, Excused):
            return

        try:
            _check_query(me, query, me.roster[contributor])
            masks = await me.compute(_sum_masks, secret, query)
        except (RunError, SealError) as error:
            await me.send(first, Withdraw(round, str(error)))
            raise

        await me.send(first, MaskSum(round, Tensor(pack(masks.codes, self.bits)), masks.words.tobytes()))

    async def sum_up(self, steps: ServerRound) -> Collected[Mean[S]]:
        """Run the server's side of one round."""
        if SECOND not in steps.me.roster:
            raise ConfigError("two_server_sum: this protocol omits the second server; it must call aggregation.roles")
        try:
            return await _FirstServer(self, steps).run()
        except RunError:
            await steps.me.send(SECOND, Excused(steps.round))
            raise


def _client_statement(binding: bytes, quorum: int, key: bytes) -> bytes:
    """Return the bytes that a client signs. They include the quorum, as the second server lacks the round context."""
    return binding + quorum.to_bytes(8, "little") + key


def _server_statement(round: int, key: bytes) -> bytes:
    """Return the bytes that the second server signs."""
    return round.to_bytes(8, "little") + key


def _derive_mask_key(secret: bytes, public: bytes, binding: bytes, party: str, parties: int) -> bytes:
    """Derive the PRG key that a client shares with the second server.

    The key depends on the client's name, so a client that copies another's public key gets a different mask. It also
    depends on the fixed-point scale: a first server that gave one client a different scale could otherwise isolate
    that client's contribution.
    """
    return agreed_key(secret, public, binding, f"mask/{parties}/{party}")


def _mask_input(
    stage: TwoServerSum[Any],
    value: SecureInput,
    parties: int,
    scalars: Sequence[str],
    rounding: bytes,
    key: bytes,
    layout: Layout | None,
) -> tuple[Tensor, bytes]:
    """Encode and mask a client's input."""
    words, codes = stage.numbers(value, parties, scalars, rounding, layout)
    add_keystream([words, codes], key)
    return Tensor(pack(codes, stage.bits)), words.tobytes()


def _sum_masks(secret: bytes, query: MaskQuery) -> EncodedInput:
    """Sum the masks of the clients in a query."""
    masks = EncodedInput(np.zeros(query.numbers, np.uint64), np.zeros(query.size, np.uint32))
    for name, key in query.keys.items():
        add_keystream(masks, _derive_mask_key(secret, key, query.binding, name, query.parties))
    return masks


def _check_query(me: Party, query: MaskQuery, contributors: Sequence[str]) -> None:
    """Check that answering a query unmasks only a sum over enough authenticated clients.

    Raises:
        RunError: the query is rejected.
    """

    def reject(reason: str) -> NoReturn:
        raise RunError(f"mask query rejected: {reason}", party=me.name, round=query.round)

    min_size = max(MIN_CLIENTS, query.quorum)
    if not min_size <= len(query.keys) <= query.parties:
        reject(f"it lists {len(query.keys)} clients, expected {min_size} to {query.parties}")

    for name, key in query.keys.items():
        if name not in contributors:
            reject(f"'{name}' is not a party in this role")

        statement = _client_statement(query.binding, query.quorum, key)
        try:
            me.verify(name, _KEYS_LABEL, statement, query.signatures.get(name, b""))
        except IdentityError:
            reject(f"'{name}' did not sign this key for this round and model")


@records_own_arguments
def two_server_sum(
    max_colluding_fraction: float = 0.2,
    *,
    bits: int = 32,
    weights: Literal["uniform", "examples"] = "uniform",
    max_weight: float | None = None,
) -> Aggregation[S, Mean[S]]:
    """Average the clients' updates by additive secret sharing between two non-colluding servers.

    *Guarantees*:

    - Neither server, even if malicious, learns more about the honest clients than the sum of their updates. **Together
      they learn every update**, so non-colluding operators must run them. The module's threat model has the exact terms.
    - The sum is exact in fixed point, as with :func:`~hansa.aggregation.secure_sum`.
    - Clients may drop out as long as the plan's quorum remains, and two more than may collude. If the second server
      does not respond, the round aborts with ``QuorumNotReached``.

    The cohort size is unlimited, and a client's work does not depend on it: it sends a 32-byte key and a masked update.

    The second server is a separate party with the role ``second_server``, which a simulation adds automatically. A
    federation runs it on the node named in the plan file's deployment table, which cannot be the first server's::

        [deployment.roles]
        second_server = { nodes = ["university"] }

    >>> import hansa as hs
    >>> pipeline = hs.clip(1.0) | hs.two_server_sum()

    Args:
        max_colluding_fraction: the fraction of the plan's cohort that may collude with a server; at least one client, unless 0.
        bits: the bits sent per coordinate: 16, 24 or 32.
        weights: ``"uniform"`` gives all clients equal weight, whatever the algorithm asks for. With ``"examples"`` they
            have the weights of ``mean()``, and the server learns the total.
        max_weight: with ``"examples"``, the cap on a client's example count. Set it to about the size of the largest party,
            because the rounding error grows with it.

    Raises:
        ConfigError: the settings are inconsistent.
    """
    return TwoServerSum(max_colluding_fraction, bits, weights, max_weight)


@final
class _FirstServer:
    """The first server's side of one round.

    Attributes:
        keys: each client's signed public key, which :meth:`_accept_key` records.
        codes, words: the running sum of the masked inputs (see :class:`EncodedInput`), to which :meth:`_accept_share`
            adds each one.
    """

    def __init__(self, stage: TwoServerSum[Any], steps: ServerRound) -> None:
        self.stage = stage
        self.steps = steps
        self.keys: dict[str, MaskingKey] = {}
        self.codes: Array = np.zeros(steps.request.size, np.uint32)
        self.words: Array = np.zeros(steps.n_words, np.uint64)

    async def run(self) -> Collected[Mean[Any]]:
        """Run all phases and return the mean.

        Raises:
            QuorumNotReached: too few clients survived, the second server did not respond, or the masks did not cancel.
        """
        steps = self.steps
        if self.stage.is_emulated_directly(steps.me):
            return await self._emulate()

        second = await self._open_round()

        clients = await steps.run_phase(
            _KEYS_END,
            MaskingKey,
            list(steps.request.invited),
            self._accept_key,
            enough=lambda: len(self.keys) >= steps.request.enough,
        )
        max_summands = len(clients)
        await broadcast(steps.me, clients, SecondKey(steps.round, second.masking, second.signature, max_summands))

        survivors = await steps.run_phase(_SHARES_END, MaskedShare, clients, self._accept_share)
        total = await self._unmask(survivors, max_summands)
        mean = self.stage.mean(steps, [(total, max_summands)], len(survivors))
        return Collected(mean, survivors, steps.refused, notes=steps.notes)

    async def _emulate(self) -> Collected[Mean[Any]]:
        """Compute the same mean from plaintext inputs, in a simulation."""
        steps = self.steps

        # Simulated secrets depend on how many programs have started, so the second server's starts in every round too.
        # It starts after the clients' programs, which lets the simulator run those as one vectorized round.
        try:
            plaintext = await gather_plaintext(self.stage, steps, _KEYS_END)
        except RunError:
            await self._open_round()
            raise
        await self._open_round()
        await steps.me.send(SECOND, Excused(steps.round))

        return await plaintext.average(plaintext.select_survivors(plaintext.roster))

    async def _open_round(self) -> MaskingKey:
        """Announce the round to the second server, and return its verified key."""
        steps = self.steps
        await steps.me.send(SECOND, Opening(steps.round, seconds=steps.request.deadline - steps.me.now()))

        second = await self._receive_from_second(MaskingKey)
        statement = _server_statement(steps.round, second.masking)
        reason = steps.validate_keys(SECOND, _SECOND_KEY_LABEL, statement, second.signature, (second.masking,))
        if reason is not None:
            raise steps.abort(f"the second server's key was rejected: {reason}")
        return second

    async def _unmask(self, survivors: Sequence[str], max_summands: int) -> EncodedInput:
        """Ask the second server for the sum of the survivors' masks, and subtract it from the sum of their shares."""
        steps = self.steps
        query = MaskQuery(
            round=steps.round,
            binding=steps.context.binding(),
            quorum=self.stage.min_summands(steps.context),
            parties=max_summands,
            size=self.codes.size,
            numbers=self.words.size,
            keys={name: self.keys[name].masking for name in survivors},
            signatures={name: self.keys[name].signature for name in survivors},
        )
        await steps.me.send(SECOND, query)

        masks = await self._receive_from_second(MaskSum)
        reason = self._validate_share(masks)
        if reason is not None:
            raise steps.abort(f"the second server sent {reason}")

        total = EncodedInput(
            words=self.words - np.frombuffer(masks.numbers, "<u8"),
            codes=self.codes - unpack(masks.vector.array, self.stage.bits),
        )
        if total.words[COUNT_WORD] != len(survivors):
            raise steps.abort("the masks do not cancel: a client or the second server used a wrong mask")
        return total

    async def _receive_from_second(self, kind: type[M]) -> M:
        """Receive the second server's response for this round.

        Raises:
            QuorumNotReached: it timed out or withdrew.
        """
        me = self.steps.me
        until = self.steps.request.deadline
        while True:
            try:
                _, answer = await me.recv((kind, Withdraw), within=until - me.now(), sender=SECOND)
            except DeadlineExpired:
                raise self.steps.abort("the second server timed out") from None

            if answer.round != self.steps.round:
                continue
            if isinstance(answer, Withdraw):
                raise self.steps.abort(f"the second server withdrew: {answer.reason[:200]}")
            return answer

    def _accept_key(self, sender: str, message: MaskingKey) -> str | None:
        occasion = self.steps.context
        signed = _client_statement(occasion.binding(), self.stage.min_summands(occasion), message.masking)
        reason = self.steps.validate_keys(sender, _KEYS_LABEL, signed, message.signature, (message.masking,))
        if reason is None:
            self.keys[sender] = message

        return reason

    def _accept_share(self, sender: str, message: MaskedShare) -> str | None:
        reason = self._validate_share(message)
        if reason is None:
            self.codes += unpack(message.vector.array, self.stage.bits)
            self.words += np.frombuffer(message.numbers, "<u8")
        return reason

    def _validate_share(self, share: MaskedShare | MaskSum) -> str | None:
        """Return the reason to reject a share with the wrong dtype or length, or None."""
        return validate_masked(share.vector, share.numbers, EncodedInput(self.words, self.codes), self.stage.bits)
