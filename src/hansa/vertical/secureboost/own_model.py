"""The guest's own model beside SecureBoost: plain gradient boosting with the same settings."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, final

import numpy as np
from msgspec import UNSET

from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.learners.boosting.binning import Bins
from hansa.learners.boosting.gradient_boosting import ValidationRows
from hansa.learners.boosting.losses import LOSSES
from hansa.vertical.engine.own_model import OwnFit, OwnModel
from hansa.vertical.engine.own_rows import OwnRows
from hansa.vertical.engine.row_keys import count_people
from hansa.vertical.secureboost.common import Settings, adapt_to_targets
from hansa.vertical.secureboost.model import TARGETS, GuestTrees, OwnSplits


@final
@dataclass(frozen=True)
class OwnTrees(OwnModel):
    """If all rows are shared, these are the trees that SecureBoost grows when it finds no use for a host's features."""

    rng_label: ClassVar[str] = "boosting"

    protocol: Settings

    def fit(self, rows: OwnRows, guest: str, key: Key) -> OwnFit:
        dataset = rows.shard.dataset
        is_table = dataset is not None and dataset.has_table
        trees = adapt_to_targets(self.protocol, rows.shard.train.y, is_table=is_table)
        rows = rows.with_shared_classes() if trees.loss == "log_loss" else rows.with_numbers()
        fraction = trees.validation_fraction if rows.needs_chosen_validation() else 0.0
        train, test = rows.divided(validation=fraction)

        validation_rows = None
        if fraction:
            fit, validation = train.split_validation(fraction)
            validation_rows = ValidationRows(
                np.arange(len(train)) >= len(fit), count_people(rows.shard, validation.rows)
            )

        bins = Bins.of(train.x, trees.max_bins, self.protocol.categorical.get(guest, ()))
        model = trees.train(train.x, train.y, train.weights, key, bins, validation_rows=validation_rows)
        return OwnFit(TARGETS.get(model.loss, "classes"), train, test, model.predict(test.x))

    def get_party_state(self, part: GuestTrees) -> OwnSplits:
        return part.own

    def get_joint_predictions(self, part: GuestTrees) -> Array | None:
        if part.best_test_scores is not UNSET:
            return LOSSES[part.loss].inverse_link(part.best_test_scores.array)

        has_dropped_rounds = len(part.history) > part.rounds
        return None if has_dropped_rounds else LOSSES[part.loss].inverse_link(part.test_scores)
