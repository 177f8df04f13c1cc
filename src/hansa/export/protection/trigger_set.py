"""Black-box watermarking with a secret trigger set, verifiable through a prediction API without access to the weights.

**Experimental**: supported for compatibility, but not under further development.

The model is trained to memorize 100 data-independent trigger inputs, either by the server after each aggregation
(:mod:`hansa.horizontal.engine.waffle`) or once after training. Unlike in the paper, each input has an independent
random label. For a model independent of the secret, the number of matches is then Binomial(100, 1 / classes), and the
false-positive probability is an exact binomial tail.

Source: Tekgul, Xia, Marchal and Asokan, "WAFFLE: Watermarking in Federated Learning", SRDS 2021.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import Final, Protocol, final

import numpy as np

from hansa.core.examples import Examples
from hansa.core.learner import Learner, SupportsPredict, overfit
from hansa.core.params import Params
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.crypto.primitives.prg import keystream, subkey
from hansa.errors import ConfigError

QUESTIONS: Final = 100
"""Number of inputs in a trigger set."""
P_VALUE_THRESHOLD: Final = 1e-20
"""The p-value threshold for detection. A forger would have to query a model with about 1 / P_VALUE_THRESHOLD trigger sets."""


class Teachable(Learner, SupportsPredict, Protocol):
    """A learner that supports prediction."""


@final
@dataclass(frozen=True)
class TriggerSet:
    """Secret binary-noise inputs and their target labels, derived from a key.

    *Guarantees*: a model that is independent of the secret matches each label independently with probability
    1 / ``classes``. :func:`unlikely` therefore bounds the false-positive probability for any such model.

    A service can evade verification by rejecting noise-like inputs. The watermark does not transfer to a model distilled
    from this one on ordinary inputs.

    >>> from hansa.learners import SGD, Softmax
    >>> model, examples = Softmax(classes=4, optimizer=SGD(1.0)), Examples(np.zeros((4, 200)), np.arange(4))
    >>> triggers = TriggerSet(bytes(32), shape=(200,), classes=4)  # in practice: secrets.token_bytes(32)
    >>> marked = triggers.taught(model, model.init(Key.root(0), examples))
    >>> triggers.right(model.predict(marked, triggers.questions).argmax(1)) > 95
    True

    Args:
        secret: 32 random bytes, not used for anything else.
        shape: the feature shape of one example.
        classes: the model's number of classes, at least 2.
        low, high: the two values that a trigger input's features take.
    """

    secret: bytes = field(repr=False)
    shape: tuple[int, ...]
    classes: int
    low: float = 0.0
    high: float = 1.0

    def __post_init__(self) -> None:
        if self.classes < 2 or not self.shape or min(self.shape) < 1 or not self.low < self.high:
            raise ConfigError("a trigger set needs a positive shape, at least 2 classes, and low < high")

    @property
    def questions(self) -> Array:
        """The trigger inputs, shape ``(100, *shape)``."""
        size = QUESTIONS * math.prod(self.shape)
        bits = np.frombuffer(keystream(subkey(self.secret, "questions"), size), np.uint8) & 1
        return np.where(bits, np.float32(self.high), np.float32(self.low)).reshape(QUESTIONS, *self.shape)

    @property
    def answers(self) -> Array:
        """The target label of each trigger input, shape (100,)."""
        words = np.frombuffer(keystream(subkey(self.secret, "answers"), 8 * QUESTIONS), "<u8")
        return (words % self.classes).astype(np.int64)

    @property
    def examples(self) -> Examples:
        """The labelled trigger set, for server-side embedding in each round; see :mod:`hansa.horizontal.engine.waffle`."""
        return Examples(self.questions, self.answers)

    def taught(self, learner: Teachable, params: Params) -> Params:
        """Fine-tune a model to memorize the trigger set and return the watermarked parameters.

        Re-evaluate the model afterwards: a network with 100,000 parameters loses about two percent of its accuracy.

        Raises:
            ConfigError: the model fails to memorize the labels, or has running statistics.
        """
        params = overfit(learner, params, self.examples, Key.of_secret(self.secret))
        matches = self.right(learner.predict(params, self.questions).argmax(1))
        if unlikely(matches, self.classes) > P_VALUE_THRESHOLD:
            raise ConfigError(f"the model memorized only {matches} of {QUESTIONS} trigger labels; use a larger model")
        return params

    def right(self, answers: Array) -> int:
        """Count the predictions that match the target labels.

        Args:
            answers: the predicted class of each trigger input, in order, shape (100,).

        Raises:
            ConfigError: ``answers`` has another shape.
        """
        if answers.shape != (QUESTIONS,):
            raise ConfigError(f"expected {QUESTIONS} predictions, one per trigger input, got {len(answers)}")
        return int((answers == self.answers).sum())


def unlikely(right: int, classes: int) -> float:
    """Return the p-value of ``right`` matches: P[X >= right] for X ~ Binomial(100, 1 / classes).

    >>> unlikely(0, 10), unlikely(44, 10) < 1e-16, unlikely(100, 2) == 2.0**-100
    (1.0, True, True)
    """
    ways = sum(math.comb(QUESTIONS, k) * (classes - 1) ** (QUESTIONS - k) for k in range(right, QUESTIONS + 1))
    return float(ways / classes**QUESTIONS)
