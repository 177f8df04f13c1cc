"""The guest's own model beside split learning: its bottom model and the top model, trained at one party.

A user's top model may have a fixed input width, so zeros take the place of the hosts' embeddings.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any, ClassVar, final

import numpy as np
from msgspec import structs

from hansa.core.capabilities import get_learner_facts
from hansa.core.examples import Examples, Shard
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.learners.metrics import values
from hansa.vertical.engine.aligned_rows import Aligned
from hansa.vertical.engine.own_model import OwnFit, OwnModel
from hansa.vertical.engine.own_rows import OwnRows
from hansa.vertical.engine.row_weights import normalize_weights
from hansa.vertical.split_learning.batches import shuffle_batches
from hansa.vertical.split_learning.early_stopping import EpochModel, WeightAverage, is_preferred, make_stopping_rule
from hansa.vertical.split_learning.evaluation import apply_top, compute_validation_loss, find_target_kind
from hansa.vertical.split_learning.steps import as_split_model, evaluate_top, top_step
from hansa.vertical.split_learning.targets import adapt_top, is_regression


@final
@dataclass(frozen=True)
class OwnNetwork(OwnModel):
    """The plain counterpart of split learning, with its optimizer, batches and early stopping.

    Args:
        init_part, apply_step: these functions of the protocol's module, which imports this one.
    """

    rng_label: ClassVar[str] = "bottom"

    protocol: Any
    init_part: Callable[..., Any]
    apply_step: Callable[..., Any]

    def fit(self, rows: OwnRows, guest: str, key: Key) -> OwnFit:
        has_default_top = self.protocol.top == type(self.protocol)().top
        top = adapt_top(self.protocol.top, rows.shard, rows.shared.y, is_default=has_default_top)
        protocol = replace(self.protocol, top=top, label_defense="none", label_auc=None, label_dcor_weight=0.0)
        if is_regression(top):
            rows = rows.with_numbers()
        elif get_learner_facts(top).loss == "cross_entropy":
            rows = rows.with_shared_classes()
        train, test = rows.divided(validation=protocol.validation_fraction if rows.needs_chosen_validation() else 0.0)

        initial = self.init_part(protocol, train, rows.schema, key, key.child("top"))
        part = self._train(protocol, initial, train, key, rows.shard)

        joined = _embed(protocol, part, test)
        metrics = values(evaluate_top(protocol, part, Examples(joined, test.y, weights=test.weights)))
        return OwnFit(find_target_kind(top, part), train, test, apply_top(top, part, joined), metrics)

    def _train(self, protocol: Any, part: Any, train: Aligned, key: Key, shard: Shard) -> Any:
        """Return the last model or, with validation rows, the averaged one of the best epoch."""
        fit, validation = train.split_validation(protocol.validation_fraction)
        is_validated = len(validation) > 0 and (validation.weights is None or validation.weights.any())
        x = part.standardized(fit.x)
        weights = normalize_weights(fit, is_guest=True)

        averaged = part
        best: EpochModel | None = None
        rule = make_stopping_rule(protocol, shard, validation)
        step = 0
        for epoch in range(1, protocol.epochs + 1):
            average = WeightAverage()
            for batch in shuffle_batches(protocol, train.alignment, epoch).values():
                absent = [_make_absent_embeddings(protocol, part, len(batch))]
                batch_weights = None if weights is None else weights[batch]
                _, _, gradients = top_step(
                    protocol, part, x[batch], absent, fit.y[batch], key.child("step", step), b"", batch_weights
                )
                part = self.apply_step(protocol, part, gradients, epoch, step)
                average.add(part)
                step += 1
            if not is_validated:
                continue

            bottom, top = average.compute(averaged, epoch)
            averaged = structs.replace(part, bottom=bottom, top=top, epoch=epoch)
            loss = compute_validation_loss(protocol.top, averaged, _embed(protocol, averaged, validation), validation)
            latest = EpochModel(epoch, bottom, top, loss).after(best)
            if best is None or is_preferred(latest, best, rule):
                best = latest
            if epoch >= best.epoch + protocol.patience:
                break

        return part if best is None else structs.replace(part, bottom=best.bottom, top=best.top, epoch=best.epoch)


def _embed(protocol: Any, part: Any, rows: Aligned) -> Array:
    """Return the top model's input for some rows, in inference mode."""
    own = as_split_model(protocol.bottom).predict(part.bottom, part.standardized(rows.x))
    return np.concatenate([own, _make_absent_embeddings(protocol, part, len(rows))], axis=1)


def _make_absent_embeddings(protocol: Any, part: Any, n_rows: int) -> Array:
    n_embeddings = 1 if protocol.secure_sum else len(part.trained_on.hosts)
    return np.zeros((n_rows, n_embeddings * protocol.embedding_dim), np.float32)
