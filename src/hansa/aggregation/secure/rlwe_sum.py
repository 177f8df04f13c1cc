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

Unlike :mod:`Paillier <hansa.aggregation.secure.paillier_sum>`, this scheme needs no dealer, and is far faster per coordinate.
Multiparty RLWE with a collective public key (Mouchet et al., "Multiparty Homomorphic Encryption from
Ring-Learning-with-Errors", PETS 2021) needs larger ciphertexts, because smudging noise must hide the key in each partial
decryption. Here each key is used for one round only, so the holders can reveal the sum of the keys itself.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, final

import numpy as np

from hansa.aggregation.secure.committee_round import CommitteeClient, CommitteeServer, CommitteeSum, KeyList, SealingKey
from hansa.aggregation.secure.fixed_point import pack, pack_slots, unpack, unpack_slots
from hansa.aggregation.secure.messages import Witnessed, Witnesses
from hansa.aggregation.secure.plaintext_input import ROUNDING_LABEL, PlaintextInput
from hansa.aggregation.secure.secure_sum_base import EncodedInput, SecureInput, ServerRound
from hansa.aggregation.secure.side_values import get_summed_layout
from hansa.core.durations import measure_seconds
from hansa.core.message import Message
from hansa.core.params import Layout
from hansa.core.party import broadcast
from hansa.core.protocol import Collected, Excused, Numbered, Withdraw
from hansa.core.tensor import Array, Tensor
from hansa.core.update import Mean
from hansa.crypto.he.rlwe import decrypt, draw_key, encrypt, ring_dimension
from hansa.crypto.primitives.key_agreement import public_key
from hansa.crypto.primitives.prg import keystream, subkey
from hansa.crypto.primitives.secret_record import Secret
from hansa.crypto.secagg.key_committee import KeyHolders
from hansa.errors import SealError

# Each step's deadline as a fraction of the round. The first step includes local training.
_KEYS_END: Final = 0.7
_CIPHERTEXTS_END: Final = 0.85
_CONSISTENCY_END: Final = 0.92
_KEY_SUMS_END: Final = 1.0

_ERROR_BITS: Final = 16
"""The number of bits by which a ciphertext word is wider than a plaintext word. They hold the RLWE error."""
_LIMBS: Final = 4
"""The number of 16-bit limbs per 64-bit metadata word. Each limb is encrypted separately, so its sum cannot overflow."""
_SAMPLE_WORDS: Final = 32_768
"""The most words whose encryption an estimate times."""


class Encrypted(Numbered, frozen=True):
    """A client's RLWE ciphertext, and an encrypted share of its key for each key holder."""

    tag = "hansa.encrypted-sum.encrypted/1"
    discloses = "an encrypted vector, and encrypted shares of its key, which the server relays and cannot decrypt"
    summand_form = "masked"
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


MESSAGES: Final[tuple[type[Message], ...]] = (SealingKey, Encrypted, Witnessed, KeySum, Withdraw)
ANSWERS: Final[tuple[type[Message], ...]] = (KeyList, KeyShares, Witnesses, Excused)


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


def get_plain_bits(stage: CommitteeSum[Any]) -> int:
    """Return the bit width of a plaintext word: as many of the stage's slots as fit into 48 bits."""
    return stage.bits * (48 // stage.bits)


def get_dimension(stage: CommitteeSum[Any]) -> int:
    """Return the RLWE dimension, which is the length of a key."""
    return ring_dimension(get_plain_bits(stage), stage.security)


def count_words(stage: CommitteeSum[Any], size: int) -> int:
    """Return the number of plaintext words needed for ``size`` coordinates."""
    return math.ceil(size * stage.bits / get_plain_bits(stage))


def estimate_round_seconds(stage: CommitteeSum[Any], clients: int, size: int) -> float:
    """Estimate this machine's CPU time for the encryptions and the decryption, which costs about as much as one of them."""
    n_words = count_words(stage, size)
    sample = np.zeros(min(n_words, _SAMPLE_WORDS), np.uint64)
    seconds = measure_seconds(
        lambda: encrypt(sample, get_plain_bits(stage), bytes(32), bytes(32), get_dimension(stage))
    )
    return (clients + 1) * seconds * n_words / sample.size


def encrypt_input(
    stage: CommitteeSum[Any],
    holders: KeyHolders,
    me: str,
    secrets: Secrets,
    value: SecureInput,
    scalars: Sequence[str],
    layout: Layout | None = None,
) -> tuple[Tensor, dict[str, bytes]]:
    """Encode and encrypt a client's input; return the ciphertext and an encrypted key share for each key holder."""
    bits = get_plain_bits(stage)
    dimension = get_dimension(stage)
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
    stage: CommitteeSum[Any], holders: KeyHolders, sums: Mapping[str, Array], total: Array, size: int
) -> EncodedInput:
    """Reconstruct the aggregate key and decrypt the sum of the clients' encoded inputs.

    Args:
        stage: the settings that the clients used.
        holders, sums: the key committee, and each holder's share of the aggregate key.
        total: the sum of the ciphertexts.
        size: the dimension of an update.
    """
    plaintext = decrypt(total, get_plain_bits(stage), holders.join(sums), holders.binding)
    n_limbs = total.size - count_words(stage, size)
    words = _join_words(plaintext[:n_limbs], get_plain_bits(stage))
    codes = unpack_slots(plaintext[n_limbs:], stage.bits, size)
    return EncodedInput(words, codes)


@final
class Client(CommitteeClient):
    """A client's side of one round."""

    async def run(self, value: SecureInput) -> None:
        """Run steps 1 and 2, and the others if this client is a key holder."""
        me = self.me
        context = self.context
        secrets = Secrets(
            sealing=me.secret("sealing", self.round),
            key=me.secret("key", self.round),
            coins=me.secret("shares", self.round),
            rounding=me.secret(ROUNDING_LABEL, self.round),
        )

        await self.exchange_keys(public_key(secrets.sealing))
        vector, shares = await me.compute(
            encrypt_input,
            self.stage,
            self.holders,
            me.name,
            secrets,
            value,
            context.scalars,
            get_summed_layout(context),
        )
        await self.send(Encrypted(self.round, vector, shares))

        if me.name in self.holders.names:
            await self._serve_as_key_holder(secrets)

    async def _serve_as_key_holder(self, secrets: Secrets) -> None:
        """Run steps 3 and 4: sign the survivor list, and release the sum of the key shares once enough holders agree."""
        me = self.me
        holders = self.holders

        # The shares are keyed by their senders, so their keys are the survivor list.
        key_shares = (await self.inbox.next(KeyShares)).shares
        self.check_survivors(list(key_shares), holders.parties)
        try:
            key_sum = await me.compute(holders.add, me.name, secrets.sealing, key_shares, get_dimension(self.stage))
        except SealError as error:
            await self.send(Withdraw(self.round, str(error)))
            raise

        await self.confirm_survivors(key_shares, holders.binding)
        await self.send(KeySum(self.round, Tensor(key_sum)))


@final
class Server(CommitteeServer):
    """The server's side of one round. A holder's decryption share is its share of the aggregate key.

    Attributes:
        ciphertext_sum: the running sum of the ciphertexts (step 2).
        shares: the encrypted key shares, by survivor and then by key holder (step 2).
    """

    def __init__(self, stage: CommitteeSum[Any], steps: ServerRound) -> None:
        super().__init__(stage, steps)
        n_words = _LIMBS * steps.n_words + count_words(stage, steps.request.size)
        self.ciphertext_sum: Array = np.zeros(n_words, np.uint64)
        self.shares: dict[str, dict[str, bytes]] = {}

    async def run(self) -> Collected[Mean[Any]]:
        """Run all steps and return the mean.

        Raises:
            QuorumNotReached: too few clients survived, or one corrupted the decryption.
        """
        steps = self.steps
        if self.stage.is_emulated_directly(steps.me):
            return await self.emulate(_KEYS_END, order=list)

        # Steps 1 and 2
        roster = await self.collect_keys(_KEYS_END)
        await broadcast(steps.me, roster, self.form_committee(roster))
        survivors = await self.collect_inputs(_CIPHERTEXTS_END, Encrypted, roster, self._accept_ciphertext)

        # Step 3
        live_holders = self.list_live_holders(self.shares)
        for holder in live_holders:
            shares = {name: self.shares[name][holder] for name in survivors}
            await steps.me.send(holder, KeyShares(steps.round, shares))
        await broadcast(steps.me, live_holders, await self.collect_witnesses(_CONSISTENCY_END, live_holders))

        # Step 4
        async def collect_remaining() -> None:
            late = [name for name in live_holders if name not in self.decryption_shares]
            await steps.confirm(_KEY_SUMS_END, KeySum, late, self._accept_key_sum, enough=lambda: False)

        await steps.confirm(_KEY_SUMS_END, KeySum, live_holders, self._accept_key_sum, self.can_decrypt)
        return await self.recover_mean(survivors, self._decrypt, collect_remaining, "sum of key shares")

    async def _decrypt(self, key_sums: Mapping[str, Array]) -> EncodedInput:
        size = self.steps.request.size
        return await self.steps.me.compute(decrypt_sum, self.stage, self.holders, key_sums, self.ciphertext_sum, size)

    def _accept_ciphertext(self, sender: str, message: Encrypted) -> str | None:
        vector = message.vector
        bits = get_plain_bits(self.stage) + _ERROR_BITS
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

    def _accept_key_sum(self, sender: str, message: KeySum) -> str | None:
        share = message.share
        if share.dtype != np.uint32 or share.shape != (get_dimension(self.stage),):
            return f"a sum of key shares of dtype {share.dtype} and shape {share.shape}"
        self.decryption_shares[sender] = share.array
        return None
