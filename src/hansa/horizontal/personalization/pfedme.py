"""pFedMe: personalized federated learning with Moreau envelopes.

Source: T. Dinh, Tran and Nguyen, "Personalized Federated Learning with Moreau Envelopes", NeurIPS 2020.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, final

import numpy as np

from hansa.config import validation
from hansa.config.aliases import accepts_former_spellings
from hansa.core.capabilities import PARTIAL_TRAINING, Feature, OptimizerConstraint, Requirements
from hansa.core.examples import Examples
from hansa.core.learner import BatchLearner, Learner, LocalWork, fit_sequentially
from hansa.core.params import Params
from hansa.core.privacy.threat_model import ThreatModel
from hansa.core.renames.interfaces import with_standard_names
from hansa.core.rng import Key, permutations
from hansa.core.tensor import Array, Dense, Tensor
from hansa.core.update import Mean, Update
from hansa.errors import ConfigError
from hansa.horizontal.engine.algorithm import Algorithm, ClientRound, Slots
from hansa.horizontal.engine.gradient_steps import forbid_running_statistics
from hansa.horizontal.engine.server import Synchronous

THREAT_MODEL: Final = ThreatModel(
    "A personalized model never leaves its client.",
    extends="hansa.horizontal.engine.server",
)


@final
@accepts_former_spellings
@dataclass(frozen=True, kw_only=True)
class PFedMe(Synchronous):
    """pFedMe: clients descend the Moreau envelope of their loss, whose proximal point is the personalized model.

    ``inner_steps`` steps of the learner's SGD on one minibatch approximate the proximal point ``theta``:

        local step   theta ~ argmin F_i(theta) + lam / 2 * ||theta - w_i||^2
                     w_i <- w_i - local_learning_rate * lam * (w_i - theta)
        server       w   <- w + server_learning_rate * mean(w_i - w)

    Clients are weighted uniformly, as in the paper. Before evaluating, a client takes ``local_steps * inner_steps``
    full-batch steps from the global model towards ``theta``, so its metrics describe its personalized model.

    >>> PFedMe(rounds=50, cohort=10).lam
    15.0

    Args:
        lam: the paper's lambda, positive. The steps diverge unless ``lam`` times the learner's learning rate is below
            2.
        local_learning_rate: the paper's eta, positive.
        local_steps: the paper's R, local steps per round.
        inner_steps: the paper's K, SGD steps that approximate ``theta``.
        batch_size: the minibatch size.
        server_learning_rate: the paper's beta, positive.

    The other arguments are those of :class:`~hansa.horizontal.engine.server.Synchronous`.

    Raises:
        PlanError: the learner does not support personalization, its optimizer is not SGD without momentum and weight
            decay, or its learning rate is too high for ``lam``.
    """

    lam: float = 15.0
    local_learning_rate: float = 0.005
    local_steps: int = 20
    inner_steps: int = 5
    batch_size: int = 20
    server_learning_rate: float = 1.0

    def __post_init__(self) -> None:
        Synchronous.__post_init__(self)
        for name in ("lam", "local_learning_rate", "server_learning_rate"):
            validation.positive(f"PFedMe.{name}", getattr(self, name))
        for name in ("local_steps", "inner_steps", "batch_size"):
            validation.count(f"PFedMe.{name}", getattr(self, name))

    def requirements(self) -> Requirements:
        return Requirements(
            features=PARTIAL_TRAINING | {Feature.PROXIMAL_TERM, Feature.STEPS, Feature.FULL_BATCH},
            optimizer=OptimizerConstraint(reason="its inner steps are plain gradient steps", allows_weight_decay=False),
            proximal_terms={"lam": self.lam},
            overrides={"steps": self.local_steps, "batch_size": self.batch_size},
            needs_arrays="draws its own minibatches",
        )

    def algorithm(self, learner: Learner) -> Algorithm:
        def tune(local: ClientRound) -> LocalWork:
            steps = self.local_steps * self.inner_steps
            return LocalWork(proximal=self.lam, steps=steps, full_batch=True)

        def step(
            params: Params, slots: Slots, mean: Mean[Any], round: int, participation_fraction: float
        ) -> tuple[Array, Slots]:
            return params.flat + params.flat.dtype.type(self.server_learning_rate) * mean.delta, slots

        return Algorithm(step, forbid_running_statistics("pFedMe"), fit=_LocalTrainer(self, learner).fit, tune=tune)


@final
@dataclass(frozen=True)
class _LocalTrainer:
    """pFedMe's local training, batched over clients.

    Args:
        settings: the protocol's hyperparameters.
        learner: solves the inner problem for ``theta``.
    """

    settings: PFedMe
    learner: Learner

    def fit(self, params: Params, data: Examples, work: LocalWork, rng: Key) -> Update:
        """Return one client's update, with its mean minibatch loss."""
        return self.fit_many(params, [data], [work], [rng])[0]

    def fit_many(
        self, params: Params, datas: Sequence[Examples], works: Sequence[LocalWork], rngs: Sequence[Key]
    ) -> list[Update]:
        """Train several clients as :meth:`fit` does, in lockstep.

        Raises:
            ConfigError: a client has no training examples.
        """
        if not all(map(len, datas)):
            raise ConfigError("pFedMe needs training examples at each party, and one has none")

        datas = [data.drop_zero_weights() for data in datas]
        settings = self.settings
        losses = np.zeros(len(datas))
        local_models = np.repeat(params.flat[None], len(datas), axis=0)
        fit = self._select_fit_many()

        # The permutations of all clients with equally many examples are drawn in one call.
        keys_by_size: dict[int, list[Key]] = {}
        for data, rng in zip(datas, rngs, strict=True):
            keys_by_size.setdefault(len(data), []).append(rng)

        # Clients share their LocalWork object, because learners plan identical objects only once.
        work_by_round = {
            work.round: LocalWork(work.round, proximal=settings.lam, steps=settings.inner_steps, full_batch=True)
            for work in works
        }
        inner_works = [work_by_round[work.round] for work in works]

        for step in range(settings.local_steps):
            orders = {size: iter(permutations(keys, size, step)) for size, keys in keys_by_size.items()}
            batches = []
            for data in datas:
                order = next(orders[len(data)])
                batches.append(data.subset(order[: settings.batch_size]))

            # Each update is theta - w_i.
            models = [params.replaced(w) for w in local_models]
            to_theta = fit(models, batches, inner_works, [rng.child("inner", step) for rng in rngs])
            for w, update in zip(local_models, to_theta, strict=True):
                w += update.delta.scaled(settings.local_learning_rate * settings.lam).array
            losses += [update.scalars["loss"] for update in to_theta]

        local_models -= params.flat
        rows = Dense(local_models)
        steps = float(settings.local_steps)

        return [
            Update(Tensor(None, rows, index), 1.0, {"loss": loss / steps, "steps": steps})
            for index, loss in enumerate(losses.tolist())
        ]

    def clients_per_batch(self, params: Params) -> int:
        """Return how many clients to train per call."""
        if not isinstance(self.learner, BatchLearner):
            return 1
        return with_standard_names(self.learner).clients_per_batch(params)

    def _select_fit_many(self) -> Callable[..., Sequence[Update]]:
        """Return a function that trains several models, each from its own starting point."""
        if isinstance(self.learner, BatchLearner):  # checked once: it costs as much as a small step
            return self.learner.fit_many
        return partial(fit_sequentially, self.learner.fit)
