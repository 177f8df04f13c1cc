"""SecureBoost: lossless gradient-boosted trees on vertically partitioned data [1, 2].

The guest holds the labels and computes the gradient g_i and Hessian h_i of the loss for each row. One tree:

    guest -> hosts   Derivatives   (g_i, h_i) of the sampled rows, encrypted or masked
    host  -> guest   BinSums       per leaf, feature and bin: the row count, and the masked or encrypted sums of g_i, h_i
    guest -> owner   HostSplits    the best split over all parties' features, if a host owns the feature
    owner -> guest   Sides         which rows go left
    guest -> hosts   Leaves        the next leaves to build histograms for; repeat from BinSums
    guest -> hosts   TreeDone

Gradients are encrypted homomorphically as in the papers (:mod:`hansa.vertical.secureboost.he_backend`), or masked with
punctured PRFs (:mod:`hansa.vertical.secureboost.ot_backend`). Ciphertext packing, histogram subtraction and
gradient-based one-side sampling (GOSS) follow [2]. To leak less about the labels, [1] also grows the first tree from
the guest's features alone. This is omitted: a host that knows some labels infers the rest as well from later trees.

A party's state is its ``part`` of the model, and its ``codes`` are the bin index of each aligned row in each of its
features. The guest numbers its messages in sequence, in their field ``round``, and a reply repeats that number. A host's
``part.round`` is therefore the last such number, not a boosting round. All parties checkpoint after each boosting round.

References:
    [1] Cheng, Fan, Jin, Liu, Chen, Papadopoulos and Yang, "SecureBoost: A lossless federated learning framework",
        IEEE Intelligent Systems 36(6), 2021.
    [2] Chen, Ma, Fan, Kang, Xu and Yang, "SecureBoost+: A high performance gradient boosting tree framework for large
        scale vertical federated learning", arXiv 2110.10927, 2021.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar, Final, Literal, TypeVar, final

import msgspec
import numpy as np

from hansa.config import validation
from hansa.config.aliases import accepts_former_spellings
from hansa.config.settings import coerce_fields
from hansa.core.capabilities import ALIGNMENT_OPTIONS, Requirements
from hansa.core.learner import Learner
from hansa.core.message import Message
from hansa.core.party import Party, broadcast
from hansa.core.privacy.claim import DPClaim
from hansa.core.privacy.threat_model import ThreatModel
from hansa.core.protocol import OBSERVER, Aggregation, Progress, Protocol, Role, Withdraw, sent_by
from hansa.core.tensor import Array, Tensor
from hansa.core.terms import Terms
from hansa.crypto.he.schemes import Scheme
from hansa.errors import ConfigError, DataError, MessageError
from hansa.learners.boosting import GradientBoosting
from hansa.learners.boosting.binning import Bins
from hansa.learners.boosting.gradient_boosting import Training
from hansa.learners.boosting.grower import Growth, Split, build_histograms
from hansa.learners.boosting.losses import LOSSES
from hansa.vertical.engine import checkpoint
from hansa.vertical.engine.aligned_labels import decode_integer_targets, derive_noise_key, randomize_aligned_labels
from hansa.vertical.engine.aligned_rows import Aligned
from hansa.vertical.engine.checkpoint import compute_on_start, finalize_part, resume_checkpoint, save_checkpoint
from hansa.vertical.engine.label_dp import list_label_claims
from hansa.vertical.engine.metrics import compute_metrics
from hansa.vertical.engine.receive import expect, needed
from hansa.vertical.engine.training_schema import TrainedOn, get_party_columns
from hansa.vertical.psi import common_rows as alignment_messages
from hansa.vertical.psi.common_rows import common_rows
from hansa.vertical.psi.protocol import PSI
from hansa.vertical.secureboost.bin_noise import randomize_bins
from hansa.vertical.secureboost.he_backend import HEGuest, HEHost
from hansa.vertical.secureboost.messages import (
    BinSums,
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
from hansa.vertical.secureboost.model import GuestTrees, OwnSplits, init_splits, init_trees
from hansa.vertical.secureboost.ot_backend import TO_GUEST, TO_HOST, OTGuest, OTHost, mask_memory_bytes
from hansa.vertical.secureboost.ot_histograms import FilledBins

THREAT_MODEL: Final = ThreatModel(
    "Semi-honest parties; hosts may collude with each other, but not with the guest. A host sees which rows share a"
    " leaf, but no gradient, label or leaf value. Rows in one leaf have similar labels, so hosts that know some labels"
    " can infer others; ``label_epsilon`` bounds what they learn about each. With GOSS (``trees.top_rate`` below 1) a"
    " host also sees which rows have large gradients, which in the first tree are the minority class. It"
    " sees which rows have a sample weight of 0. The guest sees"
    " which rows go left at each split and, for each leaf that it may split, the histogram of every host feature: row"
    " count, gradient sum and Hessian sum per bin. By combining the histograms of many trees it can recover the bin of"
    " every training row; a lower ``trees.max_bins`` reveals less about each, and with ``bin_noise`` the histograms show"
    " only randomized bins. That is not differential privacy, and it does not cover test rows and later predictions,"
    " whose split directions follow the true bins, even for a row that was trained on. The guest"
    " sees no bin edge or feature name, but a bin gives away the value of a feature with few distinct values."
)

M = TypeVar("M", bound=Message)
_OT_MAX_FEATURES: Final = 16
"""With this many host features, the masked gradients of a row are as large as one ciphertext."""
_OT_MAX_BINS: Final = 640
"""With this many non-empty bins at a host, OT and HE cause about the same traffic."""
_OT_MAX_BYTES: Final = 1 << 31
"""The mask memory, for all hosts together, up to which OT is chosen by default."""


@final
@accepts_former_spellings
@dataclass(frozen=True, kw_only=True)
class SecureBoost(Protocol):
    """SecureBoost: gradient-boosted trees over all parties' features; each party keeps its features and its splits.

    *Guarantees*: without noise, the trees are bit-identical to those that
    :class:`~hansa.learners.boosting.GradientBoosting` grows on the joined table, except that
    sample weights do not move the bin edges. With ``label_epsilon``, everything that
    the hosts receive, and the test metrics, satisfy label differential privacy at that epsilon.

    >>> import hansa as hs
    >>> ids, x = np.arange(200), np.random.default_rng(0).normal(size=(200, 3))
    >>> bank = hs.data.arrays(x[:, :1], (x.sum(axis=1) > 0).astype(int), ids=ids)
    >>> shop = hs.data.arrays(x[:, 1:], None, ids=ids)
    >>> few = hs.learners.GradientBoosting(rounds=5, max_depth=2, learning_rate=0.5)
    >>> run = hs.simulate(hs.Plan(SecureBoost(trees=few, security_level="toy")), {"guest": bank, "host": shop}).raise_if_failed()
    >>> run.metrics["test_roc_auc"] > 0.8
    True

    Args:
        trees: the boosting hyperparameters. Set ``categorical`` on this protocol instead, since it differs per party.
        categorical: the indices of the categorical features, by party.
        label_epsilon: the epsilon of randomized response on the labels before training; None trains on the true labels.
            Predicted probabilities then refer to the noisy labels and lie closer together. Each training draws fresh
            noise, so the epsilons of several trainings add up.
        bin_noise: the probability with which a host replaces a training row's bin in a feature by that of a random row,
            against the guest's reconstruction of its table. Test rows and later predictions use the true bins, and
            each training draws fresh noise.
        test: the fraction of the aligned rows that is held out for evaluation.
        align: the PSI settings, used unless an earlier run supplies the alignment.
        scheme: how gradients are hidden from the hosts. ``"okamoto-uchiyama"`` and ``"paillier"`` encrypt them; the
            former is faster, but secure only against semi-honest hosts. ``"oblivious_transfer"`` masks them, and is
            also secure only against semi-honest hosts; it takes a fraction of the time, but its traffic and memory grow
            with a host's features. None picks it for hosts with at most 16 features and 640 non-empty bins in total,
            as long as the masks for all hosts fit in 2 GiB, and Okamoto-Uchiyama for the others.
            ``"textbook-paillier"`` uses full-length randomizers, and is much slower than ``"paillier"``.
        security_level: the security level of the guest's key.
        deadline: the timeout for each message, in seconds.
    """

    uses = frozenset()
    reads_float64: ClassVar[bool] = True

    trees: GradientBoosting = field(default_factory=GradientBoosting)
    categorical: Mapping[str, tuple[int, ...]] = field(default_factory=dict)
    label_epsilon: float | None = None
    bin_noise: float = 0.0
    test: float = 0.2
    align: PSI = field(default_factory=PSI)
    scheme: Literal["paillier", "textbook-paillier", "okamoto-uchiyama", "oblivious_transfer"] | None = None
    security_level: Literal["112-bit", "128-bit", "toy"] = "112-bit"
    deadline: float = 600.0

    def __post_init__(self) -> None:
        coerce_fields(self)
        if self.scheme is not None:
            validation.choice(
                "SecureBoost.scheme",
                self.scheme,
                ("paillier", "textbook-paillier", "okamoto-uchiyama", "oblivious_transfer"),
            )

        validation.choice("SecureBoost.security_level", self.security_level, ("112-bit", "128-bit", "toy"))
        if self.label_epsilon is not None:
            validation.positive("SecureBoost.label_epsilon", self.label_epsilon)

        validation.in_unit("SecureBoost.bin_noise", self.bin_noise, one=False)
        validation.in_unit("SecureBoost.test", self.test, one=False)
        validation.positive("SecureBoost.deadline", self.deadline)
        if self.trees.categorical:
            raise ConfigError(
                "SecureBoost.trees.categorical cannot name columns of several parties; set SecureBoost.categorical"
            )
        if self.label_epsilon is not None and self.trees.loss != "log_loss":
            raise ConfigError(
                f"SecureBoost.label_epsilon needs class labels, but loss={self.trees.loss!r} is a regression loss; "
                "use loss='log_loss' or remove label_epsilon"
            )
        if self.align.output != "all":
            raise ConfigError(
                f"SecureBoost: every party must learn the intersection, but output is {self.align.output!r}; "
                "remove align.output"
            )

    def transfers(self, bins: FilledBins, rows: int, hosts: int) -> bool:
        """Return whether a host with these bins, one of ``hosts``, uses the OT backend rather than HE."""
        if self.scheme is not None:
            return self.scheme == "oblivious_transfer"
        small = len(bins.filled) <= _OT_MAX_FEATURES and bins.trees.leaves <= _OT_MAX_BINS
        return small and hosts * mask_memory_bytes(rows, bins) <= _OT_MAX_BYTES

    @property
    def encryption(self) -> Scheme:
        """The encryption scheme for the hosts that use the HE backend."""
        if self.scheme is None or self.scheme == "oblivious_transfer":
            return "okamoto-uchiyama"
        return self.scheme

    @property
    def dp_claims(self) -> tuple[DPClaim, ...]:
        return list_label_claims(self.label_epsilon)

    @property
    def privacy_warnings(self) -> tuple[str, ...]:
        reconstruction = (
            "the guest can reconstruct each host's binned table from the histograms: the bin of every training row in"
            " every feature, after about 30 trees for 800 rows. For a feature with few distinct values, the bin gives"
            " away the value. "
        )
        if self.bin_noise:
            reconstruction += (
                f"bin_noise randomizes {self.bin_noise:.0%} of the training rows' bins; test rows and predictions use"
                " the true ones."
            )
        else:
            reconstruction += "Consider bin_noise."

        labels = "a host that knows some labels can infer others from the rows that share a leaf; set label_epsilon."
        return (reconstruction,) if self.label_epsilon else (reconstruction, labels)

    def requirements(self) -> Requirements:
        data_options = [*ALIGNMENT_OPTIONS, "weight"]
        if self.trees.loss == "cox":
            data_options.append("event")
        if not self.test:  # without a test set, split_by cannot matter
            data_options.append("split_by")
        return Requirements(data_options=data_options)

    def terms(self) -> Terms:
        return Terms(self.trees.rounds, max(self.deadline, self.align.deadline), common=self.align.min_intersection)

    def roles(self, learner: Learner, aggregation: Aggregation[Any, Any]) -> Mapping[str, Role]:
        async def guest(me: Party) -> GuestTrees:
            return await _run_guest(self, me)

        async def host(me: Party) -> OwnSplits:
            return await _run_host(self, me)

        to_guest: list[type[Message]] = [HostColumns, BinSums, Sides, Withdraw]
        to_host: list[type[Message]] = [Derivatives, Trained, Leaves, HostSplits, TreeDone]
        if self.scheme in (None, "oblivious_transfer"):
            to_guest += TO_GUEST
            to_host += TO_HOST
        from_hosts = sent_by("host", kinds=to_guest) | checkpoint.GUEST
        from_guest = sent_by("guest", kinds=to_host) | checkpoint.HOST

        return {
            "guest": Role(
                guest,
                alignment_messages.GUEST | from_hosts,
                starts=True,
                owns_data=True,
                saves=GuestTrees,
                result=GuestTrees,
            ),
            "host": Role(
                needed(host),
                alignment_messages.HOST | from_guest,
                starts=True,
                multi_party=True,
                owns_data=True,
                peers=True,
                saves=OwnSplits,
                result=OwnSplits,
            ),
        }


async def _run_host(protocol: SecureBoost, me: Party) -> OwnSplits:
    """Run a host's program."""
    part = await resume_checkpoint(me, OwnSplits, protocol.deadline)
    if part is not None and part.done:
        return await finalize_part(me, part, protocol.deadline)

    guest = me.roster["guest"][0]
    rows = await common_rows(me, protocol.align, None if part is None else part.alignment, missing=True)
    train, _ = rows.divided(protocol.test)
    n_train = len(train)

    is_new = part is None
    if part is None:
        part = init_splits(_fit_bins(protocol, me, train), rows.alignment, TrainedOn.of(me))

    codes = await _bin_host_rows(protocol, me, part, rows, train)
    filled = FilledBins.of(codes[:, :n_train], protocol.trees.max_bins)
    if is_new:
        categorical = np.isin(np.arange(len(codes)), part.categorical)
        await me.send(guest, HostColumns(Tensor(categorical), Tensor(filled.filled)))
    backend = await _setup_host_backend(protocol, me, codes, n_train, filled, part)

    # The guest either starts the next tree with its gradients, or ends the training.
    previous = part
    while True:
        _, message = await expect(me, Next, me.roster["guest"], protocol.deadline, part.round + 1)
        if not isinstance(message, Derivatives):
            assert isinstance(message, Trained)
            part = await save_checkpoint(me, part.complete(message.kept), previous)
            return await finalize_part(me, part, protocol.deadline)

        part, ends_round = await _grow_host_tree(protocol, me, backend, part, codes, message)
        if ends_round:  # the guest checkpoints at the same point
            # The OT backend's keys are saved once, and not again with the previous checkpoint.
            with_keys = part.with_numbers(backend.saved_state, backend.salt)
            part = await save_checkpoint(me, with_keys, previous.with_numbers(None))
            previous = part


async def _bin_host_rows(protocol: SecureBoost, me: Party, part: OwnSplits, rows: Aligned, train: Aligned) -> Array:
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
    protocol: SecureBoost, me: Party, codes: Array, n_train: int, filled: FilledBins, part: OwnSplits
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

    punctured_keys = part.numbers if part.attempt == me.agreement else None
    return await OTHost.setup(me, codes[:, :n_train], filled, punctured_keys, part.salt, protocol.deadline)


async def _grow_host_tree(
    protocol: SecureBoost,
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
            leaves = [np.searchsorted(sampled, rows) for rows in _unpack_leaves(request, sampled)]
            await me.send(guest, await backend.build_histograms(leaves, sequence))
        elif isinstance(request, HostSplits):
            # This also validates the splits, so it must precede their use.
            part = part.with_splits(request.places.array, request.columns.array, request.left.array)
            await me.send(guest, Sides(sequence, Tensor(_pack_directions(request, codes))))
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


def _pack_directions(request: HostSplits, codes: Array) -> Array:
    """Return one bit for each row of each split's node: 1 if the row goes left."""
    node_rows = _unpack_leaves(request, np.arange(codes.shape[1]))
    splits = zip(request.columns.array, request.left.array, node_rows, strict=True)
    directions = [goes_left[codes[column, rows]] for column, goes_left, rows in splits]
    return np.packbits(np.concatenate(directions))


async def _run_guest(protocol: SecureBoost, me: Party) -> GuestTrees:
    """Run the guest's program."""
    part = await resume_checkpoint(me, GuestTrees, protocol.deadline)
    if part is not None and part.own.done:
        return await finalize_part(me, part, protocol.deadline)

    rows = await common_rows(me, protocol.align, None if part is None else part.own.alignment, missing=True)
    if protocol.trees.loss != "log_loss":
        rows = decode_integer_targets(me, rows)
    rows = await randomize_aligned_labels(me, rows, protocol.label_epsilon)
    train, test = rows.divided(protocol.test)

    part, training, widths = await _start_training(protocol, me, part, rows, train, n_test=len(test))

    outputs = len(training.start)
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

    previous = part
    while growth := training.next_tree():
        await grower.grow(growth, len(training.trees))
        training.add(growth)
        part = part.with_tree(training.trees[-1], grower.offsets)

        if len(training.trees) % outputs == 0:  # a boosting round has one tree for each output
            test_scores = training.scores[len(train) :]
            predictions = LOSSES[training.loss].inverse_link(test_scores)
            metrics = compute_metrics(part.predicts, test.y, predictions, test.weights) if len(test) else {}
            await me.send(OBSERVER, Progress(len(training.trees) // outputs, metrics))

            part = await save_checkpoint(me, part.after_round(training, grower.sequence, mask_seeds), previous)
            previous = part

    # With early stopping, all parties drop the trees after the best round.
    part = part.complete(training.best_tree_count)
    await broadcast(me, hosts, Trained(grower.sequence + 1, training.best_tree_count))
    part = await save_checkpoint(me, part, previous)
    return await finalize_part(me, part, protocol.deadline)


async def _start_training(
    protocol: SecureBoost, me: Party, part: GuestTrees | None, rows: Aligned, train: Aligned, n_test: int
) -> tuple[GuestTrees, Training, list[int]]:
    """Set up boosting at the guest, from its checkpoint ``part`` or from scratch.

    Returns:
        The guest's part, the state of boosting, and the number of features of the guest and of each host.

    Raises:
        DataError: there are too few training rows for a split.
    """
    bins = _fit_bins(protocol, me, train)
    if part is None:
        host_columns = await _receive_host_columns(protocol, me)
        labels = train.y
    else:
        host_columns = part.hosts
        labels = part.labels.array

    categorical = [bins.is_categorical, *(layout.categorical.array for layout in host_columns)]
    weights = None if train.own.weights is None else train.own.weights[train.rows]
    training = Training(
        settings=protocol.trees,
        y=labels,
        weights=weights,
        categorical=np.concatenate(categorical),
        rng=me.rng("boosting"),
        n_test=n_test,
    )
    n_rows = len(training.train_rows)
    if n_rows < 2 * protocol.trees.min_samples_leaf:
        raise DataError(f"{n_rows} training rows cannot fill two leaves; lower trees.min_samples_leaf")

    # Training continues from the part, which in a new run has no trees yet.
    if part is None:
        own_splits = init_splits(bins, rows.alignment, TrainedOn.of(me))
        part = init_trees(training, labels, own_splits, host_columns)
    training.trees = part.trees()
    training.scores = part.scores.array.copy()
    training.history = list(part.history)

    return part, training, [len(flags) for flags in categorical]


async def _receive_host_columns(protocol: SecureBoost, me: Party) -> list[HostColumns]:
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
    protocol: SecureBoost, me: Party, n_train: int, filled: Mapping[str, FilledBins], outputs: int, part: GuestTrees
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
        if part.numbers and part.attempt == me.agreement:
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
    protocol: SecureBoost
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
                await broadcast(me, hosts, Leaves(self.sequence, *_pack_leaves(leaves)))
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
            directions = _unpack_directions(host, reply, [len(growth.rows[node]) for node in nodes])
            goes_left.update(zip(nodes, directions, strict=True))

        return [goes_left[split.node] for split in splits]

    def _make_split_request(self, growth: Growth, host: str, splits: Sequence[Split], tree: int) -> HostSplits:
        """Return the message that tells a host the splits on its features, which it knows by its own indices."""
        offset = self.offsets[self.me.roster["host"].index(host) + 1]
        rows, ends = _pack_leaves([growth.rows[split.node] for split in splits])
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


def _unpack_directions(host: str, reply: Sides, sizes: Sequence[int]) -> list[Array]:
    """Return which rows go left in nodes of these sizes: the inverse of :func:`_pack_directions`.

    Raises:
        MessageError: the host did not send one bit for each row.
    """
    n_rows = sum(sizes)
    packed = reply.left.array
    if packed.dtype != np.uint8 or packed.shape != ((n_rows + 7) // 8,):
        raise MessageError(f"malformed split directions from '{host}': expected one bit for each of {n_rows} rows")

    directions = np.unpackbits(packed, count=n_rows).view(np.bool_)
    return np.split(directions, np.cumsum(sizes)[:-1])


def _fit_bins(protocol: SecureBoost, me: Party, train: Aligned) -> Bins:
    """Fit the bins of the party's features on the training rows."""
    return Bins.of(train.x, protocol.trees.max_bins, get_party_columns(me, protocol.categorical))


def _pack_leaves(leaves: Sequence[Array]) -> tuple[Tensor, Tensor]:
    """Return the concatenated rows of the leaves, and the end offset of each leaf."""
    ends = np.cumsum([len(rows) for rows in leaves]).astype(np.int32)
    return Tensor(np.concatenate(leaves).astype(np.int32)), Tensor(ends)


def _unpack_leaves(request: Leaves | HostSplits, allowed: Array) -> list[Array]:
    """Return the rows of each leaf: the inverse of :func:`_pack_leaves`.

    Raises:
        MessageError: a row is not in ``allowed``, or the offsets do not partition the rows.
    """
    rows = request.rows.array
    ends = request.ends.array
    if not rows.dtype == ends.dtype == np.int32 or rows.ndim != 1 or not np.isin(rows, allowed).all():
        raise MessageError("invalid leaf rows from the guest: expected int32 indices of rows in this tree")
    if ends.ndim != 1 or ends[-1:].tolist() != [len(rows)] or (np.diff(ends, prepend=0) < 0).any():
        raise MessageError(f"invalid leaf offsets from the guest: they must be non-decreasing and end at {len(rows)}")

    return np.split(rows, ends[:-1])
