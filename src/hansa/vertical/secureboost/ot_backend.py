"""SecureBoost's oblivious transfer (OT) backend: the setup, and the guest's and a host's side of one tree.

Before the first tree, each host obtains a punctured PRF key for every row and feature by OT extension:

    host  -> guest   TransferOffer     base OTs, with the host as sender
    guest -> host    TransferChoices   with a random salt for all AES keys
    host  -> guest   AskedNumbers      the extension matrix, whose choice bits encode the bin of each row
    guest -> host    SentNumbers       both sums of each GGM level, of which the host can decrypt one

Each PRF is a GGM tree, whose leaves seed one mask for each bin. The guest knows all the leaves. A host's punctured
key expands to all but the leaf of the bin that the row falls into. These GGM trees (``bins.trees``) are unrelated to the
decision trees that are grown.

After the setup, a decision tree needs only hashing and additions; :mod:`hansa.vertical.secureboost.ot_histograms` has
the formulas.

*Threat model*: that of :mod:`hansa.vertical.secureboost.protocol`, under the assumptions of
:mod:`hansa.crypto.ot.ggm_pprf` and :mod:`hansa.crypto.ot.base_ot`.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Final, NamedTuple, final

import numpy as np

from hansa.core.party import Party
from hansa.core.protocol import Numbered
from hansa.core.tensor import Array, Tensor
from hansa.crypto.ot import base_ot, ggm_pprf
from hansa.crypto.primitives.prg import keystream, subkey
from hansa.errors import ConfigError, MessageError
from hansa.learners.boosting.grower import Growth, quantization_step
from hansa.vertical.engine.receive import expect, expect_from_each
from hansa.vertical.secureboost.messages import BinSums, Derivatives
from hansa.vertical.secureboost.ot_histograms import FilledBins, GuestMasks, HostMasks

_MAX_MASK_BYTES: Final = 1 << 33
"""The limit on the memory that the guest's masks for all hosts may take."""
_SEED_BYTES: Final = 32
"""The size of the guest's seed, and of a salt."""
_BYTES_PER_LEAF: Final = 32
"""The memory for one GGM leaf and for its mask in the current decision tree."""
_SETUP_ROUND: Final = 0
"""The sequence number of all setup messages."""


class TransferOffer(Numbered, frozen=True):
    """The host's first message of the base OTs: a random group element."""

    tag = "hansa.tree-transfer-offer/1"
    discloses = "nothing: a random group element"
    content_kind = "control"

    point: bytes


class TransferChoices(Numbered, frozen=True, omit_defaults=True):
    """The guest's blinded choices in the base OTs (group elements, uint8 of shape (128, 32)), and the AES keys' salt."""

    tag = "hansa.tree-transfer-choices/1"
    discloses = "nothing: random group elements"
    content_kind = "control"

    points: Tensor
    salt: bytes = b""


class AskedNumbers(Numbered, frozen=True):
    """The OT extension matrix: the bins of a host's rows, masked by keystreams that the guest does not have."""

    tag = "hansa.asked-numbers/1"
    discloses = "nothing: pseudorandom bits"
    content_kind = "control"

    values: Tensor


class SentNumbers(Numbered, frozen=True):
    """The guest's GGM level sums, each encrypted under an OT key that the host holds only if it chose that sum."""

    tag = "hansa.sent-numbers/1"
    discloses = "punctured PRF keys, which are pseudorandom"
    content_kind = "control"

    values: Tensor


TO_GUEST: Final = (TransferOffer, AskedNumbers)
"""A host's setup messages."""
TO_HOST: Final = (TransferChoices, SentNumbers)
"""The guest's setup messages."""


def mask_memory_bytes(rows: int, bins: FilledBins) -> int:
    """Return the memory that the masks for one host take: the GGM leaves, plus the masks of the current tree."""
    return rows * bins.trees.leaves * _BYTES_PER_LEAF


class _BaseOTs(NamedTuple):
    """The guest's result of the base OTs with one host: its random choice bits, and the key that each has selected."""

    keys: Array
    choices: Array


@final
@dataclass(frozen=True, eq=False)
class _PPRFSender:
    """The guest's GGM trees for one host. They are expanded lazily, so a program takes the same steps after a restart.

    Args:
        secret: the seed of the trees.
        rows: the number of training rows.
        bins: the host's non-empty bins.
        salt: the salt of the AES keys.
    """

    secret: bytes
    rows: int
    bins: FilledBins
    salt: bytes

    @staticmethod
    def derive(state: bytes, host: str, rows: int, bins: FilledBins) -> _PPRFSender:
        """Derive a host's seed and salt from :attr:`OTGuest.saved_state`."""
        seed = subkey(state[:_SEED_BYTES], host)
        salt = subkey(state[_SEED_BYTES:], host)
        return _PPRFSender(seed, rows, bins, salt)

    @cached_property
    def masks(self) -> GuestMasks:
        """The masks of every row and bin, from the GGM leaves."""
        leaves, _ = self.bins.trees.expand(self.secret, self.rows, self.salt)
        return GuestMasks(self.bins.trees, leaves, self.salt)

    def respond(self, keys: Array, choices: Array, matrix: Array) -> Array:
        """Expand the GGM trees and return the sender's response to the host's OT extension matrix."""
        leaves, level_sums = self.bins.trees.expand(self.secret, self.rows, self.salt)
        # Filling the cache of ``masks`` saves a second expansion.
        self.__dict__["masks"] = GuestMasks(self.bins.trees, leaves, self.salt)
        return ggm_pprf.encrypt_sums(keys, choices, matrix, level_sums, self.salt)

    def mask_gradients(self, grad_hess: Array, rows: Array, nonce: int) -> tuple[Array, Array]:
        """Call :meth:`GuestMasks.mask_gradients`, so that the lazy expansion happens inside ``me.compute``."""
        return self.masks.mask_gradients(grad_hess, rows, nonce)

    def sum_leaves(self, leaves: Sequence[Array], rows: Array, nonce: int) -> Array:
        """Call :meth:`GuestMasks.sum_leaves`, for the same reason."""
        return self.masks.sum_leaves(leaves, rows, nonce)


@final
@dataclass
class OTGuest:
    """The guest, which knows every mask.

    For each decision tree, call :meth:`send_gradients` once, and then :meth:`recover_histograms` for each reply of a host.

    Args:
        saved_state: the 32-byte seed of the masks, then that of the salts; part of the checkpoint.
        senders: the GGM trees for each host.
    """

    me: Party
    saved_state: bytes
    senders: Mapping[str, _PPRFSender]

    # send_gradients() sets these for the current decision tree.
    _sampled: Array = field(init=False)  # the rows that the tree is grown on
    _sample_index: Array = field(init=False)  # each row's position among them
    _nonce: int = field(init=False)  # makes the masks differ from those of other trees
    _root_mask_sums: dict[str, Array] = field(default_factory=dict, init=False)  # by host, until its first reply

    @property
    def hosts(self) -> Collection[str]:
        """The hosts that use this backend."""
        return self.senders

    @staticmethod
    async def setup(me: Party, secret: bytes, rows: int, bins: Mapping[str, FilledBins], timeout_s: float) -> OTGuest:
        """Run the OT setup with all hosts.

        Args:
            secret: the 32-byte seed of the masks.
            rows: the number of training rows.
            bins: each host's non-empty bins.
            timeout_s: seconds to wait for each message.

        Raises:
            ConfigError: the masks would take too much memory.
        """
        size = sum(mask_memory_bytes(rows, host_bins) for host_bins in bins.values())
        if size > _MAX_MASK_BYTES:
            raise ConfigError(
                f"scheme='oblivious_transfer' would take {size / 2**30:.0f} GiB of memory for {rows:,} rows; "
                "remove SecureBoost.scheme"
            )

        guest = OTGuest.restore(me, secret + me.secret("salt"), rows, bins)
        base_ots = await guest._run_base_ots(timeout_s)
        await guest._run_ot_extension(base_ots, timeout_s)
        return guest

    async def _run_base_ots(self, timeout_s: float) -> dict[str, _BaseOTs]:
        """Run the base OTs with each host, in which the guest is the receiver."""
        me = self.me
        offers = await expect_from_each(me, TransferOffer, list(self.senders), timeout_s, _SETUP_ROUND)

        base_ots = {}
        for host, offer in offers.items():
            seed = subkey(me.secret("choices"), host)
            bits = np.unpackbits(np.frombuffer(keystream(seed, ggm_pprf.BASE_OTS // 8), np.uint8))
            choices = bits.astype(np.bool_)

            points, keys = await me.compute(base_ot.choose, seed, choices, offer.point, _base_ot_context(me, host))
            base_ots[host] = _BaseOTs(keys, choices)
            await me.send(host, TransferChoices(_SETUP_ROUND, Tensor(points), self.senders[host].salt))

        return base_ots

    async def _run_ot_extension(self, base_ots: Mapping[str, _BaseOTs], timeout_s: float) -> None:
        """Run the OT extension, in which the guest is the sender, with one transfer for each row and GGM level."""
        me = self.me
        requests = await expect_from_each(me, AskedNumbers, list(self.senders), timeout_s, _SETUP_ROUND)

        for host, request in requests.items():
            sender = self.senders[host]
            n_transfers = sender.rows * sender.bins.trees.levels
            shape = (ggm_pprf.BASE_OTS, (n_transfers + 7) // 8)  # one bit per transfer, packed into bytes
            if request.values.dtype != np.uint8 or request.values.shape != shape:
                raise MessageError(
                    f"invalid OT extension matrix from '{host}': expected uint8 of shape {shape} for {sender.rows} rows, "
                    f"got {request.values.dtype} of shape {request.values.shape}"
                )

            keys, choices = base_ots[host]
            response = await me.compute(sender.respond, keys, choices, request.values.array)
            await me.send(host, SentNumbers(_SETUP_ROUND, Tensor(response)))

    @staticmethod
    def restore(me: Party, state: bytes, rows: int, bins: Mapping[str, FilledBins]) -> OTGuest:
        """Build the guest from its :attr:`saved_state`, without the OT setup."""
        senders = {host: _PPRFSender.derive(state, host, rows, host_bins) for host, host_bins in bins.items()}
        return OTGuest(me, state, senders)

    async def send_gradients(self, growth: Growth, tree: int, sequence: int) -> None:
        """Mask the gradients and Hessians of a tree and send them to each host as message ``sequence``."""
        (sampled,) = growth.pending()  # the only leaf so far is the root, which holds the tree's sample of rows
        self._sampled = sampled
        self._nonce = sequence
        self._sample_index = np.zeros(len(growth.grad_hess), np.intp)
        self._sample_index[sampled] = np.arange(len(sampled))

        fixed_point = np.rint(growth.grad_hess[sampled] / quantization_step(growth.grad_hess)).astype(np.int64)
        for host, sender in self.senders.items():
            masked, root_mask_sums = await self.me.compute(sender.mask_gradients, fixed_point, sampled, sequence)
            self._root_mask_sums[host] = root_mask_sums
            await self.me.send(host, Derivatives(sequence, [], Tensor(sampled), Tensor(masked)))

    async def recover_histograms(self, growth: Growth, host: str, message: BinSums, totals: Array) -> Array:
        """Unmask a host's histograms, shape (leaves, columns, bins, 3): the gradient sum, Hessian sum and row count.

        ``totals`` has these three for each leaf, and the bins of every feature must add up to them.
        """
        counts = message.counts.array
        sums = message.values.array

        # A host's first histogram of a tree is the root's, whose mask sums are known from masking the gradients.
        if host in self._root_mask_sums:
            mask_sums = self._root_mask_sums.pop(host)[None]
        else:
            leaves = [self._sample_index[rows] for rows in growth.pending()]
            mask_sums = await self.me.compute(self.senders[host].sum_leaves, leaves, self._sampled, self._nonce)

        if sums.dtype != np.uint64 or sums.shape != mask_sums.shape:
            raise MessageError(
                f"malformed histograms from '{host}': expected uint64 of shape {mask_sums.shape}, "
                f"got {sums.dtype} of shape {sums.shape}"
            )

        # The difference is modulo 2^64, so its bits are those of the signed fixed-point sums.
        fixed_point = self.senders[host].bins.to_histograms(sums - mask_sums).view(np.int64)
        histograms = np.empty((*counts.shape, 3))
        histograms[..., :2] = fixed_point * quantization_step(growth.grad_hess)
        histograms[..., 2] = counts

        adds_up = (histograms.sum(axis=2) == totals[:, None]).all()
        has_negative_hessian_or_count = histograms[..., 1:].min(initial=0.0) < 0
        if not adds_up or has_negative_hessian_or_count:
            raise MessageError(
                f"inconsistent histogram from '{host}': the bins are negative or do not add up to the leaf's totals"
            )

        return histograms


@final
@dataclass
class OTHost:
    """A host, which knows every mask except those of the bins that its rows fall into.

    For each decision tree, call :meth:`receive_gradients` once, and then :meth:`build_histograms` for each request.

    Args:
        saved_state, salt: the punctured PRF keys and the salt of the AES keys; part of the host's checkpoint.
        codes: the bin index of each training row in each feature, shape (columns, rows).
        bins: the non-empty bins.
    """

    me: Party
    saved_state: Tensor
    salt: bytes
    codes: Array
    bins: FilledBins

    # receive_gradients() sets these for the current decision tree.
    _gradients: Derivatives = field(init=False)
    _sampled_codes: Array = field(init=False)  # the codes of the rows that the tree is grown on
    _root: Array | None = field(default=None, init=False)  # the root's masked histogram, until it is requested

    @staticmethod
    async def setup(
        me: Party, codes: Array, bins: FilledBins, punctured_keys: Tensor | None, salt: bytes, timeout_s: float
    ) -> OTHost:
        """Run the OT setup with the guest, unless a checkpoint already has its result.

        Args:
            codes, bins: as in :class:`OTHost`.
            punctured_keys, salt: the result of an earlier setup in this attempt; the keys are None if there was none.
            timeout_s: seconds to wait for each message.
        """
        if punctured_keys is not None:
            return OTHost(me, punctured_keys, salt, codes, bins)

        choices = bins.trees.choice_bits(bins.puncture_points(codes.T))
        (guest,) = me.roster["guest"]

        # The base OTs, in which the host is the sender.
        secret = me.secret("offer")
        await me.send(guest, TransferOffer(_SETUP_ROUND, base_ot.make_offer(secret)))
        _, reply = await expect(me, TransferChoices, [guest], timeout_s, _SETUP_ROUND)
        points = reply.points.array
        if points.dtype != np.uint8 or points.shape != (ggm_pprf.BASE_OTS, 32) or len(reply.salt) > _SEED_BYTES:
            raise MessageError(
                f"invalid base OT message from '{guest}': expected {ggm_pprf.BASE_OTS} points "
                f"and a salt of {_SEED_BYTES} bytes"
            )

        # The OT extension, in which the host's choices encode the bins of its rows.
        context = _base_ot_context(me, me.name)
        matrix, keys = await me.compute(_build_request, secret, points, context, choices, reply.salt)
        await me.send(guest, AskedNumbers(_SETUP_ROUND, Tensor(matrix)))
        _, response = await expect(me, SentNumbers, [guest], timeout_s, _SETUP_ROUND)
        level_sums = await me.compute(_decrypt_response, response.values.array, keys, choices)

        return OTHost(me, Tensor(level_sums), reply.salt, codes, bins)

    @cached_property
    def _masks(self) -> HostMasks:
        """The masks that this host knows. They are expanded on first use, which is inside ``me.compute``."""
        punctures = self.bins.puncture_points(self.codes.T)
        leaves = self.bins.trees.expand_punctured(self.saved_state.array, punctures, self.salt)
        return HostMasks(self.bins.trees, leaves, punctures, self.salt)

    async def receive_gradients(self, gradients: Derivatives) -> None:
        """Load the masked gradients and Hessians of a tree, and compute the root's histogram."""
        rows = gradients.rows.array
        masked = gradients.values.array
        columns, n_train = self.codes.shape
        if masked.dtype != np.uint64 or masked.shape != (len(rows), columns, 2) or (rows >= n_train).any():
            raise MessageError(
                f"malformed masked gradients: expected uint64 of shape {(len(rows), columns, 2)} "
                f"for rows below {n_train}, got {masked.dtype} of shape {masked.shape}"
            )

        self._gradients = gradients
        self._sampled_codes = self.codes[:, rows]
        self._root = await self.me.compute(self._sum_root, gradients)

    async def build_histograms(self, leaves: Sequence[Array], sequence: int) -> BinSums:
        """Return the masked histograms of the leaves, whose rows are given as indices into the tree's sample."""
        if self._root is not None:  # a tree's first request is for the root, whose histogram is ready
            sums = self._root[None]
            self._root = None
        else:
            sums = await self.me.compute(self._sum_leaves, leaves, self._gradients)

        # The row counts are not masked.
        n_bins = self.bins.filled.shape[1]
        counts = []
        for rows in leaves:
            counts.append([np.bincount(column, minlength=n_bins) for column in self._sampled_codes[:, rows]])
        return BinSums(sequence, Tensor(np.array(counts, np.int32)), Tensor(sums))

    def _sum_root(self, gradients: Derivatives) -> Array:
        """Load a tree's masked gradients, and return the masked sums of its root."""
        return self._masks.load_gradients(gradients.values.array, gradients.rows.array, gradients.round)

    def _sum_leaves(self, leaves: Sequence[Array], gradients: Derivatives) -> Array:
        """Return the masked sums per leaf, feature and bin."""
        return self._masks.sum_leaves(leaves, gradients.values.array, gradients.rows.array, gradients.round)


def _base_ot_context(me: Party, host: str) -> bytes:
    """Return the bytes that bind the keys of the base OTs to this attempt at the run and to one host."""
    return me.agreement + host.encode()


def _build_request(secret: bytes, points: Array, context: bytes, choices: Array, salt: bytes) -> tuple[Array, Array]:
    """Finish the base OTs; return the host's OT extension matrix and its keys for the response."""
    return ggm_pprf.request_sums(base_ot.derive_key_pairs(secret, points, context), choices, salt)


def _decrypt_response(response: Array, keys: Array, choices: Array) -> Array:
    """Decrypt the level sums that the host chose.

    Raises:
        MessageError: the response does not match the request.
    """
    if response.dtype != np.uint64 or response.shape != (*choices.shape, 2, 2):
        raise MessageError(
            f"invalid OT response from the guest: expected uint64 of shape {(*choices.shape, 2, 2)}, "
            f"got {response.dtype} of shape {response.shape}"
        )
    return ggm_pprf.decrypt_sums(response, choices, keys)
