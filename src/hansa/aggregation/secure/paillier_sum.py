"""Secure aggregation by packed threshold Paillier encryption, under a new key in each round.

1. The clients exchange ephemeral public keys.
2. The first client by name is the *dealer*. It makes a Paillier key, signs the public key, and seals a share of the secret
   key for each key holder. If it drops out before that, the next client takes its place.
3. Each client encrypts its input, and commits to its *randomizers*: its ciphertexts modulo n.
4. Each client signs the list of all commitments, and sends its ciphertexts. The server multiplies them.
5. Consistency check: each key holder verifies the survivors' signatures, and signs the survivor list.
6. A threshold of the holders get the survivors' randomizers, check them against the commitments, and return decryption
   shares of their product. From these and its own product, the server obtains the sum.

A holder computes the product itself, from randomizers that do not depend on the updates, so no client sees anything that it
could decrypt.

The server must be semi-honest. The commitments and signatures detect some deviations, but a client cannot tell whether the
list in step 4 is real. A server can therefore get its ciphertexts early, and have a colluding client submit a multiple of them.

:mod:`hansa.crypto.he.threshold_paillier` cites the sources of the cipher, and ``specs/paillier-sum.md`` has the argument.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from hashlib import blake2b
from itertools import chain, repeat
from typing import Any, Final, final

import numpy as np

from hansa.aggregation.secure.committee_round import (
    CommitteeClient,
    CommitteeServer,
    CommitteeSum,
    KeyList,
    SealingKey,
)
from hansa.aggregation.secure.messages import Witnessed, Witnesses
from hansa.aggregation.secure.plaintext_input import ROUNDING_LABEL, PlaintextInput
from hansa.aggregation.secure.secure_sum_base import EncodedInput, SecureInput, ServerRound
from hansa.aggregation.secure.side_values import get_summed_layout
from hansa.core.message import Message
from hansa.core.party import broadcast
from hansa.core.protocol import Collected, Excused, Numbered, RoundContext, Withdraw
from hansa.core.tensor import Array, Tensor
from hansa.core.update import Mean
from hansa.crypto.he.modular_arithmetic import from_bytes, to_bytes
from hansa.crypto.he.threshold_paillier import (
    MODULUS_BITS,
    ThresholdKey,
    deal_key,
    estimate_decryption_seconds,
    estimate_sum_seconds,
)
from hansa.crypto.primitives.key_agreement import PrivateKey, public_key
from hansa.crypto.primitives.secret_record import Secret
from hansa.crypto.secagg.key_committee import KeyHolders, decryption_threshold
from hansa.errors import ConfigError, IdentityError, MessageError, SealError

# Each step's deadline as a fraction of the round. The first step includes local training. Decryption takes longest.
_KEYS_END: Final = 0.5
_DEALING_END: Final = 0.6
_COMMITMENTS_END: Final = 0.65
_CIPHERTEXTS_END: Final = 0.7
_CONSISTENCY_END: Final = 0.75
_FIRST_DECRYPTION_END: Final = 0.85
_DECRYPTION_END: Final = 1.0
_MAX_RESERVED_DEALERS: Final = 3
"""The replacements for which a dealer must leave time. With more, a slow dealer of a large cohort would miss its turn."""
_TIME_MARGIN: Final = 2
"""The factor by which a round must be longer than the estimated time for decryption."""

_WORD_SLOT_BITS: Final = 72
"""The slot of a 64-bit word. Words are summed modulo 2^64, so it has room for the carries of up to 256 clients."""
_USUAL_WORDS: Final = 12
"""The words of an input with a count, a weight and a loss."""
_SPARE_BITS: Final = 10
"""The bits of the modulus that no slot uses, so that a plaintext keeps its sign even if its last slot overflows."""
_PUBLIC_KEY_LABEL: Final = "encrypted-sum/paillier/key"
_COMMITMENTS_LABEL: Final = "encrypted-sum/paillier/commitments"


class DealtKey(Numbered, frozen=True):
    """The dealer's signed Paillier key. The server gets all sealed shares, and forwards each to its holder."""

    tag = "hansa.encrypted-sum.paillier-key/1"
    discloses = "a Paillier public key, and shares of its secret key that only their holders can decrypt"

    numbers: list[bytes]
    signature: bytes
    shares: dict[str, bytes]


class RandomizerCommitment(Numbered, frozen=True):
    """A client's commitment to the randomizers of its ciphertexts."""

    tag = "hansa.encrypted-sum.commitment/1"
    discloses = "a hash of random numbers"

    digest: bytes


class RandomizerCommitments(Numbered, frozen=True):
    """All clients' commitments."""

    tag = "hansa.encrypted-sum.commitments/1"
    discloses = "the remaining participants, and a hash of each one's random numbers"

    digests: dict[str, bytes]


class PaillierCiphertexts(Numbered, frozen=True):
    """A client's ciphertexts, and its signature on the public key and the commitments that it received."""

    tag = "hansa.encrypted-sum.ciphertexts/1"
    discloses = "an encrypted vector, which the server cannot decrypt unless the key's dealer helps it"
    summand_form = "masked"
    plaintext_form = PlaintextInput

    vector: Tensor
    signature: bytes


class SignedSurvivors(Numbered, frozen=True):
    """The signature of each client in the sum."""

    tag = "hansa.encrypted-sum.survivors/1"
    discloses = "the survivor list"
    content_kind = "control"

    signatures: dict[str, bytes]


class Randomizers(Numbered, frozen=True):
    """Each survivor's ciphertexts modulo n."""

    tag = "hansa.encrypted-sum.randomizers/1"
    discloses = "the random part of each survivor's ciphertexts, which does not depend on its update"

    vectors: dict[str, Tensor]


class DecryptionShare(Numbered, frozen=True):
    """A key holder's decryption shares of the blinded sum."""

    tag = "hansa.encrypted-sum.decryption-share/1"
    discloses = "a share of the decryption of the sum, but of no individual vector"

    vector: Tensor


MESSAGES: Final[tuple[type[Message], ...]] = (
    SealingKey,
    DealtKey,
    RandomizerCommitment,
    PaillierCiphertexts,
    Witnessed,
    DecryptionShare,
    Withdraw,
)
ANSWERS: Final[tuple[type[Message], ...]] = (
    KeyList,
    DealtKey,
    RandomizerCommitments,
    SignedSurvivors,
    Witnesses,
    Randomizers,
    Excused,
)


@final
@dataclass(frozen=True, slots=True, repr=False)
class Secrets(Secret):
    """A client's per-round secrets, 32 bytes each.

    Args:
        sealing: the private key that seals and opens key shares.
        key: the seed of the Paillier key, if this client deals.
        coins: the randomness for encryption.
        rounding: the randomness for stochastic rounding.
    """

    sealing: bytes
    key: bytes
    coins: bytes
    rounding: bytes


def lay_out_slots(stage: CommitteeSum[Any], n_words: int, n_codes: int) -> list[list[int]]:
    """Return the bit widths of the slots in each plaintext, from the lowest. The words come first, then the codes."""
    capacity = MODULUS_BITS[stage.security] - _SPARE_BITS
    plaintexts: list[list[int]] = []
    free_bits = 0
    for width in chain(repeat(_WORD_SLOT_BITS, n_words), repeat(stage.bits, n_codes)):
        if width > free_bits:
            plaintexts.append([])
            free_bits = capacity
        plaintexts[-1].append(width)
        free_bits -= width
    return plaintexts


def pack_input(stage: CommitteeSum[Any], encoded: EncodedInput) -> list[int]:
    """Pack an input into the signed slots of plaintexts, so that adding plaintexts adds the inputs."""
    values = chain(encoded.words.view(np.int64).tolist(), encoded.codes.view(np.int32).tolist())

    plaintexts = []
    for widths in lay_out_slots(stage, encoded.words.size, encoded.codes.size):
        plaintext = 0
        position = 0
        for width in widths:
            plaintext += next(values) << position
            position += width
        plaintexts.append(plaintext)
    return plaintexts


def unpack_sum(stage: CommitteeSum[Any], plaintexts: Sequence[int], n_words: int, n_codes: int) -> EncodedInput:
    """Invert :func:`pack_input` for a sum of inputs."""
    values = []
    for plaintext, widths in zip(plaintexts, lay_out_slots(stage, n_words, n_codes), strict=True):
        rest = int(plaintext)
        for width in widths:
            # A negative value has borrowed from the next slot. Rounding to the nearest multiple returns the borrow.
            higher_slots = (rest + (1 << (width - 1))) >> width
            values.append((rest - (higher_slots << width)) % 2**64)
            rest = higher_slots

    slots = np.array(values, np.uint64)
    return EncodedInput(slots[:n_words], slots[n_words:].astype(np.uint32))


def deal_sealed_key(holders: KeyHolders, bits: int, secrets: Secrets) -> tuple[list[bytes], dict[str, bytes]]:
    """Return a new public key and each holder's sealed share. The primes do not outlive this call."""
    key, shares = deal_key(secrets.key, bits, holders.threshold, holders.count)
    return key.numbers, holders.seal_shares(holders.parties[0], secrets.sealing, map(to_bytes, shares))


def encrypt_packed(
    stage: CommitteeSum[Any],
    key: ThresholdKey,
    parties: int,
    secrets: Secrets,
    value: SecureInput,
    context: RoundContext,
) -> tuple[Array, Array]:
    """Encode, pack and encrypt a client's input; return the ciphertexts and their randomizers."""
    encoded = stage.numbers(value, parties, context.scalars, secrets.rounding, get_summed_layout(context))
    ciphertexts = key.encrypt(pack_input(stage, encoded), secrets.coins)
    return ciphertexts, key.extract_randomizers(ciphertexts)


def share_blinded_sum(key: ThresholdKey, key_share: bytes, randomizers: Sequence[Array]) -> Array:
    """Return a holder's decryption shares of the blinded sum."""
    (share,) = from_bytes([key_share], 1)
    return key.share_decryption(key.blind_sum(randomizers), share)


def decrypt_plaintexts(key: ThresholdKey, shares: Mapping[int, Array], vectors: Sequence[Array]) -> list[int]:
    """Return the plaintexts of the sum of ciphertext ``vectors``, given the decryption shares of their blinded sum."""
    return key.unblind(key.combine(shares), key.add(vectors))


def estimate_round_seconds(stage: CommitteeSum[Any], clients: int, size: int) -> float:
    """Estimate this machine's CPU time for all parties' cryptography in a sum of ``size`` coordinates."""
    bits = MODULUS_BITS[stage.security]
    ciphertexts = math.ceil((_USUAL_WORDS * _WORD_SLOT_BITS + size * stage.bits) / (bits - _SPARE_BITS))
    return estimate_sum_seconds(ciphertexts, bits, clients, decryption_threshold(clients, stage.max_colluding_fraction))


def _hash(*parts: bytes) -> bytes:
    """Hash a sequence of byte strings, each with its length, so that different sequences give different inputs."""
    hasher = blake2b(digest_size=32, person=b"hansa.paillier")
    for part in parts:
        hasher.update(len(part).to_bytes(8, "little"))
        hasher.update(part)
    return hasher.digest()


def _commit(holders: KeyHolders, name: str, randomizers: Array) -> bytes:
    """Return a client's commitment. It covers the name, so that no client can copy another's."""
    return _hash(holders.binding, name.encode(), randomizers.tobytes())


def _bind_commitments(holders: KeyHolders, key: ThresholdKey, digests: Mapping[str, bytes]) -> bytes:
    """Return the digest of the roster, the key and the commitments, on which all clients in a sum must agree."""
    entries = [part for name in sorted(digests) for part in (name.encode(), digests[name])]
    return _hash(holders.binding, *key.numbers, *entries)


@final
class Client(CommitteeClient):
    """A client's side of one round."""

    async def run(self, value: SecureInput) -> None:
        """Run steps 1 to 4, and the others if this client holds a share of the key."""
        me = self.me
        secrets = Secrets(
            sealing=me.secret("sealing", self.round),
            key=me.secret("paillier key", self.round),
            coins=me.secret("paillier coins", self.round),
            rounding=me.secret(ROUNDING_LABEL, self.round),
        )

        await self.exchange_keys(public_key(secrets.sealing))
        holders = self.holders
        key, sealed_share = await self._obtain_key(secrets)

        # Step 3
        parties = len(holders.parties)
        ciphertexts, randomizers = await me.compute(
            encrypt_packed, self.stage, key, parties, secrets, value, self.context
        )
        commitment = _commit(holders, me.name, randomizers)
        await self.send(RandomizerCommitment(self.round, commitment))

        # Step 4. The ciphertexts leave only when every other client's randomizers are fixed.
        digests = (await self.inbox.next(RandomizerCommitments)).digests
        self.check_survivors(list(digests), holders.parties)
        if digests[me.name] != commitment:
            raise self.reject("commitments rejected: this client's own was replaced")

        binding = _bind_commitments(holders, key, digests)
        signature = await me.sign(_COMMITMENTS_LABEL, binding)
        await self.send(PaillierCiphertexts(self.round, Tensor(ciphertexts), signature))

        if me.name in holders.names:
            survivors = await self._agree_on_survivors(digests, binding)
            vectors = await self._receive_randomizers({name: digests[name] for name in survivors}, randomizers)
            await self._share_decryption(key, secrets, sealed_share, vectors)

    async def _obtain_key(self, secrets: Secrets) -> tuple[ThresholdKey, bytes]:
        """Run step 2, and return the dealer's public key with this client's sealed share, which may be empty."""
        me = self.me
        holders = self.holders
        bits = MODULUS_BITS[self.stage.security]

        # The dealer must be trusted, so the server may not choose it freely.
        dealer = holders.parties[0]
        if dealer != min(holders.parties):
            raise self.reject(f"key roster rejected: the dealer '{dealer}' is not its first client by name")

        if me.name == dealer:
            numbers, shares = await me.compute(deal_sealed_key, holders, bits, secrets)
            signature = await me.sign(_PUBLIC_KEY_LABEL, _hash(holders.binding, *numbers))
            await self.send(DealtKey(self.round, numbers, signature, shares))

        dealt = await self.inbox.next(DealtKey)
        try:
            me.verify(dealer, _PUBLIC_KEY_LABEL, _hash(holders.binding, *dealt.numbers), dealt.signature)
        except IdentityError:
            raise self.reject(f"Paillier key rejected: the dealer '{dealer}' did not sign it for this roster") from None
        return ThresholdKey.parse(dealt.numbers, bits, holders.count), dealt.shares.get(me.name, b"")

    async def _agree_on_survivors(self, digests: Mapping[str, bytes], binding: bytes) -> list[str]:
        """Run step 5, and return the survivors once this holder is asked to decrypt their sum."""
        signatures = (await self.inbox.next(SignedSurvivors)).signatures
        survivors = list(signatures)
        self.check_survivors(survivors, digests)

        # Without the signatures, the server could list randomizers of its own under the names of all clients but one.
        for name, signature in signatures.items():
            try:
                self.me.verify(name, _COMMITMENTS_LABEL, binding, signature)
            except IdentityError:
                raise self.reject(
                    f"survivor list rejected: '{name}' did not sign this key and these commitments"
                ) from None

        await self.confirm_survivors(survivors, binding)
        return survivors

    async def _receive_randomizers(self, digests: Mapping[str, bytes], own: Array) -> list[Array]:
        """Return the randomizers of exactly the clients in ``digests``, each of the same form as this client's ``own``."""
        tensors = (await self.inbox.next(Randomizers)).vectors
        if tensors.keys() != digests.keys():
            raise self.reject("randomizers rejected: they are not those of the survivors")

        for name, tensor in tensors.items():
            has_same_form = tensor.dtype == own.dtype and tensor.shape == own.shape
            if not has_same_form or _commit(self.holders, name, tensor.array) != digests[name]:
                raise self.reject(f"randomizers rejected: '{name}' did not commit to these")
        return [tensor.array for tensor in tensors.values()]

    async def _share_decryption(
        self, key: ThresholdKey, secrets: Secrets, sealed_share: bytes, randomizers: Sequence[Array]
    ) -> None:
        """Finish step 6."""
        dealer = self.holders.parties[0]
        try:
            key_share = self.holders.open_share(self.me.name, PrivateKey(secrets.sealing), dealer, sealed_share)
        except SealError as error:
            await self.send(Withdraw(self.round, str(error)))
            raise

        vector = await self.me.compute(share_blinded_sum, key, key_share, randomizers)
        await self.send(DecryptionShare(self.round, Tensor(vector)))


@final
class Server(CommitteeServer):
    """The server's side of one round.

    Attributes:
        n_ciphertexts: the length of each encrypted vector.
        dealt, key: the dealer's message, and its public key (step 2).
        digests: each client's commitment (step 3).
        binding: what each client signs (step 4).
        ciphertexts, randomizers: each survivor's message, and its randomizers (step 4).
        unasked: the holders that wait for a request to decrypt (step 6).
    """

    dealt: DealtKey
    key: ThresholdKey
    binding: bytes

    def __init__(self, stage: CommitteeSum[Any], steps: ServerRound) -> None:
        super().__init__(stage, steps)
        self.n_ciphertexts = len(lay_out_slots(stage, steps.n_words, steps.request.size))
        self.digests: dict[str, bytes] = {}
        self.ciphertexts: dict[str, PaillierCiphertexts] = {}
        self.randomizers: dict[str, Tensor] = {}
        self.unasked: list[str] = []

    async def run(self) -> Collected[Mean[Any]]:
        """Run all steps and return the mean.

        Raises:
            ConfigError: the round is too short for an update of this size.
            QuorumNotReached: too few clients survived, or one corrupted the decryption.
        """
        steps = self.steps
        self._check_duration()
        if self.stage.is_emulated_directly(steps.me):
            return await self.emulate(_KEYS_END, order=sorted)

        roster = await self._distribute_key(await self.collect_keys(_KEYS_END))

        committed = await self.collect_inputs(_COMMITMENTS_END, RandomizerCommitment, roster, self._accept_commitment)
        self.binding = _bind_commitments(self.holders, self.key, self.digests)
        await broadcast(steps.me, committed, RandomizerCommitments(steps.round, self.digests))

        survivors = await self.collect_inputs(
            _CIPHERTEXTS_END, PaillierCiphertexts, committed, self._accept_ciphertexts
        )
        return await self._decrypt(survivors)

    def _check_duration(self) -> None:
        """Check that the key holders can decrypt the sum within a round."""
        seconds = estimate_decryption_seconds(self.n_ciphertexts, MODULUS_BITS[self.stage.security])
        available = self.steps.context.seconds
        if _TIME_MARGIN * seconds > available:
            raise ConfigError(
                f"encrypted_sum: a key holder takes about {seconds:,.0f} s of CPU time to decrypt {self.steps.request.size:,}"
                f" coordinates under Paillier, too long for a round of {available:.0f} s; set the protocol's deadline"
                f" to more than {math.ceil(_TIME_MARGIN * seconds)} s, or use secure_sum, which is far faster"
            )

    async def _distribute_key(self, clients: list[str]) -> list[str]:
        """Run step 2, and return the roster: ``clients`` without those that failed to deal."""
        steps = self.steps
        min_size = max(steps.quorum, self.stage.min_summands(steps.context))

        while True:
            steps.require(clients, min_size)
            keys = self.form_committee(sorted(clients))
            dealer = keys.names[0]
            await steps.me.send(dealer, keys)
            if await self._await_dealer(dealer, replacements=len(clients) - min_size):
                break

            await steps.me.send(dealer, Excused(steps.round))
            clients = [name for name in clients if name != dealer]

        await broadcast(steps.me, keys.names[1:], keys)
        dealt = self.dealt
        for name in clients:
            own_share = {name: dealt.shares[name]} if name in dealt.shares else {}
            await steps.me.send(name, DealtKey(steps.round, dealt.numbers, dealt.signature, own_share))
        return clients

    async def _await_dealer(self, dealer: str, replacements: int) -> bool:
        """Return whether the dealer sends a valid key in time. It shares the step's time with its possible replacements."""
        steps = self.steps
        elapsed = steps.get_elapsed_fraction()
        end = elapsed + (_DEALING_END - elapsed) / (1 + min(replacements, _MAX_RESERVED_DEALERS))

        # A dealer that is offline may return, but is awaited only if nobody can replace it.
        arrived = await steps.answers(
            end, DealtKey, [dealer], self._accept_dealt, None, has_quorum=lambda _: replacements > 0
        )
        return bool(arrived)

    async def _decrypt(self, survivors: list[str]) -> Collected[Mean[Any]]:
        """Run steps 5 and 6."""
        steps = self.steps
        live_holders = self.list_live_holders(self.ciphertexts)
        signatures = {name: self.ciphertexts[name].signature for name in survivors}
        await broadcast(steps.me, live_holders, SignedSurvivors(steps.round, signatures))
        witnesses = await self.collect_witnesses(_CONSISTENCY_END, live_holders)

        async def ask(names: Sequence[str]) -> None:
            self.unasked = [name for name in self.unasked if name not in names]
            await broadcast(steps.me, names, witnesses)
            await broadcast(steps.me, names, Randomizers(steps.round, self.randomizers))

        async def ask_remaining(*, until_enough: bool = False) -> None:
            await ask(self.unasked)
            waiting = [name for name in live_holders if name not in self.decryption_shares]
            enough = self.can_decrypt if until_enough else lambda: False
            await steps.confirm(_DECRYPTION_END, DecryptionShare, waiting, self._accept_share, enough)

        # Decryption is costly, so only as many holders are asked as it needs, unless one of them fails.
        self.unasked = live_holders
        first = [name for name in live_holders if name in self.signatures][: self.holders.threshold]
        await ask(first)
        await steps.answers(
            _FIRST_DECRYPTION_END, DecryptionShare, first, self._accept_share, None, has_quorum=lambda _: True
        )
        if not self.can_decrypt():
            await ask_remaining(until_enough=True)

        collected = await self.recover_mean(survivors, self._combine, ask_remaining, "decryption share")
        await broadcast(steps.me, self.unasked, Excused(steps.round))
        return collected

    async def _combine(self, shares: Mapping[str, Array]) -> EncodedInput:
        """Decrypt the survivors' sum with the first of these holders' decryption shares."""
        steps = self.steps
        points = [(x, shares[name]) for x, name in enumerate(self.holders.names, 1) if name in shares]
        vectors = [message.vector.array for message in self.ciphertexts.values()]
        plaintexts = await steps.me.compute(
            decrypt_plaintexts, self.key, dict(points[: self.holders.threshold]), vectors
        )
        return unpack_sum(self.stage, plaintexts, steps.n_words, steps.request.size)

    def _accept_dealt(self, sender: str, message: DealtKey) -> str | None:
        holders = self.holders
        if message.shares.keys() != frozenset(holders.names):
            return "key share recipients do not match the key holders"
        try:
            self.steps.me.verify(sender, _PUBLIC_KEY_LABEL, _hash(holders.binding, *message.numbers), message.signature)
            self.key = ThresholdKey.parse(message.numbers, MODULUS_BITS[self.stage.security], holders.count)
        except (IdentityError, MessageError) as error:
            return str(error)

        self.dealt = message
        return None

    def _accept_commitment(self, sender: str, message: RandomizerCommitment) -> str | None:
        if len(message.digest) != 32:
            return f"a commitment of {len(message.digest)} bytes"
        self.digests[sender] = message.digest
        return None

    def _accept_ciphertexts(self, sender: str, message: PaillierCiphertexts) -> str | None:
        if message.vector.shape[:1] != (self.n_ciphertexts,):
            return f"an encrypted vector of shape {message.vector.shape}"

        # The key holders make the same checks, and would otherwise all withdraw because of this client.
        try:
            self.steps.me.verify(sender, _COMMITMENTS_LABEL, self.binding, message.signature)
            randomizers = self.key.extract_randomizers(message.vector.array)
        except (IdentityError, MessageError) as error:
            return str(error)
        if _commit(self.holders, sender, randomizers) != self.digests[sender]:
            return "ciphertexts that do not match its commitment"

        self.ciphertexts[sender] = message
        self.randomizers[sender] = Tensor(randomizers)
        return None

    def _accept_share(self, sender: str, message: DecryptionShare) -> str | None:
        if message.vector.shape[:1] != (self.n_ciphertexts,):
            return f"decryption shares of shape {message.vector.shape}"
        self.decryption_shares[sender] = message.vector.array
        return None
