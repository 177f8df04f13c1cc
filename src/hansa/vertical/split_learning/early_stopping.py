"""Early stopping of a split network, whose weights no single party holds.

The parties agree on the validation rows, or else take the last training rows of the shared order. After each epoch:

    host -> guest   the embeddings of the validation rows, protected like all others
    guest -> host   whether their loss is the lowest so far, or not clearly above it

From those answers every party knows the best epoch, keeps its own weights of it, and stops ``patience`` epochs later.

The label defence adds much noise to a host's gradients, so the weights after a single step are poor, and their validation
loss is erratic. The model of epoch t is therefore a polynomial-decay average, which soon forgets the first epochs:

    a_t = (1 - r) a_(t-1) + r m_t,   r = 3 / (t + 2)

where m_t is the mean of the weights after each of the epoch's steps; the paper applies the formula to single steps.
Training itself continues from the last step.

References: Prechelt, "Early stopping - but when?", 1998; Shamir and Zhang, "Stochastic gradient descent for non-smooth
optimization", ICML 2013, section 5.
"""

from __future__ import annotations

import warnings
from typing import Any, final

import msgspec
import numpy as np

from hansa.core.capabilities import get_learner_facts
from hansa.core.examples import Shard
from hansa.core.params import Params
from hansa.core.party import Party, broadcast
from hansa.core.tensor import Array, Tensor
from hansa.errors import MessageError
from hansa.learners.training.stopping import StoppingRule
from hansa.vertical.engine.aligned_rows import Aligned
from hansa.vertical.engine.receive import expect
from hansa.vertical.engine.row_keys import count_people
from hansa.vertical.split_learning.messages import EpochVerdict
from hansa.vertical.split_learning.steps import Weights


@final
class EpochModel(msgspec.Struct, frozen=True):
    """A party's averaged models of one epoch.

    Args:
        epoch: the epoch, from 1.
        bottom, top: the models; only the guest has a top model.
        loss: the validation loss. None at a host, and if all validation rows have the weight 0.
        lowest_loss: the lowest validation loss up to this epoch; None if that is ``loss``.
    """

    epoch: int
    bottom: Params
    top: Params | None
    loss: float | None
    lowest_loss: float | None = None

    def after(self, best: EpochModel | None) -> EpochModel:
        """Return this epoch with the lowest loss so far, given the best of the earlier epochs."""
        earlier_lowest = None if best is None else best.get_lowest_loss()
        if earlier_lowest is None or self.loss is None or self.loss <= earlier_lowest:
            return self
        return msgspec.structs.replace(self, lowest_loss=earlier_lowest)

    def get_lowest_loss(self) -> float | None:
        """Return the lowest validation loss up to this epoch."""
        return self.loss if self.lowest_loss is None else self.lowest_loss

    def to_slot(self) -> list[Tensor]:
        """Return the tensors that a checkpoint stores: the epoch, the losses that are not None, and each model's weights."""
        epoch = np.array([self.epoch], np.int64)
        loss = np.array([value for value in (self.loss, self.lowest_loss) if value is not None], np.float64)
        weights = [model.flat for model in (self.bottom, self.top) if model is not None]
        return [Tensor(array) for array in (epoch, loss, *weights)]

    @classmethod
    def from_slot(cls, slot: list[Tensor], part: Weights) -> EpochModel:
        """Invert :meth:`to_slot`, with the layouts of the models in ``part``."""
        epoch, loss, *weights = (tensor.array for tensor in slot)
        bottom = Params(weights[0], part.bottom.layout)
        top = None if part.top is None else Params(weights[1], part.top.layout)
        own_loss = float(loss[0]) if len(loss) else None
        lowest_loss = float(loss[1]) if len(loss) > 1 else None
        return cls(int(epoch[0]), bottom, top, own_loss, lowest_loss)


@final
class StoppingState(msgspec.Struct, frozen=True):
    """What a checkpoint holds until the training stops: the best and the latest epoch."""

    best: EpochModel
    latest: EpochModel


@final
class WeightAverage:
    """One epoch's contribution to the average of a party's bottom model and, at the guest, of the top model."""

    def __init__(self) -> None:
        self._steps = 0
        self._bottom_sum: Array | float = 0.0
        self._top_sum: Array | float = 0.0

    def add(self, part: Weights) -> None:
        """Add the weights after a step."""
        self._steps += 1
        self._bottom_sum += part.bottom.flat.astype(np.float64)
        if part.top is not None:
            self._top_sum += part.top.flat.astype(np.float64)

    def compute(self, earlier: Weights | EpochModel, epoch: int) -> tuple[Params, Params | None]:
        """Return the averaged bottom and top model, given those of the previous epoch. Epoch 1 takes only their layout."""
        top = None if earlier.top is None else self._blend(self._top_sum, earlier.top, epoch)
        return self._blend(self._bottom_sum, earlier.bottom, epoch), top

    def _blend(self, total: Array | float, earlier: Params, epoch: int) -> Params:
        rate = 3 / (epoch + 2)
        blended = (1 - rate) * earlier.flat + rate * total / self._steps
        return Params(np.asarray(blended, earlier.flat.dtype), earlier.layout)


def make_stopping_rule(protocol: Any, shard: Shard, validation: Aligned) -> StoppingRule:
    """Return the guest's rule for its validation rows."""
    is_classifier = get_learner_facts(protocol.top).loss == "cross_entropy"
    return StoppingRule(count_people(shard, validation.rows), is_log_likelihood=is_classifier)


def is_preferred(latest: EpochModel, best: EpochModel | None, rule: StoppingRule) -> bool:
    """Return whether the latest epoch replaces the best one so far."""
    lowest_loss = None if best is None else best.get_lowest_loss()
    if lowest_loss is None or latest.loss is None:
        return True
    return rule.is_near_best(latest.loss, lowest_loss)


async def agree_on_best(
    me: Party, latest: EpochModel, best: EpochModel | None, deadline: float, *, rule: StoppingRule | None
) -> EpochModel:
    """Return the better of the latest epoch and the best one before it. The guest decides, and tells the hosts.

    Only the guest has a ``rule``.

    Raises:
        MessageError: the guest rejects the first epoch, which leaves none to keep.
    """
    (guest,) = me.roster["guest"]
    if rule is not None:
        is_best = is_preferred(latest, best, rule)
        await broadcast(me, me.roster["host"], EpochVerdict(latest.epoch, is_best))
    else:
        _, verdict = await expect(me, EpochVerdict, [guest], deadline, latest.epoch, exact=True)
        is_best = verdict.is_best

    if is_best:
        return latest
    if best is None:
        raise MessageError(f"'{guest}' prefers an earlier epoch to the first one")
    return best


def warn_of_weak_validation(fit: Aligned, validation: Aligned) -> None:
    """Warn a party's owner if the validation rows cannot show overfitting.

    The reasons describe the party's rows, so they are not added to the run's notes, which the other parties can read.
    """
    persons = fit.own.persons
    weights = validation.weights

    if not len(validation) or (weights is not None and not weights.any()):
        problem = "no validation row counts, so all epochs run; raise validation_fraction"
    elif validation.labelled and len(np.unique(validation.y)) == 1:
        problem = "all validation rows have the same target, so it may keep a poor epoch; raise validation_fraction"
    elif persons is not None and np.isin(persons[validation.rows], persons[fit.rows]).any():
        problem = 'some persons have both training and validation rows, so it may stop too late; set align.split_key = "auto", and name persons at one site only'
    else:
        return

    warnings.warn(f"early stopping: {problem}", stacklevel=2)
