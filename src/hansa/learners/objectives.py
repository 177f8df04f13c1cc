"""Proximal and linear terms that FedProx, SCAFFOLD and FedDyn add to the local objective.

A :class:`Term` is ``proximal / 2 * ||w - w0||^2 + <linear, w - w0>``, where ``w0`` is the received model. Its gradient,
``proximal * (w - w0) + linear``, is affine. All gradient corrections for client drift have this form, so a learner
that supports :class:`hansa.core.learner.LocalWork` supports all of them.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import final

import msgspec

from hansa.config import validation
from hansa.core.learner import LocalWork
from hansa.core.tensor import Array
from hansa.errors import ConfigError


@final
@dataclass(frozen=True, slots=True, eq=False)
class Term:
    """An affine gradient term of the local objective.

    *Laws*: ``+`` is commutative and, within rounding, associative; ``Term()`` is its identity.

    >>> work = (proximal(0.1) + proximal(0.2)).work(round=3)
    >>> work.round, round(work.proximal, 12), work.gradient_correction is None
    (3, 0.3, True)

    Args:
        proximal: the factor of the quadratic term, 0 or above.
        linear: the linear term, shape (size,), or None for zero.
    """

    proximal: float = 0.0
    linear: Array | None = None

    def __add__(self, other: Term) -> Term:
        return Term(self.proximal + other.proximal, _sum(self.linear, other.linear))

    def apply(self, work: LocalWork) -> LocalWork:
        """Return ``work`` with this term added to its own."""
        total = Term(work.proximal, work.gradient_correction) + self
        return msgspec.structs.replace(work, proximal=total.proximal, gradient_correction=total.linear)

    def work(
        self,
        round: int = 0,
        epochs: int | None = None,
        steps: int | None = None,
        full_batch: bool = False,
        learning_rate: float = 1.0,
    ) -> LocalWork:
        """Return a local work with this term and the given settings of :class:`hansa.core.learner.LocalWork`."""
        return LocalWork(round, self.proximal, self.linear, epochs, steps, full_batch, learning_rate)


def proximal(mu: float) -> Term:
    """Return the term of FedProx: ``mu / 2 * ||w - w0||^2``.

    Args:
        mu: 0 or above; 0 is FedAvg.

    Raises:
        ConfigError: ``mu`` is below 0.

    Source: Li, Sahu, Zaheer, Sanjabi, Talwalkar and Smith, "Federated optimization in heterogeneous networks",
    MLSys 2020, equation 2.
    """
    validation.not_negative("proximal.mu", mu)
    return Term(proximal=float(mu))


def control_variate(global_c: Array, local_c: Array) -> Term:
    """Return the term of SCAFFOLD, whose step is ``y -= rate * (g - c_i + c)``.

    >>> import numpy as np
    >>> control_variate(np.array([3.0, 3.0]), np.array([1.0, 5.0])).linear.tolist()
    [2.0, -2.0]

    Args:
        global_c: the server's control variate ``c``, shape (size,).
        local_c: the party's own ``c_i``, shape (size,).

    Raises:
        ConfigError: the two differ in shape.

    Source: Karimireddy, Kale, Mohri, Reddi, Stich and Suresh, "SCAFFOLD: Stochastic controlled averaging for federated
    learning", ICML 2020, algorithm 1, line 10.
    """
    if global_c.shape != local_c.shape:
        raise ConfigError(
            f"control variate shape mismatch: the server's is {global_c.shape}, the party's {local_c.shape}; both must be (size,)"
        )
    return Term(linear=global_c - local_c)


def dynamic_regularizer(alpha: float, history: Array) -> Term:
    """Return the term of FedDyn: ``alpha / 2 * ||w - w0||^2 - <history, w>``.

    After training, the party's next history is ``history - alpha * delta`` with its ``delta = w - w0``.

    >>> import numpy as np
    >>> term = dynamic_regularizer(0.1, np.array([1.0, -2.0]))
    >>> term.proximal, term.linear.tolist()
    (0.1, [-1.0, 2.0])

    Args:
        alpha: above 0.
        history: the gradient of the party's loss at its last local model, zeros at first, shape (size,).

    Raises:
        ConfigError: ``alpha`` is not above 0.

    Source: Acar, Zhao, Matas Navarro, Mattina, Whatmough and Saligrama, "Federated learning based on dynamic
    regularization", ICLR 2021, equation 1 and algorithm 1.
    """
    validation.positive("dynamic_regularizer.alpha", alpha)
    return Term(proximal=float(alpha), linear=-history)


def _sum(left: Array | None, right: Array | None) -> Array | None:
    if left is None:
        return right
    if right is None:
        return left
    if left.shape != right.shape:
        raise ConfigError(
            f"linear term shape mismatch: cannot add {left.shape} and {right.shape}; both must be the model's (size,)"
        )

    return left + right
