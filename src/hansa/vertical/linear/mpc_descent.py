"""The epochs of :class:`~hansa.vertical.MPCRegression`, from the first shares of the weights to their opening.

1. :func:`init_shares` agrees on the learning rate and sets all shares to 0.
2. :func:`descend` runs the epochs on the shares.
3. :func:`open_weights` reveals to each party the weights of its own features.

An epoch has one *pass* over the training rows for each one-vs-rest model. A pass multiplies either with Beaver triples
(:mod:`hansa.vertical.linear.mpc_passes`) or by oblivious transfer (:mod:`hansa.vertical.linear.ot_passes`).

Between epochs, the ``slots`` of a party's ``part`` hold its shares of each party's weights, and then a :class:`_RateSlot`.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import cache, partial
from typing import Final, Literal, NamedTuple, Protocol

import numpy as np
from msgspec import structs

from hansa.core.party import Party, broadcast
from hansa.core.protocol import (
    OBSERVER,
    Progress,
)
from hansa.core.tensor import Array, Tensor
from hansa.errors import ConfigError, DataError, MessageError
from hansa.vertical.engine.checkpoint import save_checkpoint
from hansa.vertical.engine.receive import expect
from hansa.vertical.linear.conclusion import find_anchor_epoch
from hansa.vertical.linear.design import (
    Response,
    Settings,
    split_batches,
)
from hansa.vertical.linear.logistic_bfgs import Step
from hansa.vertical.linear.model import RegressionPart
from hansa.vertical.linear.mpc_bfgs import GRADIENT_SCALES, step_on_shares
from hansa.vertical.linear.mpc_epoch import (
    WEIGHT_BITS,
    EpochParams,
)
from hansa.vertical.linear.mpc_features import encode_indicators, encode_numbers
from hansa.vertical.linear.mpc_messages import (
    FinalStatistics,
    FinalWeights,
    OwnColumns,
)
from hansa.vertical.linear.mpc_passes import PassSettings, Session, count_passes, split_by_party
from hansa.vertical.linear.mpc_ridge import compute_penalty_step
from hansa.vertical.linear.mpc_sgd import SharedSGD
from hansa.vertical.linear.mpc_step_size import choose_learning_rate, choose_momentum, summarize_columns
from hansa.vertical.linear.ot_passes import ObliviousPasses

_DRIFT_MASK: Final = ~np.uint64(2 ** (WEIGHT_BITS - 12) - 1)
"""Clears the low bits of a share of the drift, which the convergence test does not need."""


class DescentSettings(Settings, PassSettings, Protocol):
    """The settings of :class:`~hansa.vertical.MPCRegression` that determine its solver."""

    @property
    def family(self) -> Literal["linear", "logistic", "poisson"]: ...
    @property
    def learning_rate(self) -> float | None: ...
    @property
    def ridge(self) -> float: ...
    @property
    def bands(self) -> int: ...
    @property
    def oblivious_transfer(self) -> bool: ...


def _uses_bfgs(protocol: DescentSettings, part: RegressionPart) -> bool:
    """Return whether the full-batch steps are those of BFGS, and not of the heavy-ball method."""
    if part.basis is None or protocol.l1:
        return False

    # A linear regression without ridge takes heavy-ball steps.
    return protocol.family == "logistic" or (protocol.family == "linear" and protocol.ridge > 0)


class _RateSlot(NamedTuple):
    """What the parties have agreed on, as stored in a part's last slot: the learning rate, and a 1 if rows have weights."""

    rate: float
    is_weighted: bool

    def to_tensor(self) -> Tensor:
        """Return the stored form."""
        return Tensor(np.array([self.rate, 1.0] if self.is_weighted else [self.rate]))


def _read_rate_slot(part: RegressionPart) -> _RateSlot:
    """Decode the last slot of a part whose shares are initialized."""
    entries = part.slots[-1].array
    return _RateSlot(rate=float(entries[0]), is_weighted=entries.size > 1)


def has_row_weights(part: RegressionPart) -> bool:
    """Return whether the guest has row weights, which every party knows once its shares are initialized."""
    return _read_rate_slot(part).is_weighted


def _join_shares(part: RegressionPart) -> tuple[Array, list[int]]:
    """Return this party's shares of all weights, shape (models, weights), and each party's number of weights."""
    blocks = [np.atleast_2d(slot.array) for slot in part.slots[:-1]]
    return np.concatenate(blocks, axis=1), [block.shape[1] for block in blocks]


class _TriplePasses:
    """One party's passes with Beaver triples, which take the steps of SGD or of the heavy-ball method.

    The arguments are those of :func:`descend`, and each party's number of weights.

    Attributes:
        rate: the effective learning rate of the latest pass.
    """

    def __init__(
        self,
        protocol: DescentSettings,
        session: Session,
        part: RegressionPart,
        x: Array,
        targets: Array | None,
        columns: list[int],
    ) -> None:
        self._protocol = protocol
        self._session = session
        self._part = part
        self._targets = targets
        self._columns = columns
        self._agreed_rate = _read_rate_slot(part).rate
        self.rate = self._agreed_rate
        self.inner_products = session.gates.inner_products

        encoder = encode_indicators if protocol.bands else encode_numbers
        self._encode = cache(partial(encoder, part, x))  # all passes have the same precision

    @property
    def can_checkpoint(self) -> bool:
        """Whether no triples are left, which a restarted party could not recover."""
        return not self._session.unused_randomness

    async def run_epoch(self, epoch: int, weights: Array, velocity: Array) -> tuple[Array, Array]:
        """Return the shares of each model's weights and of its last step after one more pass for each."""
        weights = weights.copy()
        velocity = velocity.copy()
        accumulates = self._part.basis is not None
        has_momentum = accumulates and not _uses_bfgs(self._protocol, self._part)

        for model in range(len(weights)):
            pass_number = (epoch - 1) * len(weights) + model + 1
            params, randomness = await self._session.prepare(
                pass_number, self._columns, self._agreed_rate, accumulates=accumulates, encode=self._encode
            )
            self.rate = params.effective_rate

            targets, offsets = self._encode_response(params, model)
            sgd = SharedSGD(
                descent=params,
                name=self._session.me.name,
                numbers=randomness,
                matrix=self._encode(params.feature_bits).matrix,
                targets=targets,
                weights=weights[model],
                offsets=offsets,
                velocity=velocity[model],
                momentum=choose_momentum(self._protocol, epoch) if has_momentum else 0.0,
            )
            await self._session.run(sgd, params)
            weights[model] = sgd.weights
            velocity[model] = sgd.velocity

        return weights, velocity

    def _encode_response(self, params: EpochParams, model: int) -> tuple[Array | None, Array | None]:
        """Return the guest's targets and offsets for one model in fixed point. A host has neither."""
        response = self._session.response
        if response is None or self._targets is None:
            return None, None

        mean_target = float(response.average(response.y).mean())
        targets = params.targets(np.atleast_2d(self._targets.T)[model], mean_target)
        if self._protocol.family == "logistic":
            initial_intercept = np.atleast_2d(self._part.weights.array)[model, -1]
            return targets, params.encode_offsets(response.offset + initial_intercept)
        if self._part.offset is not None:
            return targets, params.encode_offsets(response.center_offset())
        return targets, None


async def descend(
    protocol: DescentSettings, session: Session, part: RegressionPart, x: Array, targets: Array | None
) -> tuple[RegressionPart, RegressionPart, Step | None]:
    """Run the remaining epochs. Return the part with its final shares, the last checkpoint, and the last step of BFGS.

    Args:
        protocol: the plan's settings.
        session: this party's passes.
        part: its state, from :func:`init_shares` or a checkpoint.
        x: its features, shape (rows, features).
        targets: the guest's noisy targets, with a column for each model if there are several; None at a host.
    """
    me = session.me
    last_checkpoint = part
    rate_slot = _read_rate_slot(part)
    uses_bfgs = _uses_bfgs(protocol, part)

    step = None
    weights, columns = _join_shares(part)
    velocity = np.zeros_like(weights) if part.velocity is None else part.velocity.array

    passes: ObliviousPasses | _TriplePasses
    if protocol.oblivious_transfer:
        passes = ObliviousPasses(session, part, x, targets, columns)
    else:
        passes = _TriplePasses(protocol, session, part, x, targets, columns)

    for epoch in range(part.epoch + 1, protocol.epochs + 1):
        session.gates.begin_epoch(epoch)

        # The anchor holds the shares after three quarters of the epochs; the drift since then tests convergence.
        if not uses_bfgs and part.anchor is None and part.epoch >= find_anchor_epoch(protocol.epochs):
            part = structs.replace(part, anchor=Tensor(weights.copy()))

        # Without momentum, a full-batch step is the gradient times the rate. BFGS reads only that, and not the weights.
        weights_before = weights
        if isinstance(passes, ObliviousPasses):
            velocity = await passes.compute_gradients(epoch, weights)
        else:
            weights, velocity = await passes.run_epoch(epoch, weights, velocity)

        if session.whitened_penalty:
            penalty_step = await compute_penalty_step(session, part, weights_before, columns, passes.rate)
            weights = weights - penalty_step
            velocity = velocity + penalty_step

        part = structs.replace(part, epoch=epoch)
        if uses_bfgs:
            part, weights, step = await step_on_shares(
                session, part, velocity, passes.rate, passes.inner_products, stops_early=protocol.oblivious_transfer
            )

        shares = [Tensor(share) for share in split_by_party(weights.copy(), columns)]
        part = structs.replace(part, slots=[*shares, rate_slot.to_tensor()], velocity=Tensor(velocity.copy()))

        # The caller reports and saves the last epoch, once the weights are open.
        if epoch == protocol.epochs or (step is not None and step.is_final):
            break
        if session.response is not None:
            await me.send(OBSERVER, Progress(epoch, {}))
        if passes.can_checkpoint:
            part = await save_checkpoint(me, part, last_checkpoint)
            last_checkpoint = part

    return part, last_checkpoint, step


async def open_weights(session: Session, part: RegressionPart) -> tuple[RegressionPart, Array]:
    """Return the part with its final weights, and their drift since the anchor; 0 if it has none."""
    shares, columns = _join_shares(part)
    models = len(shares)
    basis = np.eye(part.weights.shape[-1]) if part.basis is None else part.basis.array

    # The shares encode the change since the initial weights, in whitened coordinates if the part has a basis.
    opened_change = await session.open(FinalWeights, shares, columns, session.protocol.epochs)
    change = opened_change.reshape(models, -1) @ basis.T
    weights = Tensor(part.weights.array + change.reshape(part.weights.shape))
    if part.anchor is None:
        return structs.replace(part, weights=weights), np.zeros_like(change)

    # Adding half of the cleared range rounds each share to the nearest multiple.
    half_range = ~_DRIFT_MASK >> np.uint64(1)
    drift_shares = (shares - part.anchor.array + half_range) & _DRIFT_MASK
    opened_drift = await session.open(FinalStatistics, drift_shares, columns, count_passes(session.protocol))
    whitened_drift = opened_drift.reshape(models, -1)

    # Whitening magnifies the rounding of a nearly collinear direction, so the smaller measure counts.
    smaller_drift = min(whitened_drift @ basis.T, whitened_drift, key=np.linalg.norm)
    return structs.replace(part, weights=weights), smaller_drift


async def init_shares(
    me: Party,
    protocol: DescentSettings,
    part: RegressionPart,
    matrix: Array,
    owners: Sequence[str],
    response: Response | None = None,
    n_ids: int = 0,
) -> RegressionPart:
    """Agree on the learning rate, and fill the part's slots with each party's weight shares followed by that rate.

    ``n_ids`` is the number of distinct IDs among the training rows, if it is known.

    Raises:
        ConfigError: the plan's learning rate is too large, or row weights lack a dealer.
        DataError: there are at least as many features as rows.
    """
    if response is not None and response.weights is not None and protocol.encryption is not None:
        raise ConfigError("MPCRegression: row weights need a dealer's correlated randomness; remove encryption")

    accumulates = part.basis is not None
    batch_size = None if accumulates else protocol.batch_size
    batches = split_batches(len(matrix), batch_size, columns=0)
    if _uses_bfgs(protocol, part):  # it needs no bound on the curvature, so none is disclosed
        local = OwnColumns(matrix.shape[1], 0.0, is_weighted=response is not None and response.weights is not None)
    else:
        local = summarize_columns(protocol, matrix, batches, response, uses_momentum=accumulates)
    summaries = await _exchange_summaries(me, local, owners, protocol.deadline)

    count = sum(columns.count for columns in summaries.values())
    n_rows = n_ids or len(matrix)  # the rows of one ID give a host only one equation
    if count >= n_rows:
        raise DataError(
            f"too many features: with {count} features and {n_rows} aligned training rows, hosts could solve "
            "their weights for the targets; select fewer columns"
        )

    # The sum of the parties' top eigenvalues bounds that of the joined table, and so the gradient's Lipschitz constant.
    guest = summaries[owners[0]]
    eigenvalue = guest.steepness + guest.max_weight * math.fsum(summaries[name].steepness for name in owners[1:])
    if _uses_bfgs(protocol, part):
        rate = GRADIENT_SCALES[protocol.family]
    else:
        rate = choose_learning_rate(protocol, protocol.learning_rate, eigenvalue, uses_momentum=accumulates)
    rate_slot = _RateSlot(rate, guest.is_weighted)

    # The shares encode the offset from the initial weights, so they start at 0.
    models = part.weights.shape[:-1]
    shares = [Tensor(np.zeros((*models, summaries[name].count), np.uint64)) for name in owners]
    host_features = count - local.count if me.name == owners[0] else 0
    return structs.replace(part, slots=[*shares, rate_slot.to_tensor()], host_features=host_features)


async def _exchange_summaries(
    me: Party, local: OwnColumns, owners: Sequence[str], seconds: float
) -> dict[str, OwnColumns]:
    """Send this party's summary of its features to the others, and return those of all parties."""
    waiting = {name for name in owners if name != me.name}
    await broadcast(me, sorted(waiting), local)

    summaries = {me.name: local}
    while waiting:
        sender, message = await expect(me, OwnColumns, waiting, seconds)
        is_valid = message.count >= 1 and 0 <= message.steepness < math.inf and 1 <= message.max_weight < math.inf
        if not is_valid:
            raise MessageError(
                f"invalid feature summary from '{sender}': {message.count} features, top eigenvalue {message.steepness:g}"
            )
        summaries[sender] = message
        waiting.discard(sender)

    return summaries
