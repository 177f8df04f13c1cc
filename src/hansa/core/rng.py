"""Splittable, counter-based random keys, independent of call order and machine.

A public :class:`Key` has 128 bits. A party's keys are derived from (seed, party, label, indices), so a draw does not
depend on earlier draws. Secret randomness (masks, cryptographic keys, DP noise) comes from the operating system, and
:meth:`Key.of_secret` wraps it for functions that take a key.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from hashlib import blake2b
from typing import Any, final

import msgspec
import numpy as np
import numpy.typing as npt
from numpy.random.bit_generator import ISeedSequence

_PUBLIC_BYTES = 16
_SECRET_BYTES = 32
"""The lengths of a public and of a secret key, in bytes. The length is what distinguishes them."""

# The constants of SplitMix64: the increment of its state, and the multipliers and shifts of its output function.
_GOLDEN = np.uint64(0x9E3779B97F4A7C15)
_MIX_1 = np.uint64(0xBF58476D1CE4E5B9)
_MIX_2 = np.uint64(0x94D049BB133111EB)
_S30 = np.uint64(30)
_S27 = np.uint64(27)
_S31 = np.uint64(31)


@final
class _PhiloxSeed(ISeedSequence):
    """A Philox key wrapped as a seed sequence. Given a plain key, NumPy would read OS entropy and then discard it."""

    __slots__ = ("words",)

    def __init__(self, digest: bytes) -> None:
        self.words = np.frombuffer(digest, "<u8")

    def generate_state(self, n_words: int, dtype: Any = np.uint64) -> npt.NDArray[np.uint64]:
        """Return the two words of the Philox key."""
        return self.words


class Key(msgspec.Struct, frozen=True, gc=False):
    """A node in a key derivation tree: public if derived from :meth:`root`, secret if from :meth:`of_secret`.

    >>> Key.root(7).child("cohort", 3) == Key.root(7).child("cohort", 3)
    True
    >>> Key.root(7).child("cohort", 3) == Key.root(7).child("cohort", 4)
    False
    """

    digest: bytes

    @staticmethod
    def root(seed: int) -> Key:
        """Return the root for a plan's ``seed`` (any integer)."""
        return Key(blake2b(str(seed).encode(), digest_size=_PUBLIC_BYTES, person=b"hansa.rng").digest())

    @staticmethod
    def of_secret(secret: bytes) -> Key:
        """Derive a key from 32 secret bytes. Only their holder can compute it and its descendants.

        >>> Key.of_secret(bytes(32)).child("noise", 1).secret, Key.root(7).secret
        (True, False)
        """
        return Key(blake2b(secret, digest_size=_SECRET_BYTES, person=b"hansa.rng").digest())

    @property
    def secret(self) -> bool:
        """Whether the key comes from a secret."""
        return len(self.digest) == _SECRET_BYTES

    def child(self, label: str, *indices: int) -> Key:
        """Derive the child key for ``label`` and ``indices``."""
        text = f"{label}\0{indices}" if indices else label
        return Key(blake2b(text.encode(), digest_size=len(self.digest), key=self.digest).digest())

    def derive_children(self, prefixes: Iterable[str], label: str, *indices: int) -> list[Key]:
        """Return ``child(prefix + label, *indices)`` for each prefix.

        >>> Key.root(7).derive_children(["a", "b"], "/fit", 3)[1] == Key.root(7).child("b/fit", 3)
        True
        """
        suffix = f"{label}\0{indices}" if indices else label
        new_hasher = blake2b(digest_size=len(self.digest), key=self.digest).copy
        children = []
        for prefix in prefixes:
            hasher = new_hasher()
            hasher.update((prefix + suffix).encode())
            children.append(Key(hasher.digest()))

        return children

    def derive_numbered_digests(self, label: str, numbers: Iterable[int]) -> list[bytes]:
        """Return the digest of ``child(label, number)`` for each number.

        >>> Key.root(7).derive_numbered_digests("message", [2, 3])[1] == Key.root(7).child("message", 3).digest
        True
        """
        prefixed = blake2b(f"{label}\0(".encode(), digest_size=len(self.digest), key=self.digest)
        digests = []
        for number in numbers:
            hasher = prefixed.copy()
            hasher.update(b"%d,)" % number)
            digests.append(hasher.digest())

        return digests

    def generator(self) -> np.random.Generator:
        """Return a NumPy generator (Philox) that starts at this key."""
        words: Any = _PhiloxSeed(self.digest[:_PUBLIC_BYTES])  # an ISeedSequence, which NumPy's types lack here
        return np.random.Generator(np.random.Philox(words))

    def permutation(self, size: int, epoch: int = 0) -> npt.NDArray[np.int64]:
        """Return a permutation of ``range(size)``, equal to the row that :func:`permutations` returns for this key.

        >>> sorted(Key.root(0).permutation(5).tolist())
        [0, 1, 2, 3, 4]
        """
        return permutations([self], size, epoch)[0]


@final
class KeyDeriver:
    """Derives many children of one key, faster than :meth:`Key.child` because it keys its hash only once.

    >>> deriver = KeyDeriver(Key.root(7))
    >>> deriver.child("message", (3,)) == Key.root(7).child("message", 3)
    True
    """

    __slots__ = ("_hasher",)

    def __init__(self, key: Key) -> None:
        self._hasher = blake2b(digest_size=len(key.digest), key=key.digest)

    def child(self, label: str, indices: tuple[int, ...]) -> Key:
        """Return the key's child for ``label`` and ``indices``."""
        text = f"{label}\0{indices}" if indices else label
        hasher = self._hasher.copy()
        hasher.update(text.encode())
        return Key(hasher.digest())


def permutations(keys: Sequence[Key], size: int, epoch: int = 0) -> npt.NDArray[np.int64]:
    """Return one permutation of ``range(size)`` for each key: int64 of shape (len(keys), size).

    Row ``i`` depends only on ``keys[i]``, ``size`` and ``epoch``, so a batch of clients shuffles as each would alone.
    The function sorts 64-bit draws of SplitMix64 (Steele, Lea and Flood, "Fast splittable pseudorandom number
    generators", OOPSLA 2014), started at the key's two halves.
    """
    seeds = _derive_seeds(keys, np.uint64(epoch * int(_GOLDEN) % 2**64))

    # The output function is a bijection, so a row has no ties, and every sorting algorithm gives the same order.
    return np.argsort(_draw(seeds, size), axis=1)


def concatenate_permutations(
    keys: Sequence[Key], sizes: npt.NDArray[np.int64], epochs: npt.NDArray[np.int64]
) -> npt.NDArray[np.int64]:
    """Return ``key.permutation(size, epoch)`` for each key with its own size and epoch, end to end in one array."""
    seeds = _derive_seeds(keys, epochs.astype(np.uint64)[:, None] * _GOLDEN)
    if (sizes == sizes[0]).all():
        return np.argsort(_draw(seeds, int(sizes[0])), axis=1).ravel()

    # Permutations of similar size are sorted together, padded with draws that come last.
    orders = np.empty(sizes.sum(), np.int64)
    _, magnitudes = np.frexp(sizes)
    for magnitude in set(magnitudes.tolist()):
        is_member = magnitudes == magnitude
        member_sizes = sizes[is_member, None]
        padded_size = int(member_sizes.max())
        is_padding = np.arange(padded_size) >= member_sizes

        draws = _draw(seeds[is_member], padded_size)
        draws[is_padding] = 2**64 - 1
        orders[np.repeat(is_member, sizes)] = np.argsort(draws, axis=1)[~is_padding]

    return orders


def _derive_seeds(keys: Sequence[Key], epoch_offsets: np.uint64 | npt.NDArray[np.uint64]) -> npt.NDArray[np.uint64]:
    """Return the first state of SplitMix64 for each key, shape (len(keys), 1)."""
    digests = b"".join([key.digest[:_PUBLIC_BYTES] for key in keys])
    halves = np.frombuffer(digests, dtype="<u8").reshape(-1, 2)
    return halves[:, :1] ^ _mix(halves[:, 1:] + epoch_offsets)


def _draw(seeds: npt.NDArray[np.uint64], size: int) -> npt.NDArray[np.uint64]:
    """Return the first ``size`` outputs of SplitMix64 for each seed, shape (len(seeds), size)."""
    return _mix(seeds + np.arange(1, size + 1, dtype=np.uint64) * _GOLDEN)


def mix_bits(values: npt.NDArray[np.uint64]) -> npt.NDArray[np.uint64]:
    """Return SplitMix64's next output from each state, a bijection in which every bit affects all others."""
    return _mix(values + _GOLDEN)


def _mix(x: npt.NDArray[np.uint64]) -> npt.NDArray[np.uint64]:
    """Apply SplitMix64's output function to each element. This overwrites ``x``, which may be as long as a table."""
    x ^= x >> _S30
    x *= _MIX_1
    x ^= x >> _S27
    x *= _MIX_2
    x ^= x >> _S31
    return x
