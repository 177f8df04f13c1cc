"""The messages of :class:`~hansa.vertical.MPCRegression`, and the communication rounds of its online phase.

The *offline* phase gives the parties correlated randomness, such as Beaver triples, which does not depend on the data.
The *online* phase uses it to train on secret shares. :class:`~hansa.vertical.linear.mpc_sgd.SharedSGD` computes the values
of the online messages, and :class:`Exchange` sends them.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from hansa.core.message import Message
from hansa.core.party import Party
from hansa.core.protocol import Numbered
from hansa.core.tensor import Array, Tensor
from hansa.errors import MessageError
from hansa.vertical.engine.receive import expect
from hansa.vertical.linear.mpc_epoch import EpochParams
from hansa.vertical.linear.mpc_sgd import SharedSGD


class OwnColumns(Message, frozen=True, omit_defaults=True):
    """A party's number of features, and their Lipschitz constant: the top eigenvalue of X^T X / n over all batches.

    Args:
        count, steepness: the number and the eigenvalue.
        is_weighted: whether the guest has row weights.
        max_weight: the guest's bound on the factor by which row weights and exposures raise a host's eigenvalue.
    """

    tag = "hansa.shared-regression.columns/1"
    discloses = (
        "a party's number of features, one eigenvalue that measures their correlation and tails and, from the guest, the ratio of"
        " the largest row weight or exposure to the mean"
    )

    count: int
    steepness: float
    is_weighted: bool = False
    max_weight: float = 1.0


class DealerTask(Numbered, frozen=True, omit_defaults=True):
    """The guest's request for one epoch of correlated randomness.

    Args:
        rows: the number of training rows.
        columns: each party's number of features, the guest first.
        rate, accumulates, is_weighted: as in :class:`~hansa.vertical.linear.mpc_epoch.EpochParams`.
    """

    tag = "hansa.shared-regression.task/1"
    discloses = (
        "the number of aligned rows, each party's number of features, the learning rate, and whether rows have weights"
    )

    rows: int
    columns: list[int]
    rate: float
    accumulates: bool = False
    is_weighted: bool = False


class DealtNumbers(Numbered, frozen=True):
    """The dealer's correlated randomness for one party and epoch.

    Args:
        deal: an id that all parties receive with this epoch's randomness.
        seed: expands to the party's masks and shares.
        corrections: the fields of :class:`~hansa.vertical.linear.mpc_epoch.Corrections`, in order.
    """

    tag = "hansa.shared-regression.dealt/1"
    discloses = "correlated randomness, independent of the data"

    deal: bytes
    seed: bytes
    corrections: list[Tensor]


class EncryptedNumbers(Numbered, frozen=True):
    """A triple request: a party's encrypted masks. See :mod:`hansa.vertical.linear.he_beaver_triples`."""

    tag = "hansa.shared-regression.encrypted/1"
    discloses = "nothing: encrypted random masks"

    key: list[bytes]
    weights: Tensor
    residuals: Tensor
    cuts: Tensor


class ProductNumbers(Numbered, frozen=True):
    """A triple response: the receiver's encrypted shares of the products of both parties' masks."""

    tag = "hansa.shared-regression.products/1"
    discloses = "correlated randomness, independent of the data"

    weights: Tensor
    residuals: Tensor
    cuts: Tensor


class SharedNumbers(Numbered, frozen=True):
    """Base class of the online phase's messages.

    Args:
        deal: identifies the dealer's randomness that the sender uses.
        values: integers modulo 2^64.
    """

    deal: bytes
    values: Tensor


class HiddenColumns(SharedNumbers, frozen=True):
    """A party's masked feature matrix."""

    tag = "hansa.shared-regression.matrix/1"
    discloses = "the number of rows and features; the values are masked"


class HiddenWeights(SharedNumbers, frozen=True):
    """A party's masked share of the receiver's weights."""

    tag = "hansa.shared-regression.weights/1"
    discloses = "masked shares"


class HiddenScores(SharedNumbers, frozen=True):
    """A party's masked share of a batch's scores."""

    tag = "hansa.shared-regression.scores/1"
    discloses = "masked shares"


class HiddenResiduals(SharedNumbers, frozen=True):
    """A party's masked share of a batch's residuals."""

    tag = "hansa.shared-regression.residuals/1"
    discloses = "masked shares; in Poisson regression, also whether a prediction is out of range, which aborts the run"


class WeightedResiduals(SharedNumbers, frozen=True):
    """A party's masked share of a batch's residuals, or the guest's masked row weights."""

    tag = "hansa.shared-regression.row-weights/1"
    discloses = "masked shares"


class HiddenStep(SharedNumbers, frozen=True):
    """A party's masked share of a step, for truncation."""

    tag = "hansa.shared-regression.step/1"
    discloses = "masked shares"


class ComparedWeights(SharedNumbers, frozen=True):
    """A party's masked share of the updated weights, for soft thresholding."""

    tag = "hansa.shared-regression.compared/1"
    discloses = "masked shares"


class ComparisonSums(SharedNumbers, frozen=True):
    """A party's share of the comparison sums modulo 251. See :mod:`hansa.crypto.mpc.secure_comparison`."""

    tag = "hansa.shared-regression.sums/1"
    discloses = "masked shares"


class FinalWeights(SharedNumbers, frozen=True):
    """A party's share of the receiver's weights, after the last epoch."""

    tag = "hansa.shared-regression.final/1"
    discloses = "together with the other shares, the weights of the receiver's own features"


class FinalStatistics(SharedNumbers, frozen=True):
    """A party's share of the drift of the receiver's weights, or of the receiver's calibration moments."""

    tag = "hansa.shared-regression.statistics/1"
    discloses = (
        "together with the other shares, the change of the receiver's weights over the last quarter of the epochs and,"
        " in logistic regression, up to three moments of the hosts' summed score"
    )


@dataclass(frozen=True)
class Exchange:
    """One party's all-to-all communication rounds, bound to one batch of correlated randomness.

    Args:
        deadline: the timeout for each message, in seconds.
        deal: the dealer's id of that randomness, which every message must carry; empty without a dealer.
    """

    me: Party
    deadline: float
    deal: bytes = b""

    async def all_to_all(
        self, kind: type[SharedNumbers], outgoing: Mapping[str, Array], shapes: Mapping[str, tuple[int, ...]], step: int
    ) -> dict[str, Array]:
        """Send each other party its array, and return the arrays received.

        Args:
            kind: the message class.
            outgoing: the array for each other party.
            shapes: the shape expected from each other party.
            step: the index of this round among those of the same message class.

        Raises:
            QuorumNotReached: a party timed out.
            MessageError: an array has the wrong dtype or shape, or the sender uses different correlated randomness.
        """
        for other, values in outgoing.items():
            await self.me.send(other, kind(step, self.deal, Tensor(values)))

        incoming: dict[str, Array] = {}
        while len(incoming) < len(outgoing):
            waiting = set(outgoing) - set(incoming)
            sender, message = await expect(self.me, kind, waiting, self.deadline, step, exact=True)
            received = message.values
            if received.dtype != outgoing[sender].dtype or received.shape != shapes[sender]:
                raise MessageError(
                    f"malformed {kind.__name__} from '{sender}': expected shape {shapes[sender]}, got {received.shape}"
                )
            if message.deal != self.deal:
                raise MessageError(
                    f"correlated randomness mismatch between '{sender}' and '{self.me.name}'; run the plan again"
                )

            incoming.setdefault(sender, received.array)

        # Arrival order does not matter: modular sums are exact.
        return incoming

    async def all_gather(
        self, kind: type[SharedNumbers], values: Array, others: Sequence[str], step: int
    ) -> dict[str, Array]:
        """Broadcast an array and return the others' arrays of the same shape. Raises as :meth:`all_to_all` does."""
        return await self.all_to_all(kind, dict.fromkeys(others, values), dict.fromkeys(others, values.shape), step)

    async def run_epoch(
        self, sgd: SharedSGD, descent: EpochParams, others: Sequence[str], row_weights: Array | None
    ) -> None:
        """Run the steps of one epoch. At a host, ``others`` begins with the guest, and ``row_weights`` is None."""
        # The masked features serve all batches of the epoch.
        rows = descent.ends[-1]
        masked_features = dict.fromkeys(others, sgd.mask_features())
        feature_shapes = {name: (rows, descent.columns[name]) for name in others}
        sgd.receive(await self.all_to_all(HiddenColumns, masked_features, feature_shapes, descent.epoch))

        weight_shapes = dict.fromkeys(others, (descent.columns[self.me.name],))
        for batch in range(len(descent.ends)):
            step = descent.step(batch)

            # Compute shares of the scores and, in Poisson regression, of their exponentials.
            masked_weights = await self.all_to_all(HiddenWeights, sgd.mask_weights(batch), weight_shapes, step)
            sgd.score(batch, masked_weights)
            if descent.family == "poisson":
                sgd.predict(await self.all_gather(HiddenScores, sgd.mask_scores(batch), others, step))

            # Multiply the residuals by the guest's row weights, in two rounds.
            weighted = None
            if descent.is_weighted:
                weighting = sgd.weighting(batch, row_weights)
                shares = await self.all_gather(WeightedResiduals, weighting.start(), others, 2 * step)
                shares = await self.all_gather(WeightedResiduals, weighting.mask(shares.values()), others, 2 * step + 1)
                weighted = weighting.finish([shares[name] for name in others])

            # Compute shares of the gradient step, truncate them, and apply them.
            masked_residuals = await self.all_gather(HiddenResiduals, sgd.mask_residuals(batch, weighted), others, step)
            masked_steps = await self.all_gather(HiddenStep, sgd.mask_step(batch, masked_residuals), others, step)
            sgd.apply_step(batch, masked_steps)

            # Soft-threshold the weights by secure comparison, in two rounds.
            if descent.l1:
                shrinkage = sgd.shrinkage(batch)
                shares = await self.all_gather(ComparedWeights, shrinkage.mask(), others, step)
                sums = await self.all_gather(ComparisonSums, shrinkage.compare(shares.values()), others, step)
                sgd.weights = shrinkage.finish(sums.values())
