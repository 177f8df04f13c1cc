"""Model consistency check: a client rejects a model that the plan's rounds cannot have produced.

A malicious server can craft a model whose updates reveal training examples, even under secure aggregation
(:mod:`hansa.attacks.reconstruction.imprint`). With a public seed a client rebuilds the initial model instead of
trusting the server, and with clipping it bounds how far honest rounds can move from there.

*Threat model*: the server may claim any round of the plan, because no client sees all rounds. Clipping therefore limits
a crafted model only to the distance allowed in the last round. Without clipping, a server that claims round 2 or later
can send any model.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final, final

import numpy as np

from hansa.aggregation.robust import Rule
from hansa.core.examples import Examples
from hansa.core.learner import Learner
from hansa.core.params import Params
from hansa.core.pipeline import Pipeline, stages
from hansa.core.privacy.events import Mechanism
from hansa.core.protocol import Aggregation
from hansa.core.rng import Key
from hansa.errors import MessageRefused
from hansa.horizontal.engine.algorithm import Algorithm, fedavg_step

_RELATIVE_TOLERANCE: Final = 1e-3
"""The relative tolerance on norms, for rounding differences between machines and in aggregation."""


@final
@dataclass(frozen=True)
class Origin:
    """What every client knows about the global model: its initialization and its maximum movement per round.

    Args:
        seed: the seed of the initial model.
        rounds: the number of rounds in the plan.
        reach: the maximum L2 norm of one round's change in the trainable parameters; None if unbounded.
    """

    seed: int
    rounds: int
    reach: float | None

    @property
    def key(self) -> Key:
        """The random key that initializes the model."""
        return Key.root(self.seed).child("init")

    def check(self, learner: Learner, example: Examples, round: int, params: Params) -> None:
        """Check that the plan's rounds can have produced a received model.

        Args:
            learner: the plan's learner.
            example: some of the client's examples, to initialize the model.
            round: the round that the server claims.
            params: the received model.

        Raises:
            MessageRefused: the model's layout differs from the initial model's, it is too far from that model, or the
                plan has no such round.
        """
        if not 1 <= round <= self.rounds:
            raise MessageRefused(f"the server asks for round {round}, and the plan has {self.rounds}")

        initial = learner.init(self.key, example)
        if initial.layout != params.layout:
            raise MessageRefused(
                "the server sent a model with other tensors than the plan's learner has; if that is the plan's own,"
                " give the learner its number of classes"
            )
        if round > 1 and self.reach is None:
            return

        # Clipping does not bound running statistics, so they are checked in round 1 only.
        size = params.size if round == 1 else params.layout.trained
        distance = float(np.linalg.norm(params.flat[:size].astype(np.float64) - initial.flat[:size]))
        max_distance = (round - 1) * (self.reach or 0.0)
        tolerance = _RELATIVE_TOLERANCE * (max_distance + float(np.linalg.norm(initial.flat[:size])))
        if not distance <= max_distance + tolerance:  # negated so that NaN fails
            raise MessageRefused(
                f"the server sent a model for round {round} that is {distance:.3g} away from the first one,"
                f" and the plan's rounds lead {max_distance:.3g} away at most"
            )


def make_origin(
    seed: int | None, rounds: int, algorithm: Algorithm, aggregation: Aggregation[Any, Any], free: bool = False
) -> Origin | None:
    """Return the clients' consistency check for a plan; None if the plan has no ``init_seed``.

    Args:
        seed, rounds, algorithm, aggregation: from the plan.
        free: whether the model also changes by other means: downlink compression or retraining on the server.
    """
    if seed is None:
        return None

    # A server optimizer, DP noise or coarse quantization can step beyond the clip norm. So can a robust rule: a
    # coordinate-wise median may have a larger norm than every update.
    may_exceed_clip_norm = (
        any(isinstance(stage, Mechanism | Rule) for stage in stages(aggregation))
        or _quantizes_coarsely(aggregation)
        or free
        or aggregation.group_size is not None
        or algorithm.server_step is not fedavg_step
    )
    if may_exceed_clip_norm or not isinstance(aggregation, Pipeline):
        return Origin(seed, rounds, reach=None)
    return Origin(seed, rounds, reach=aggregation.bound)


def _quantizes_coarsely(aggregation: Aggregation[Any, Any]) -> bool:
    """Return whether secure aggregation quantizes so coarsely that the step can exceed the clip norm."""
    if not aggregation.is_secure:
        return False
    from hansa.aggregation.secure.secure_sum_base import SecureSumBase  # it imports cryptography

    return any(isinstance(stage, SecureSumBase) and stage.bits < 32 for stage in stages(aggregation))
