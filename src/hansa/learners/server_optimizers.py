"""Server optimizers (FedOpt): FedAvgM, FedAdagrad, FedAdam and FedYogi.

Each is a pair of pure functions: ``init(size, dtype)`` creates the state slots, and ``step(params, delta, slots, round)``
returns new parameters and new slots without changing its arguments. The mean update ``delta`` is the negative of
the paper's pseudo-gradient: parameters move along it, not against it.

Source (except :class:`ServerSGD`): Reddi, Charles, Zaheer, Garrett, Rush, Konecny, Kumar and McMahan, "Adaptive federated
optimization", ICLR 2021, algorithm 2. With ``x`` the parameters and ``Delta_t`` the mean update of round ``t``::

    m_t = beta_1 m_{t-1} + (1 - beta_1) Delta_t
    v_t = v_{t-1} + Delta_t^2                                              FedAdagrad
    v_t = v_{t-1} - (1 - beta_2) Delta_t^2 sign(v_{t-1} - Delta_t^2)       FedYogi
    v_t = beta_2 v_{t-1} + (1 - beta_2) Delta_t^2                          FedAdam
    x_{t+1} = x_t + eta m_t / (sqrt(v_t) + tau)

``m_{-1} = 0``. The paper asks for ``v_{-1} >= tau^2``; here ``v_{-1} = tau^2`` exactly. As in the paper, the rules have
no bias correction. ``eta`` is ``learning_rate``; the defaults of ``beta_1``, ``beta_2`` and ``tau`` are those of the
paper's experiments (section 5 and appendix C). The learning rate has no default, because the paper tunes it for every
task.

``variant="flower"`` reproduces Flower's strategies instead: ``v_{-1} = 0``, and in round ``t >= 1`` FedAdam multiplies
``eta`` by the bias correction ``sqrt(1 - beta_2^(t + 1)) / (1 - beta_1^(t + 1))``.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Literal, Protocol, TypeAlias, final

import numpy as np

from hansa.config import validation
from hansa.core.tensor import Array
from hansa.errors import ConfigError

Slots: TypeAlias = Mapping[str, Array]
"""A server optimizer's state: name -> flat array of shape (size,)."""
Variant: TypeAlias = Literal["paper", "flower"]


class ServerOptimizer(Protocol):
    """The interface of a server optimizer; both methods must be pure."""

    def init(self, size: int, dtype: str) -> Slots:
        """Return the slots for a model of ``size`` elements of ``dtype``."""
        ...

    def step(self, params: Array, delta: Array, slots: Slots, round: int) -> tuple[Array, Slots]:
        """Return parameters and slots after applying the mean update ``delta``, each of shape (size,)."""
        ...


@final
@dataclass(frozen=True, slots=True)
class ServerSGD:
    """``b = momentum * b + delta``, then ``x += learning_rate * b``: FedAvg at its defaults, FedAvgM with momentum.

    >>> optimizer = ServerSGD(momentum=0.5)
    >>> x, slots = np.zeros(1), optimizer.init(1, "float64")
    >>> for t in range(2):
    ...     x, slots = optimizer.step(x, np.ones(1), slots, t)
    >>> x.tolist()
    [2.5]

    Args:
        learning_rate: above 0.
        momentum: in [0, 1).

    Source: Hsu, Qi and Brown, "Measuring the effects of non-identical data distribution for federated visual
    classification", 2019, section 4.3.
    """

    learning_rate: float = 1.0
    momentum: float = 0.0

    def __post_init__(self) -> None:
        validation.positive("ServerSGD.learning_rate", self.learning_rate)
        validation.in_unit("ServerSGD.momentum", self.momentum, one=False)

    def init(self, size: int, dtype: str) -> Slots:
        """Return one slot of zeros, ``momentum``; none without momentum."""
        return {"momentum": np.zeros(size, dtype)} if self.momentum else {}

    def step(self, params: Array, delta: Array, slots: Slots, round: int) -> tuple[Array, Slots]:
        """Return the parameters and slots after one step along ``delta``."""
        _check("ServerSGD", params, delta, slots, ("momentum",) if self.momentum else ())
        change = delta.astype(params.dtype, copy=False)
        if not self.momentum:
            return params + self.learning_rate * change, {}

        buffer = self.momentum * slots["momentum"] + change
        return params + self.learning_rate * buffer, {"momentum": buffer}


class _Adaptive(ABC):
    """Algorithm 2 of Reddi et al.; a subclass supplies the update of the second moment."""

    __slots__ = ()

    learning_rate: float
    beta_1: float
    tau: float
    variant: Variant

    def __post_init__(self) -> None:
        name = type(self).__name__
        validation.positive(f"{name}.learning_rate", self.learning_rate)
        validation.in_unit(f"{name}.beta_1", self.beta_1, one=False)
        validation.positive(f"{name}.tau", self.tau)
        if self.variant not in ("paper", "flower"):
            raise ConfigError(f"{name}.variant must be 'paper' or 'flower', not {self.variant!r}")

    def _compute_step_size(self, round: int) -> float:
        return self.learning_rate

    @abstractmethod
    def _update_second_moment(self, v: Array, square: Array) -> Array:
        """Return ``v_t`` from ``v_{t-1}`` and ``Delta_t^2``."""

    def init(self, size: int, dtype: str) -> Slots:
        """Return ``m`` of zeros and ``v`` of ``tau ** 2``, or of zeros in Flower's variant."""
        initial_v = self.tau**2 if self.variant == "paper" else 0
        return {"m": np.zeros(size, dtype), "v": np.full(size, initial_v, dtype)}

    def step(self, params: Array, delta: Array, slots: Slots, round: int) -> tuple[Array, Slots]:
        """Return the parameters and slots after one round of algorithm 2."""
        _check(type(self).__name__, params, delta, slots, ("m", "v"))
        change = delta.astype(params.dtype, copy=False)
        m = self.beta_1 * slots["m"] + (1.0 - self.beta_1) * change
        v = self._update_second_moment(slots["v"], np.square(change))
        return params + self._compute_step_size(round) * m / (np.sqrt(v) + self.tau), {"m": m, "v": v}


@final
@dataclass(frozen=True, slots=True)
class ServerAdagrad(_Adaptive):
    """FedAdagrad's server optimizer: ``v += delta ** 2``.

    Args:
        learning_rate: the paper's eta, above 0.
        beta_1: in [0, 1).
        tau: adaptivity, above 0; a larger value is closer to plain averaging.
        variant: whose formula to follow; see the module's docstring.
    """

    learning_rate: float
    beta_1: float = 0.0
    tau: float = 1e-3
    variant: Variant = field(default="paper", kw_only=True)

    def _update_second_moment(self, v: Array, square: Array) -> Array:
        return v + square


@dataclass(frozen=True, slots=True)
class _AdamLike(_Adaptive):
    """The settings that Adam and Yogi share.

    Args:
        learning_rate: the paper's eta, above 0.
        beta_1, beta_2: in [0, 1).
        tau: adaptivity, above 0; a larger value is closer to plain averaging.
        variant: whose formula to follow; see the module's docstring.
    """

    learning_rate: float
    beta_1: float = 0.9
    beta_2: float = 0.99
    tau: float = 1e-3
    variant: Variant = field(default="paper", kw_only=True)

    def __post_init__(self) -> None:
        _Adaptive.__post_init__(self)  # zero-argument super() does not work in a dataclass with slots
        validation.in_unit(f"{type(self).__name__}.beta_2", self.beta_2, one=False)


@final
@dataclass(frozen=True, slots=True)
class ServerAdam(_AdamLike):
    """FedAdam's server optimizer: ``v = beta_2 * v + (1 - beta_2) * delta ** 2``."""

    def _update_second_moment(self, v: Array, square: Array) -> Array:
        return self.beta_2 * v + (1.0 - self.beta_2) * square

    def _compute_step_size(self, round: int) -> float:
        if self.variant == "paper":
            return self.learning_rate
        return self.learning_rate * math.sqrt(1 - self.beta_2 ** (round + 1)) / (1 - self.beta_1 ** (round + 1))


@final
@dataclass(frozen=True, slots=True)
class ServerYogi(_AdamLike):
    """FedYogi's server optimizer: ``v -= (1 - beta_2) * delta ** 2 * sign(v - delta ** 2)``."""

    def _update_second_moment(self, v: Array, square: Array) -> Array:
        return v - (1.0 - self.beta_2) * square * np.sign(v - square)


def _check(name: str, params: Array, delta: Array, slots: Slots, names: tuple[str, ...]) -> None:
    if params.ndim != 1 or delta.shape != params.shape:
        raise ConfigError(
            f"{name} got parameters of shape {params.shape} and an update of shape {delta.shape}; both must be flat, (size,)"
        )

    shapes = {slot: array.shape for slot, array in slots.items()}
    if shapes != dict.fromkeys(names, params.shape):
        raise ConfigError(
            f"{name} needs the slots {list(names)} of shape {params.shape} but got {shapes};"
            f" create them with init({params.size}, {params.dtype.name!r})"
        )
