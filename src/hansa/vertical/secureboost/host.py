"""A host's program in SecureBoost: it builds histograms of the guest's hidden gradients, and applies its own splits.

:mod:`hansa.vertical.secureboost.protocol` shows the order of the messages. ``part`` is this party's part of the model,
and ``codes`` holds the bin index of each aligned row in each of its features.
"""

from __future__ import annotations

import msgspec
import numpy as np

from hansa.core.party import Party
from hansa.core.tensor import Array, Tensor
from hansa.errors import MessageError
from hansa.vertical.engine.aligned_labels import derive_noise_key
from hansa.vertical.engine.aligned_rows import Aligned
from hansa.vertical.engine.checkpoint import compute_on_start, finalize_part, resume_checkpoint, save_checkpoint
from hansa.vertical.engine.receive import expect
from hansa.vertical.engine.training_schema import TrainedOn
from hansa.vertical.psi.common_rows import common_rows
from hansa.vertical.secureboost.bin_noise import randomize_bins
from hansa.vertical.secureboost.common import Settings, fit_bins, pack_directions, unpack_leaves
from hansa.vertical.secureboost.he_backend import HEHost
from hansa.vertical.secureboost.messages import (
    Derivatives,
    HostColumns,
    HostSplits,
    Leaves,
    Next,
    Order,
    Sides,
    Trained,
    TreeDone,
)
from hansa.vertical.secureboost.model import OwnSplits, init_splits
from hansa.vertical.secureboost.ot_backend import OTHost
from hansa.vertical.secureboost.ot_histograms import FilledBins


async def run_host(protocol: Settings, me: Party) -> OwnSplits:
    """Run a host's program."""
    part = await resume_checkpoint(me, OwnSplits, protocol.deadline)
    if part is not None and part.done:
        return await finalize_part(me, part, protocol.deadline)

    guest = me.roster["guest"][0]
    rows = await common_rows(
        me,
        protocol.align,
        None if part is None else part.alignment,
        missing=True,
        test=protocol.test,
        validation=protocol.trees.validation_fraction,
    )
    train, _ = rows.divided(protocol.test)
    n_train = len(train)

    is_new = part is None
    if part is None:
        part = init_splits(fit_bins(protocol, me, train), rows.alignment, TrainedOn.of(me, train))

    codes = await _bin_host_rows(protocol, me, part, rows, train)
    filled = FilledBins.of(codes[:, :n_train], protocol.trees.max_bins)
    if is_new:
        categorical = np.isin(np.arange(len(codes)), part.categorical)
        await me.send(guest, HostColumns(Tensor(categorical), Tensor(filled.filled)))

    backend = await _setup_host_backend(protocol, me, codes, n_train, filled, part)

    # The guest either starts the next tree with its gradients, or ends the training.
    last_checkpoint = part
    while True:
        # ``part.round`` is the sequence number of the guest's last message.
        _, message = await expect(me, Next, me.roster["guest"], protocol.deadline, part.round + 1)
        if not isinstance(message, Derivatives):
            assert isinstance(message, Trained)
            part = await save_checkpoint(me, part.complete(message.kept), last_checkpoint)
            return await finalize_part(me, part, protocol.deadline)

        part, ends_round = await _grow_host_tree(protocol, me, backend, part, codes, message)
        if ends_round:  # the guest checkpoints at the same point
            # The OT backend's keys are saved once, and not again with the previous checkpoint.
            with_keys = part.with_numbers(backend.saved_state, backend.salt)
            part = await save_checkpoint(me, with_keys, last_checkpoint.with_numbers(None))
            last_checkpoint = part


async def _bin_host_rows(protocol: Settings, me: Party, part: OwnSplits, rows: Aligned, train: Aligned) -> Array:
    """Return the bin index of each aligned row in each feature, shape (columns, rows), with the plan's ``bin_noise``."""
    codes = part.codes(rows.x)
    if not protocol.bin_noise:
        return codes

    # The training rows come first, and only their bins are randomized.
    n_train = len(train)
    key = await derive_noise_key(me, train.x)
    noisy = await compute_on_start(me, randomize_bins, codes[:, :n_train], protocol.bin_noise, key)
    return np.concatenate([noisy, codes[:, n_train:]], axis=1)


async def _setup_host_backend(
    protocol: Settings, me: Party, codes: Array, n_train: int, filled: FilledBins, part: OwnSplits
) -> HEHost | OTHost:
    """Choose and set up a host's histogram backend.

    Args:
        codes: the bin index of each aligned row in each feature, shape (columns, rows).
        n_train: the number of training rows, which come first.
        filled: the bins that hold a training row.
        part: the host's state; a new attempt at the run repeats the OT setup.
    """
    if not protocol.transfers(filled, n_train, len(me.roster["host"])):
        return HEHost(me, protocol.encryption, protocol.security_level, protocol.trees.max_bins, codes)

    # Saved keys are valid only in the attempt at the run that made them, which ``me.agreement`` identifies.
    punctured_keys = part.numbers if part.attempt == me.agreement else None
    return await OTHost.setup(me, codes[:, :n_train], filled, punctured_keys, part.salt, protocol.deadline)


async def _grow_host_tree(
    protocol: Settings,
    me: Party,
    backend: HEHost | OTHost,
    part: OwnSplits,
    codes: Array,
    gradients: Derivatives,
) -> tuple[OwnSplits, bool]:
    """Run a host's side of one tree; return its state with the new splits, and whether the tree ends a round."""
    sampled = gradients.rows.array
    _check_sampled_rows(sampled, n_rows=codes.shape[1])
    await backend.receive_gradients(gradients)

    guest = me.roster["guest"][0]
    root = np.arange(len(sampled))
    sequence = gradients.round
    await me.send(guest, await backend.build_histograms([root], sequence))

    while True:
        _, request = await expect(me, Order, me.roster["guest"], protocol.deadline, sequence + 1)
        sequence = request.round

        if isinstance(request, Leaves):
            # The backend indexes rows by their position in the sample.
            leaves = [np.searchsorted(sampled, rows) for rows in unpack_leaves(request, sampled)]
            await me.send(guest, await backend.build_histograms(leaves, sequence))
        elif isinstance(request, HostSplits):
            # This also validates the splits, so it must precede their use.
            part = part.with_splits(request.places.array, request.columns.array, request.left.array)
            await me.send(guest, Sides(sequence, Tensor(pack_directions(request, codes))))
        else:
            assert isinstance(request, TreeDone)
            return msgspec.structs.replace(part, round=sequence), request.last


def _check_sampled_rows(sampled: Array, n_rows: int) -> None:
    """Validate the rows that the guest has sampled for a tree.

    Raises:
        MessageError: they are not strictly increasing indices below ``n_rows``.
    """
    is_index_vector = sampled.dtype.kind == "i" and sampled.ndim == 1
    if not is_index_vector or (np.diff(sampled, prepend=-1, append=n_rows) < 1).any():
        raise MessageError(
            f"invalid row indices with the gradients: expected strictly increasing integers below {n_rows}"
        )
