"""Secure aggregation by key-homomorphic RLWE encryption, with threshold decryption by a committee of key holders.

1. The clients exchange ephemeral public keys.
2. Client i sends Enc(k_i, x_i) under a fresh key k_i, with an encrypted share of k_i for each key holder. The server
   adds the ciphertexts, which gives Enc(sum_i k_i, sum_i x_i).
3. Consistency check: each key holder signs the survivor list, the clients whose key shares it is asked to add.
4. If enough holders signed the same list, each returns the sum of its shares. A threshold of these reconstructs
   sum_i k_i, which decrypts the sum of the updates and nothing else.

No other party ever holds a key that decrypts an individual update or a second sum.

A plaintext is a vector of words of ``plain_bits`` bits. It starts with the client's 64-bit metadata (count, weight and
side values), each split into four *limbs*. The update follows, with as many coordinates (*slots*) per word as fit.

Sources: Karthikeyan and Polychroniadou, "OPA: One-shot Private Aggregation with Single Client Interaction", CRYPTO
2025, for steps 2 and 4; Bonawitz et al., "Practical Secure Aggregation for Privacy-Preserving Machine Learning", CCS
2017, for step 3. :mod:`hansa.crypto.he.rlwe` cites the sources of the cipher.

Why this scheme: threshold Paillier needs a trusted dealer or a lengthy distributed modulus generation, and is far
slower per coordinate. Multiparty RLWE with a collective public key (Mouchet et al., "Multiparty Homomorphic Encryption
from Ring-Learning-with-Errors", PETS 2021) needs larger ciphertexts, because smudging noise must hide the key in each
partial decryption. Here each key is used for one round only, so the holders can reveal the sum of the keys itself.
"""

from __future__ import annotations

import math
from collections.abc import Container, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from hashlib import blake2b
from typing import Any, ClassVar, Final, Literal, final

import numpy as np

from hansa.aggregation.secure.fixed_point import pack, pack_slots, unpack, unpack_slots
from hansa.aggregation.secure.messages import Witnessed, Witnesses
from hansa.aggregation.secure.plaintext_input import ROUNDING_LABEL, PlaintextInput
from hansa.aggregation.secure.plaintext_sum import gather_plaintext
from hansa.aggregation.secure.secure_sum_base import (
    COUNT_WORD,
    ClientInbox,
    EncodedInput,
    S,
    SecureInput,
    SecureSumBase,
    ServerRound,
    check_consistency,
    check_roster,
)
from hansa.aggregation.secure.side_values import get_summed_layout
from hansa.config.aliases import accepts_spellings_of
from hansa.core.message import Message, encode
from hansa.core.params import Layout
from hansa.core.party import Party, broadcast
from hansa.core.privacy.threat_model import ThreatModel
from hansa.core.protocol import Aggregation, Collected, Excused, Numbered, RoundContext, Withdraw
from hansa.core.tensor import Array, Tensor
from hansa.core.terms import Terms
from hansa.core.update import Mean
from hansa.crypto.he.rlwe import MAX_MODULUS_BITS, Level, decrypt, draw_key, encrypt, ring_dimension
from hansa.crypto.primitives.key_agreement import public_key
from hansa.crypto.primitives.prg import keystream, subkey
from hansa.crypto.primitives.secret_record import Secret
from hansa.crypto.secagg.key_committee import KeyHolders, signature_quorum
from hansa.crypto.secagg.pairwise_masks import check_group
from hansa.crypto.secagg.thresholds import MIN_CLIENTS, count_corrupt, survivor_threshold
from hansa.errors import ConfigError, QuorumNotReached, RunError, SealError

THREAT_MODEL: Final = ThreatModel(
    "A malicious server that colludes with up to a fraction ``max_colluding_fraction`` of the plan's cohort (at least one client),"
    " key holders or not, whichever roster it sends (:mod:`hansa.crypto.secagg.thresholds`). It learns who participated"
    " and the sum over the honest survivors: more than half of the roster's honest clients, and at least two. It may"
    " equivocate, but cannot collect enough signatures for two sums of one roster. If the quorum allows, it can split"
    " the honest clients into disjoint rosters and learn the sum of each. This assumes that the enrolling operator"
    " issued each party its own certificate. A corrupt client can shift the sum by any vector undetected; only"
    " accidental corruption is detected. A corrupt client can also abort a round. Only differential privacy limits what"
    " the sum itself reveals. Weights, losses and running statistics are summed in limbs, whose carries are masked only"
    " weakly; distributed DP sends none of them. Clients do not verify client sampling. An eavesdropper who records a"
    " round and later breaks X25519 could recover its keys."
)

MAX_COHORT: Final = 100
"""The maximum number of clients in one sum: the server relays one key share per client and key holder."""

# Each step's deadline as a fraction of the round. The first step includes local training.
_KEYS_END: Final = 0.7
_CIPHERTEXTS_END: Final = 0.85
_CONSISTENCY_END: Final = 0.92
_KEY_SUMS_END: Final = 1.0

_ERROR_BITS: Final = 16
"""The number of bits by which a ciphertext word is wider than a plaintext word. They hold the RLWE error."""
_LIMBS: Final = 4
"""The number of 16-bit limbs per 64-bit metadata word. Each limb is encrypted separately, so its sum cannot overflow."""
_KEYS_LABEL = "encrypted-sum/keys/2"
_SURVIVORS_LABEL = "encrypted-sum/survivors"


class SealingKey(Numbered, frozen=True):
    """A client's ephemeral public key, signed for this round and model."""

    tag = "hansa.encrypted-sum.key/1"
    discloses = "an ephemeral public key"

    sealing: bytes
    signature: bytes


class KeyList(Numbered, frozen=True):
    """All clients' public keys; the first clients in the list are the key holders."""

    tag = "hansa.encrypted-sum.keys/1"
    discloses = "the round's participants and their public keys"

    names: list[str]
    sealing: list[bytes]
    signatures: list[bytes]


class Encrypted(Numbered, frozen=True):
    """A client's RLWE ciphertext, and an encrypted share of its key for each key holder."""

    tag = "hansa.encrypted-sum.encrypted/1"
    discloses = "an encrypted vector, and encrypted shares of its key, which the server relays and cannot decrypt"
    plaintext_form = PlaintextInput

    vector: Tensor
    shares: dict[str, bytes]


class KeyShares(Numbered, frozen=True):
    """The encrypted key shares for one key holder, indexed by surviving client."""

    tag = "hansa.encrypted-sum.shares/1"
    discloses = "the survivor list, and one share of each survivor's key"

    shares: dict[str, bytes]


class KeySum(Numbered, frozen=True):
    """A key holder's share of the sum of the survivors' keys."""

    tag = "hansa.encrypted-sum.key-sum/1"
    discloses = "a share of the sum of all keys, but of no individual key"

    share: Tensor


@final
@dataclass(frozen=True, slots=True, repr=False)
class Secrets(Secret):
    """A client's per-round secrets, 32 bytes each.

    Args:
        sealing: the private key that decrypts the shares addressed to this client.
        key: the seed of its RLWE key.
        coins: the randomness for secret sharing.
        rounding: the randomness for stochastic rounding.
    """

    sealing: bytes
    key: bytes
    coins: bytes
    rounding: bytes


@final
@dataclass(frozen=True)
class EncryptedSum(SecureSumBase[S]):
    """Secure aggregation by additively homomorphic encryption with threshold decryption. See :func:`encrypted_sum`."""

    key_holders: int | None = None
    security: Level = "128-bit"

    called: ClassVar[str] = "encrypted_sum"
    effect: ClassVar[str] = (
        "secure aggregation: the server adds encrypted updates and cannot decrypt an individual one,"
        " {collusion} with it"
    )

    def __post_init__(self) -> None:
        SecureSumBase.__post_init__(self)
        if self.key_holders is not None and self.key_holders < MIN_CLIENTS:
            raise ConfigError(f"encrypted_sum: key_holders must be at least {MIN_CLIENTS}, not {self.key_holders}")
        if self.security not in MAX_MODULUS_BITS:
            raise ConfigError(
                f"encrypted_sum: security must be one of {', '.join(MAX_MODULUS_BITS)}, not {self.security!r}"
            )

    @property
    def carries_extras(self) -> bool:
        return True

    @property
    def messages(self) -> tuple[type[Message], ...]:
        """The message classes that the clients send to the aggregator."""
        return (SealingKey, Encrypted, Witnessed, KeySum, Withdraw)

    @property
    def answers(self) -> tuple[type[Message], ...]:
        """The message classes that the aggregator sends to the clients."""
        return (KeyList, KeyShares, Witnesses, Excused)

    def check(self, terms: Terms, *, before: Sequence[Any] = ()) -> None:
        SecureSumBase.check(self, terms, before=before)
        cohort = len(terms.named) if terms.named is not None else terms.cohort
        if cohort is None:
            return
        if cohort > MAX_COHORT:
            raise ConfigError(
                f"encrypted_sum: a cohort of {cohort} is too large for one sum; lower it to {MAX_COHORT},"
                " or use secure_sum, which splits it into groups"
            )

        committee_size = min(cohort, self.key_holders or cohort)
        if signature_quorum(committee_size, cohort, self.max_colluding_fraction) > committee_size:
            raise ConfigError(
                f"encrypted_sum: {committee_size} key holders among {cohort} clients could all collude; set key_holders ="
                f" {count_corrupt(cohort, self.max_colluding_fraction) + 1} or more"
            )

    async def take_part(self, me: Party, answers: ClientInbox, occasion: RoundContext, value: SecureInput) -> None:
        """Run a client's side of one round."""
        round = occasion.round
        to = answers.aggregator
        secrets = Secrets(
            sealing=me.secret("sealing", round),
            key=me.secret("key", round),
            coins=me.secret("shares", round),
            rounding=me.secret(ROUNDING_LABEL, round),
        )

        # Step 1: exchange ephemeral public keys.
        local_key = public_key(secrets.sealing)
        signature = await me.sign(_KEYS_LABEL, occasion.binding() + local_key)
        await me.send(to, SealingKey(round, local_key, signature))

        keys = await answers.next(KeyList)
        check_roster(
            me,
            occasion,
            label=_KEYS_LABEL,
            names=keys.names,
            signatures=keys.signatures,
            keys=(keys.sealing,),
            local_keys=(local_key,),
            min_size=self.min_summands(occasion),
        )
        # `witnesses` is the number of holders that must sign the survivor list, which grows with the colluding clients.
        holders = self.holders(occasion, keys)
        if holders.witnesses > holders.count:
            raise RunError(
                f"key roster rejected: all {holders.count} key holders could collude", party=me.name, round=round
            )

        # Step 2: send the encrypted input with the shares of its key.
        vector, shares = await me.compute(
            encrypt_input, self, holders, me.name, secrets, value, occasion.scalars, get_summed_layout(occasion)
        )
        await me.send(to, Encrypted(round, vector, shares))

        if me.name in holders.names:
            await self._serve_as_key_holder(me, answers, occasion, holders, secrets)

    async def _serve_as_key_holder(
        self, me: Party, answers: ClientInbox, context: RoundContext, holders: KeyHolders, secrets: Secrets
    ) -> None:
        """Run steps 3 and 4: sign the survivor list, and release the sum of the key shares once enough holders agree."""
        round = context.round
        to = answers.aggregator

        # Step 3. The shares are keyed by their senders, so their keys are the survivor list.
        key_shares: dict[str, bytes] = (await answers.next(KeyShares)).shares
        min_size = max(self.fewest(holders), context.quorum)
        check_group(me.name, list(key_shares), holders.parties, min_size, "survivors")
        try:
            key_sum = await me.compute(holders.add, me.name, secrets.sealing, key_shares, self.dimension)
        except SealError as error:
            await me.send(to, Withdraw(round, str(error)))
            raise

        statement = holders.binding + blake2b(repr(sorted(key_shares)).encode(), digest_size=32).digest()
        await me.send(to, Witnessed(round, await me.sign(_SURVIVORS_LABEL, statement)))

        # Step 4. The sums for two different lists would reveal their difference, so enough holders must agree on one.
        signatures = (await answers.next(Witnesses)).signatures
        check_consistency(
            me,
            round,
            label=_SURVIVORS_LABEL,
            statement=statement,
            signatures=signatures,
            signers=holders.names,
            threshold=holders.witnesses,
        )
        await me.send(to, KeySum(round, Tensor(key_sum)))

    def fewest(self, holders: KeyHolders) -> int:
        """Return the minimum number of survivors, such that the sum includes more than half of the honest clients."""
        return survivor_threshold(len(holders.parties), holders.cohort, self.max_colluding_fraction)

    @property
    def plain_bits(self) -> int:
        """The bit width of a plaintext word: as many ``bits``-wide slots as fit into 48 bits."""
        return self.bits * (48 // self.bits)

    @property
    def dimension(self) -> int:
        """The RLWE dimension, which is the length of a key."""
        return ring_dimension(self.plain_bits, self.security)

    def holders(self, occasion: RoundContext, keys: KeyList) -> KeyHolders:
        """Return the round's key committee, bound to this key roster and round context."""
        binding = blake2b(occasion.binding() + encode(keys), digest_size=32, person=b"hansa.encrypted").digest()
        count = min(len(keys.names), self.key_holders or len(keys.names))

        return KeyHolders(
            parties=tuple(keys.names),
            sealing=tuple(keys.sealing),
            count=count,
            binding=binding,
            corrupt=self.max_colluding_fraction,
            cohort=max(occasion.cohort, len(keys.names)),
        )

    def words_of(self, size: int) -> int:
        """Return the number of plaintext words needed for ``size`` coordinates."""
        return math.ceil(size * self.bits / self.plain_bits)

    async def sum_up(self, steps: ServerRound) -> Collected[Mean[S]]:
        """Run the server's side of one round."""
        if self.is_emulated_directly(steps.me):
            return await self._emulate(steps)
        return await _Server(self, steps).run()

    async def _emulate(self, steps: ServerRound) -> Collected[Mean[S]]:
        """Compute the same mean from plaintext inputs, in a simulation."""
        plaintext = await gather_plaintext(self, steps, _KEYS_END)
        holders = self.holders(steps.context, KeyList(steps.round, names=plaintext.roster, sealing=[], signatures=[]))
        _check_committee(steps, holders)

        survivors = plaintext.select_survivors(plaintext.roster)
        steps.require(survivors, self.fewest(holders))
        _list_live_holders(steps, holders, frozenset(survivors))
        return await plaintext.average(survivors)


def _check_committee(steps: ServerRound, holders: KeyHolders) -> None:
    """Abort the round unless the key committee is certain to include an honest client."""
    if holders.witnesses > holders.count:
        raise steps.abort(f"all {holders.count} key holders could collude; raise key_holders")


def _list_live_holders(steps: ServerRound, holders: KeyHolders, survivors: Container[str]) -> list[str]:
    """Return the key holders among the survivors, and abort the round if they are too few to decrypt."""
    live_holders = [name for name in holders.names if name in survivors]
    if len(live_holders) < holders.witnesses:
        raise steps.abort(f"{len(live_holders)} key holders remain, but {holders.witnesses} are required")
    return live_holders


def encrypt_input(
    stage: EncryptedSum[Any],
    holders: KeyHolders,
    me: str,
    secrets: Secrets,
    value: SecureInput,
    scalars: Sequence[str],
    layout: Layout | None = None,
) -> tuple[Tensor, dict[str, bytes]]:
    """Encode and encrypt a client's input; return the ciphertext and an encrypted key share for each key holder."""
    bits = stage.plain_bits
    dimension = stage.dimension
    n_clients = len(holders.parties)

    words, codes = stage.numbers(value, n_clients, scalars, secrets.rounding, layout)
    limbs = _split_words(words, bits, n_clients, subkey(secrets.rounding, "word carries"))
    plaintext = np.concatenate([limbs, pack_slots(codes, stage.bits)]) & np.uint64(2**bits - 1)

    ciphertext = encrypt(plaintext, bits, secrets.key, holders.binding, dimension)
    shares = holders.deal(me, secrets.sealing, draw_key(secrets.key, dimension), secrets.coins)
    return Tensor(pack(ciphertext, bits + _ERROR_BITS)), shares


def _split_words(words: Array, bits: int, parties: int, seed: bytes) -> Array:
    """Split 64-bit words into signed limbs, ``uint64``, whose sums over ``parties`` clients fit into ``bits`` bits.

    The sums of plain 16-bit limbs would reveal the carries of the addition, which depend on the individual words. So
    limb j gains r_j 2^16 and limb j + 1 loses r_j, for a random r_j; the last carry vanishes modulo 2^64.
    """
    limbs = words.view("<u2").astype(np.int64).reshape(-1, _LIMBS)

    # Random signed integers of this width keep |r_j| 2^16 <= 2^(bits - 2) / parties.
    carry_bits = bits - 17 - parties.bit_length()
    carries = np.frombuffer(keystream(seed, 8 * limbs.size), "<i8").reshape(limbs.shape)
    carries = carries >> (64 - carry_bits)
    limbs += carries << 16
    limbs[:, 1:] -= carries[:, :-1]

    return limbs.ravel().view(np.uint64)


def _join_words(limbs: Array, bits: int) -> Array:
    """Return the sum of the words modulo 2^64, given the sums of their limbs modulo ``2**bits``."""
    # Shifting up and arithmetically back down extends the sign of a `bits`-wide integer.
    unused = 64 - bits
    signed = (limbs.view(np.int64).reshape(-1, _LIMBS) << unused) >> unused

    limb_offsets = np.arange(0, 64, 16, dtype=np.uint64)
    words: Array = (signed.view(np.uint64) << limb_offsets).sum(axis=1, dtype=np.uint64)
    return words


def decrypt_sum(
    stage: EncryptedSum[Any], holders: KeyHolders, sums: Mapping[str, Array], total: Array, size: int
) -> EncodedInput:
    """Reconstruct the aggregate key and decrypt the sum of the clients' encoded inputs.

    Args:
        stage: the settings that the clients used.
        holders, sums: the key committee, and each holder's share of the aggregate key.
        total: the sum of the ciphertexts.
        size: the dimension of an update.
    """
    plaintext = decrypt(total, stage.plain_bits, holders.join(sums), holders.binding)
    n_limbs = total.size - stage.words_of(size)
    words = _join_words(plaintext[:n_limbs], stage.plain_bits)
    codes = unpack_slots(plaintext[n_limbs:], stage.bits, size)
    return EncodedInput(words, codes)


@accepts_spellings_of(EncryptedSum)
def encrypted_sum(
    max_colluding_fraction: float = 0.2,
    key_holders: int | None = None,
    *,
    bits: int = 32,
    security: Level = "128-bit",
    weights: Literal["uniform", "examples"] = "uniform",
    max_weight: float | None = None,
) -> Aggregation[S, Mean[S]]:
    """Average the clients' updates under additively homomorphic encryption, with threshold decryption.

    *Guarantees*: those of :func:`~hansa.aggregation.secure_sum`. A malicious server that colludes with up to
    ``max_colluding_fraction`` of the plan's cohort learns only the sum of the other clients' updates. The sum is exact in fixed point.

    Key holders may drop out down to the number in the table. Below it the round aborts with ``QuorumNotReached``; it
    never returns a wrong sum. A single holder that returns a wrong share is identified and excluded if another can
    replace it. Other clients may drop out as long as more than half remain.

    Unlike with ``secure_sum``, a client's work barely grows with the cohort, and dropouts cost the server nothing. A
    client that is not a key holder is finished once it has sent its update. A coordinate takes 6 bytes with 32 bits, 4
    with 24, and 2.7 with 16. Each client also sends 8 or 16 kB per key holder.

    ========  ===========  =============  ======================
    cohort    key holders  may collude    holders that must stay
    ========  ===========  =============  ======================
    3         3            1              3
    4         4            1              3
    10        5            2              4
    10        10           2              7
    100       30           20             26
    ========  ===========  =============  ======================

    >>> import hansa as hs
    >>> pipeline = hs.clip(1.0) | hs.encrypted_sum()

    Args:
        max_colluding_fraction: the fraction of the plan's cohort that may collude with the server; at least one client, unless 0.
        key_holders: the size of the key committee; all clients by default. Its members are the first responders in
            invitation order.
        bits: the bits per coordinate: 16, 24 or 32.
        security: the security level per the Homomorphic Encryption Standard: ``"128-bit"``, ``"192-bit"`` or
            ``"256-bit"``.
        weights: ``"uniform"`` gives all clients equal weight, whatever the algorithm asks for. With ``"examples"`` they
            have the weights of ``mean()``, and the server learns the total.
        max_weight: with ``"examples"``, the cap on a client's example count. Set it to about the size of the largest party,
            because the rounding error grows with it.

    Raises:
        ConfigError: the settings are inconsistent.
    """
    return EncryptedSum(max_colluding_fraction, bits, weights, max_weight, key_holders, security)


@final
class _Server:
    """The server's side of one round.

    Each ``_accept_*`` method handles one client's message of a step. It records the message in the attribute of that
    step, or returns the reason for rejecting it.

    Attributes:
        keys: each client's public key (step 1).
        holders: the key committee, which exists from the end of step 1 on. ``holders.witnesses`` of them must sign
            the survivor list, and the key sums of ``holders.threshold`` of them decrypt.
        ciphertext_sum: the running sum of the ciphertexts (step 2).
        shares: the encrypted key shares, by survivor and then by key holder (step 2).
        signatures: each holder's signature on the survivor list (step 3).
        key_sums: each holder's share of the aggregate key (step 4).
    """

    holders: KeyHolders

    def __init__(self, stage: EncryptedSum[Any], steps: ServerRound) -> None:
        self.stage = stage
        self.steps = steps
        self.keys: dict[str, SealingKey] = {}
        n_words = _LIMBS * steps.n_words + stage.words_of(steps.request.size)
        self.ciphertext_sum: Array = np.zeros(n_words, np.uint64)
        self.shares: dict[str, dict[str, bytes]] = {}
        self.signatures: dict[str, bytes] = {}
        self.key_sums: dict[str, Array] = {}

    async def run(self) -> Collected[Mean[Any]]:
        """Run all phases and return the mean.

        Raises:
            QuorumNotReached: too few clients survived, or one corrupted the decryption.
        """
        roster = await self._exchange_keys()
        survivors = await self._collect_ciphertexts(roster)
        live_holders = await self._collect_key_sums(survivors)
        total = await self._recover_sum(len(survivors), live_holders)

        steps = self.steps
        mean = self.stage.mean(steps, [(total, len(self.holders.parties))], len(survivors))
        return Collected(mean, survivors, steps.refused, notes=steps.notes)

    async def _exchange_keys(self) -> list[str]:
        """Run step 1: collect and broadcast the clients' public keys, choose the key holders, and return the roster."""
        steps = self.steps
        invited = list(steps.request.invited)
        enough = steps.request.enough
        roster = await steps.run_phase(
            _KEYS_END, SealingKey, invited, self._accept_key, enough=lambda: len(self.keys) >= enough
        )

        messages = [self.keys[name] for name in roster]
        keys = KeyList(
            round=steps.round,
            names=roster,
            sealing=[message.sealing for message in messages],
            signatures=[message.signature for message in messages],
        )
        self.holders = self.stage.holders(steps.context, keys)
        _check_committee(steps, self.holders)

        await broadcast(steps.me, roster, keys)
        return roster

    async def _collect_ciphertexts(self, roster: list[str]) -> list[str]:
        """Run step 2: add up the clients' ciphertexts, and return the survivors."""
        holders = self.holders
        min_survivors = self.stage.fewest(holders)

        def has_threshold(names: Sequence[str]) -> bool:
            n_holders = len(set(names) & set(holders.names))
            return len(names) >= min_survivors and n_holders >= holders.witnesses

        survivors = await self.steps.run_phase(
            _CIPHERTEXTS_END, Encrypted, roster, self._accept_ciphertext, has_threshold=has_threshold
        )
        self.steps.require(survivors, min_survivors)
        return survivors

    async def _collect_key_sums(self, survivors: Sequence[str]) -> list[str]:
        """Run steps 3 and 4: gather the holders' signatures, then their sums of shares; return the surviving holders."""
        steps = self.steps
        holders = self.holders
        live_holders = _list_live_holders(steps, holders, self.shares)

        for holder in live_holders:
            shares = {name: self.shares[name][holder] for name in survivors}
            await steps.me.send(holder, KeyShares(steps.round, shares))

        def is_consistent() -> bool:
            return len(self.signatures) >= holders.witnesses

        def can_decrypt() -> bool:
            return len(self.key_sums) >= holders.threshold

        await steps.confirm(_CONSISTENCY_END, Witnessed, live_holders, self._accept_signature, is_consistent)
        await broadcast(steps.me, live_holders, Witnesses(steps.round, self.signatures))
        await steps.confirm(_KEY_SUMS_END, KeySum, live_holders, self._accept_key_sum, can_decrypt)
        return live_holders

    async def _recover_sum(self, count: int, live_holders: Sequence[str]) -> EncodedInput:
        """Decrypt the sum of ``count`` clients' inputs. If its count word is wrong, retry without each holder in turn.

        Raises:
            QuorumNotReached: no attempt decrypts the sum.
        """
        steps = self.steps
        holders = self.holders

        async def decrypt_with(key_sums: Mapping[str, Array]) -> EncodedInput:
            size = steps.request.size
            return await steps.me.compute(decrypt_sum, self.stage, holders, key_sums, self.ciphertext_sum, size)

        total = await decrypt_with(self.key_sums)
        if total.words[COUNT_WORD] == count:
            return total

        # One of the holders so far may have sent a wrong sum. Replacing it needs the sums of the slower holders too.
        suspects = list(self.key_sums)
        with suppress(QuorumNotReached):  # some holders may have dropped out
            late = [name for name in live_holders if name not in self.key_sums]
            await steps.confirm(_KEY_SUMS_END, KeySum, late, self._accept_key_sum, enough=lambda: False)

        for suspect in suspects:
            others = {name: key_sum for name, key_sum in self.key_sums.items() if name != suspect}
            if len(others) < holders.threshold:
                break

            total = await decrypt_with(others)
            if total.words[COUNT_WORD] == count:
                steps.refused[suspect] = "a wrong sum of key shares"
                return total

        raise steps.abort("a client shared a key other than its encryption key, or key holders sent wrong sums")

    def _accept_key(self, sender: str, message: SealingKey) -> str | None:
        signed = self.steps.context.binding() + message.sealing
        reason = self.steps.validate_keys(sender, _KEYS_LABEL, signed, message.signature, (message.sealing,))
        if reason is None:
            self.keys[sender] = message
        return reason

    def _accept_ciphertext(self, sender: str, message: Encrypted) -> str | None:
        vector = message.vector
        bits = self.stage.plain_bits + _ERROR_BITS
        packed_dtype = pack(self.ciphertext_sum[:0], bits).dtype  # Packing no words is a cheap way to learn the dtype.
        packed_bytes = self.ciphertext_sum.size * bits // 8
        packed_size = packed_bytes // packed_dtype.itemsize
        if vector.dtype != packed_dtype or vector.shape != (packed_size,):
            return f"an encrypted vector of dtype {vector.dtype} and shape {vector.shape}"
        if message.shares.keys() != frozenset(self.holders.names):
            return "key share recipients do not match the key holders"

        self.ciphertext_sum += unpack(vector.array, bits, width=8)
        self.shares[sender] = message.shares
        return None

    def _accept_signature(self, sender: str, message: Witnessed) -> str | None:
        self.signatures[sender] = message.signature
        return None

    def _accept_key_sum(self, sender: str, message: KeySum) -> str | None:
        share = message.share
        if share.dtype != np.uint32 or share.shape != (self.stage.dimension,):
            return f"a sum of key shares of dtype {share.dtype} and shape {share.shape}"
        self.key_sums[sender] = share.array
        return None
