"""The guest's program in SecureBoost: it holds the labels, and chooses each split from all parties' histograms.

:mod:`hansa.vertical.secureboost.protocol` shows the order of the messages. ``part`` is this party's part of the model,
and ``codes`` holds the bin index of each aligned row in each of its features.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TypeVar

import numpy as np
from msgspec import UNSET, structs

from hansa.core.message import Message
from hansa.core.party import Party, broadcast
from hansa.core.tensor import Array, Tensor
from hansa.errors import DataError, MessageError
from hansa.learners.boosting.gradient_boosting import Training, ValidationRows
from hansa.learners.boosting.grower import Growth, Split, build_histograms
from hansa.vertical.engine.aligned_labels import decode_integer_targets, randomize_aligned_labels
from hansa.vertical.engine.aligned_rows import Aligned
from hansa.vertical.engine.checkpoint import finalize_part, resume_checkpoint, save_checkpoint
from hansa.vertical.engine.receive import expect
from hansa.vertical.engine.row_keys import are_dependent, choose_validation_rows, count_people
from hansa.vertical.engine.training_schema import TrainedOn
from hansa.vertical.psi.common_rows import common_rows
from hansa.vertical.secureboost.common import Settings, adapt_to_targets, fit_bins, pack_leaves, unpack_directions
from hansa.vertical.secureboost.he_backend import HEGuest
from hansa.vertical.secureboost.messages import (
    BinSums,
    HostColumns,
    HostSplits,
    Leaves,
    Sides,
    Trained,
    TreeDone,
)
from hansa.vertical.secureboost.model import GuestTrees, init_splits, init_trees
from hansa.vertical.secureboost.ot_backend import OTGuest
from hansa.vertical.secureboost.ot_histograms import FilledBins
from hansa.vertical.secureboost.reports import report_last_round, report_round

M = TypeVar("M", bound=Message)


async def run_guest(protocol: Settings, me: Party) -> GuestTrees:
    """Run the guest's program."""
    part = await resume_checkpoint(me, GuestTrees, protocol.deadline)
    if part is not None and part.own.done:
        return await finalize_part(me, part, protocol.deadline)

    rows = await common_rows(
        me,
        protocol.align,
        None if part is None else part.own.alignment,
        missing=True,
        test=protocol.test,
        validation=protocol.trees.validation_fraction,
    )
    if protocol.trees.loss != "log_loss":
        rows = decode_integer_targets(me, rows)
    rows = await randomize_aligned_labels(me, rows, protocol.label_epsilon)
    train, test = rows.divided(protocol.test)

    part, training, widths = await _start_training(protocol, me, part, rows, train, n_test=len(test))

    outputs = len(training.start)  # there is a base score for each output
    hosts = me.roster["host"]
    filled = {host: FilledBins(layout.filled.array) for host, layout in zip(hosts, part.hosts, strict=True)}
    backends = await _setup_guest_backends(protocol, me, len(train), filled, outputs, part)
    mask_seeds = backends[-1].saved_state  # the OT backend comes last, if there is one
    grower = _GuestGrower(
        me=me,
        protocol=protocol,
        codes=part.own.codes(rows.x),
        widths=widths,
        outputs=outputs,
        sequence=part.own.round,
        backends=backends,
    )

    last_checkpoint = part
    growth = training.next_tree()
    while growth:
        await grower.grow(growth, len(training.trees))
        training.add(growth)
        part = part.with_tree(training.trees[-1], grower.offsets)
        growth = training.next_tree()

        if len(training.trees) % outputs == 0:  # a boosting round has one tree for each output
            part = part.after_round(training, grower.sequence, mask_seeds)
            if growth:
                await report_round(me, part, test)
            else:
                await report_last_round(me, part, test, training.best_tree_count // outputs, protocol.label_epsilon)

            part = await save_checkpoint(me, part, last_checkpoint)
            last_checkpoint = part

    # With early stopping, all parties drop the trees after the round that is kept.
    part = part.complete(training.best_tree_count)
    await broadcast(me, hosts, Trained(grower.sequence + 1, training.best_tree_count))
    part = await save_checkpoint(me, part, last_checkpoint)
    return await finalize_part(me, part, protocol.deadline)


async def _start_training(
    protocol: Settings, me: Party, part: GuestTrees | None, rows: Aligned, train: Aligned, n_test: int
) -> tuple[GuestTrees, Training, list[int]]:
    """Set up boosting at the guest, from its checkpoint ``part`` or from scratch.

    Returns:
        The guest's part, the state of boosting, and the number of features of the guest and of each host.

    Raises:
        DataError: there are too few training rows for a split.
    """
    bins = fit_bins(protocol, me, train)
    if part is None:
        host_columns = await _receive_host_columns(protocol, me)
        labels = train.y
    else:
        host_columns = part.hosts
        labels = part.labels.array

    # A stored run keeps the task with which it began.
    is_table = me.data.dataset is not None and me.data.dataset.has_table
    began_with_classes = part is not None and part.predicts == "classes"
    settings = protocol.trees if began_with_classes else adapt_to_targets(protocol, me.data.train.y, is_table=is_table)

    categorical = [bins.is_categorical, *(layout.categorical.array for layout in host_columns)]
    weights = None if train.own.weights is None else train.own.weights[train.rows]
    validation_rows = _find_validation_rows(protocol, me, part, train)
    training = Training(
        settings=settings,
        y=labels,
        weights=weights,
        categorical=np.concatenate(categorical),
        rng=me.rng("boosting"),
        n_test=n_test,
        validation_rows=validation_rows,
    )
    n_rows = len(training.train_rows)
    if n_rows < 2 * protocol.trees.min_samples_leaf:
        raise DataError(f"{n_rows} training rows cannot fill two leaves; lower trees.min_samples_leaf")

    if part is None:
        own_splits = init_splits(bins, rows.alignment, TrainedOn.of(me, train))
        part = init_trees(training, labels, own_splits, host_columns)
        if validation_rows is not None:
            part = structs.replace(part, is_validation=Tensor(validation_rows.mask))

    # Training continues from the part, which in a new run has no trees yet.
    training.trees = part.trees()
    training.scores = part.scores.array.copy()
    training.history = list(part.history)

    return part, training, [len(flags) for flags in categorical]


def _find_validation_rows(
    protocol: Settings, me: Party, part: GuestTrees | None, train: Aligned
) -> ValidationRows | None:
    """Return the validation rows among the training rows; None if boosting is to draw independent rows itself."""
    fraction = protocol.trees.validation_fraction
    if part is not None:  # a stored run keeps its rows
        mask = None if part.is_validation is UNSET else part.is_validation.array
    elif train.alignment.is_validation is not UNSET:
        fit, _ = train.split_validation(fraction)
        mask = np.arange(len(train)) >= len(fit)
    elif fraction and are_dependent(me.data.dataset, train.rows):
        mask = choose_validation_rows(me.data, train.rows, fraction)
    else:
        mask = None

    return None if mask is None else ValidationRows(mask, count_people(me.data, train.rows[mask]))


async def _receive_host_columns(protocol: Settings, me: Party) -> list[HostColumns]:
    """Receive and validate the feature layout of each host."""
    layouts = {}
    for host in me.roster["host"]:
        _, layouts[host] = await expect(me, HostColumns, [host], protocol.deadline)

    for host, layout in layouts.items():
        _check_columns(host, layout, protocol.trees.max_bins)
    return list(layouts.values())


def _check_columns(host: str, columns: HostColumns, bins: int) -> None:
    """Validate a host's feature layout.

    Raises:
        MessageError: it is malformed.
    """
    categorical = columns.categorical
    filled = columns.filled
    if categorical.dtype != np.bool_ or len(categorical.shape) != 1 or not categorical.shape[0]:
        raise MessageError(f"invalid feature layout from '{host}': expected one categorical flag per feature")
    if filled.dtype != np.bool_ or filled.shape != (*categorical.shape, bins) or not filled.array.any(axis=1).all():
        raise MessageError(
            f"invalid feature layout from '{host}': expected {bins} bins per feature, at least one of them non-empty"
        )


async def _setup_guest_backends(
    protocol: Settings, me: Party, n_train: int, filled: Mapping[str, FilledBins], outputs: int, part: GuestTrees
) -> list[HEGuest | OTGuest]:
    """Choose each host's backend, and set up the guest's side of the HE and OT backends that are in use.

    Args:
        n_train: the number of training rows, which come first.
        filled: each host's bins that hold a training row.
        outputs: the number of model outputs.
        part: the guest's state; a new attempt at the run repeats the OT setup with a fresh seed.
    """
    ot_hosts = {
        host: host_bins for host, host_bins in filled.items() if protocol.transfers(host_bins, n_train, len(filled))
    }
    he_hosts = [host for host in filled if host not in ot_hosts]

    backends: list[HEGuest | OTGuest] = []
    if he_hosts:
        he_backend = HEGuest(
            me=me,
            hosts=he_hosts,
            scheme=protocol.encryption,
            level=protocol.security_level,
            bins=protocol.trees.max_bins,
            trees=protocol.trees.rounds * outputs,
        )
        backends.append(he_backend)

    if ot_hosts:
        has_seeds_of_this_attempt = bool(part.numbers) and part.attempt == me.agreement
        if has_seeds_of_this_attempt:
            ot_backend = OTGuest.restore(me, part.numbers, n_train, ot_hosts)
        else:
            ot_backend = await OTGuest.setup(me, me.secret("numbers"), n_train, ot_hosts, protocol.deadline)
        backends.append(ot_backend)

    return backends


@dataclass
class _GuestGrower:
    """The guest's side of growing trees.

    Args:
        codes: the bin index of each aligned row in each of the guest's features.
        widths: the number of features of the guest and of each host.
        outputs: the number of model outputs; a round grows one tree for each.
        sequence: the sequence number of the last message to the hosts.
        backends: the histogram backends, each for some of the hosts.
    """

    me: Party
    protocol: Settings
    codes: Array
    widths: Sequence[int]
    outputs: int
    sequence: int
    backends: Sequence[HEGuest | OTGuest]

    @property
    def offsets(self) -> list[int]:
        """The index of each party's first feature in the joined table."""
        return [0, *np.cumsum(self.widths[:-1]).tolist()]

    async def grow(self, growth: Growth, tree: int) -> None:
        """Grow the tree with index ``tree``."""
        me = self.me
        hosts = self.me.roster["host"]
        self.sequence += 1
        for backend in self.backends:
            await backend.send_gradients(growth, tree, self.sequence)

        growth.find_splits(await self._gather_histograms(growth))
        while splits := growth.select_splits():
            growth.apply_split(splits, await self._partition_rows(growth, splits, tree))
            leaves = growth.pending()
            if leaves:
                self.sequence += 1
                await broadcast(me, hosts, Leaves(self.sequence, *pack_leaves(leaves)))
                growth.find_splits(await self._gather_histograms(growth))

        self.sequence += 1
        ends_round = (tree + 1) % self.outputs == 0
        await broadcast(me, hosts, TreeDone(self.sequence, ends_round))

    async def _gather_histograms(self, growth: Growth) -> Array:
        """Return the histograms of the pending leaves over all parties' features."""
        me = self.me
        leaves = growth.pending()
        bins = self.protocol.trees.max_bins
        local = await me.compute(build_histograms, self.codes, leaves, growth.grad_hess, bins)

        # Each leaf's gradient sum, Hessian sum and row count, to which the bins of every host feature must add up.
        totals = np.stack([np.append(growth.grad_hess[rows].sum(axis=0), len(rows)) for rows in leaves])
        replies = await self._gather_replies(BinSums, me.roster["host"])
        histograms = [local]
        for host, width in zip(me.roster["host"], self.widths[1:], strict=True):
            counts = replies[host].counts.array
            if counts.dtype != np.int32 or counts.shape != (len(leaves), width, bins):
                raise MessageError(
                    f"malformed histograms from '{host}': expected int32 counts of shape {(len(leaves), width, bins)}, "
                    f"got {counts.dtype} of shape {counts.shape}"
                )
            (backend,) = (candidate for candidate in self.backends if host in candidate.hosts)
            histograms.append(await backend.recover_histograms(growth, host, replies[host], totals))

        return np.concatenate(histograms, axis=1)

    async def _partition_rows(self, growth: Growth, splits: Sequence[Split], tree: int) -> list[Array]:
        """Return which rows go left at each split, asking the owner of its feature."""
        hosts = self.me.roster["host"]
        # The owner of each split's feature: 0 for the guest, and k for the k-th host.
        owners = np.searchsorted(self.offsets, [split.column for split in splits], side="right") - 1

        goes_left: dict[int, Array] = {}  # by node
        splits_by_host: dict[str, list[Split]] = {}
        for split, owner in zip(splits, owners.tolist(), strict=True):
            if owner == 0:
                goes_left[split.node] = split.left[self.codes[split.column, growth.rows[split.node]]]
            else:
                splits_by_host.setdefault(hosts[owner - 1], []).append(split)

        if splits_by_host:
            self.sequence += 1
        for host, host_splits in splits_by_host.items():
            await self.me.send(host, self._make_split_request(growth, host, host_splits, tree))

        replies = await self._gather_replies(Sides, list(splits_by_host))
        for host, reply in replies.items():
            nodes = [split.node for split in splits_by_host[host]]
            directions = unpack_directions(host, reply, [len(growth.rows[node]) for node in nodes])
            goes_left.update(zip(nodes, directions, strict=True))

        return [goes_left[split.node] for split in splits]

    def _make_split_request(self, growth: Growth, host: str, splits: Sequence[Split], tree: int) -> HostSplits:
        """Return the message that tells a host the splits on its features, which it knows by its own indices."""
        offset = self.offsets[self.me.roster["host"].index(host) + 1]
        rows, ends = pack_leaves([growth.rows[split.node] for split in splits])
        return HostSplits(
            round=self.sequence,
            places=Tensor(np.array([[tree, split.node] for split in splits], np.int32)),
            columns=Tensor(np.array([split.column - offset for split in splits], np.int32)),
            left=Tensor(np.stack([split.left for split in splits])),
            rows=rows,
            ends=ends,
        )

    async def _gather_replies(self, kind: type[M], hosts: Sequence[str]) -> dict[str, M]:
        """Return each host's reply to the last message."""
        replies: dict[str, M] = {}
        while len(replies) < len(hosts):
            missing = set(hosts) - set(replies)
            host, message = await expect(self.me, kind, missing, self.protocol.deadline, self.sequence)
            replies.setdefault(host, message)

        return replies
