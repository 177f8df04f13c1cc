"""The rule by which every trainer chooses its number of rounds on validation rows.

On a validation set with a few events, the loss is lowest at an almost arbitrary round, and often at one of the first. Such a
model is far too small. The rule therefore keeps the *last* round that the validation rows cannot tell from the best one.

Two models can be told apart if their total log-likelihoods on the validation rows differ by more than 1, which is what
Akaike's criterion (IEEE Trans. Autom. Control 19, 1974) charges for one parameter. A 95% likelihood interval would allow
about 2, which lets trees overfit when there are only some dozens of people. With n people, a round is thus kept if its mean loss L satisfies

    n (L - L_best) <= 1            for a negative log-likelihood, such as the log loss
    n/2 log(L / L_best) <= 1       for any other loss, which is treated like the squared error of a normal model

The rule counts people and not rows, because the rows of one person say much the same.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final, NamedTuple

_LOG_LIKELIHOOD_BOUND: Final = 1.0


class StoppingRule(NamedTuple):
    """The rule for one validation set.

    Args:
        people: the number of people in it.
        is_log_likelihood: whether the loss is a mean negative log-likelihood.
    """

    people: int
    is_log_likelihood: bool

    def is_near_best(self, loss: float, lowest_loss: float) -> bool:
        """Return whether a model's loss is so close to the lowest that the validation rows cannot show it to be worse."""
        margin = _LOG_LIKELIHOOD_BOUND / max(self.people, 1)
        if self.is_log_likelihood or lowest_loss <= 0:  # a loss that is not positive has no ratio
            return loss <= lowest_loss + margin
        return loss <= lowest_loss * math.exp(2 * margin)

    def choose(self, losses: Sequence[float]) -> int:
        """Return the index of the model to keep, given the losses of ever larger ones. One loss must be finite.

        >>> losses = [0.300, 0.290, 0.295, 0.320]
        >>> StoppingRule(100, is_log_likelihood=True).choose(losses), StoppingRule(5000, True).choose(losses)
        (2, 1)
        """
        lowest_loss = min(filter(math.isfinite, losses))
        return max(index for index, loss in enumerate(losses) if self.is_near_best(loss, lowest_loss))
