"""Soteria: a defence against gradient inversion that prunes one dense layer's representation.

A dense layer's weight gradient is sum_i delta_i r_i^T, with r_i the layer's input for example i and delta_i the
gradient at its output. Column j therefore leaks feature j of the representation. Zeroing the largest columns removes
the most salient features from a reconstruction.

The paper ranks each feature by its magnitude divided by its sensitivity to the input, which needs the model's Jacobian.
Here the column norm decides, which is equivalent for the first layer.

An algorithm may send several vectors of the model's size, such as SCAFFOLD's control variate or MimeLite's gradient. Each
of them reveals the same features, so the same columns are zeroed in all.

Source: Sun, Li, Wang, Yang, Li and Chen, "Soteria: Provable Defense against Privacy Leakage in Federated Learning from
Representation Perspective", CVPR 2021.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import ClassVar, Final, final

import numpy as np

from hansa.aggregation.compression.error_feedback import split_update
from hansa.config.settings import coerce_fields
from hansa.core.capabilities import StageFacts
from hansa.core.model.layers import LayerGroup
from hansa.core.params import Layout
from hansa.core.pipeline import ClientStage, StageContext
from hansa.core.privacy.threat_model import ThreatModel
from hansa.core.protocol import StageState
from hansa.core.tensor import Tensor
from hansa.core.terms import share_of
from hansa.core.update import Update
from hansa.errors import ConfigError, nearest

THREAT_MODEL: Final = ThreatModel(
    "A heuristic defence against known reconstruction attacks, with no guarantee. The pruned update still leaks the"
    " rest of the input and the labels. An algorithm's extra tensors are not pruned, and may reveal the pruned columns."
    " Only DP noise gives a bound."
)


@final
@dataclass(frozen=True)
class Soteria(ClientStage[Update, Update]):
    """Soteria: prunes one dense layer of each update. See :func:`soteria`."""

    fraction: float = 0.2
    layer: str = ""

    ordering_hint: ClassVar[str] = "it prunes a tensor of a party's raw update, so it must come before all other stages"
    effect: ClassVar[str] = (
        "each party zeroes the {fraction:.0%} of one dense layer's columns with the largest norms;"
        " this gives no formal guarantee"
    )

    sparsifies: ClassVar[bool] = True

    def __post_init__(self) -> None:
        coerce_fields(self)
        if not 0 < self.fraction < 1:
            raise ConfigError(f"soteria: fraction must lie between 0 and 1, not {self.fraction}")

    def facts(self) -> StageFacts:
        return replace(super().facts(), sparsifies=self.sparsifies, layer_groups=self.layer_groups)

    @property
    def layer_groups(self) -> tuple[LayerGroup, ...]:
        """The layer groups that the stage reads from the layout."""
        return ("transposed",) if self.layer else ("first_dense", "transposed")

    def on_client(self, value: Update, context: StageContext, state: StageState) -> tuple[Update, StageState]:
        trainable, statistics = split_update(value, context, {})
        layout = context.occasion.params.layout
        pruned = np.concatenate([trainable, statistics])
        name = self.layer or find_first_dense_layer(layout)
        if name not in layout.names:
            raise ConfigError(f"soteria: the model has no layer {name!r}; {nearest(name, layout.names)}")

        # The vectors follow each other. These are views, so that writing to them prunes the update.
        n_vectors = max(1, len(trainable) // layout.trained)
        matrices = [layout.views(pruned[index * layout.trained :])[name] for index in range(n_vectors)]
        if matrices[0].ndim != 2:
            raise ConfigError(
                f"soteria: layer {self.layer!r} is not a dense weight matrix: its shape is {matrices[0].shape}"
            )

        if name in layout.groups.get("transposed", ()):
            matrices = [matrix.T for matrix in matrices]

        # The model update ranks the columns. It comes first, except that IFCA sends zeros for the other clusters.
        model_update = next((matrix for matrix in matrices if matrix.any()), matrices[0])
        squared_norms = np.square(model_update, dtype=np.float64).sum(0)
        n_pruned = share_of(len(squared_norms), self.fraction)
        largest = np.argsort(-squared_norms, kind="stable")[:n_pruned]

        for matrix in matrices:
            matrix[:, largest] = 0
        return Update(Tensor(pruned).cast(value.delta.dtype), value.weight, value.scalars), state


def find_first_dense_layer(layout: Layout) -> str:
    """Return the name of the first dense layer's weight, as the learner declared it or else by PyTorch's convention.

    Raises:
        ConfigError: the model has none.
    """
    names = layout.groups.get("first_dense", layout.list_dense_weights())
    if names:
        return names[0]
    raise ConfigError("soteria: the model has no dense layer with a bias; set 'layer' to the name of a weight matrix")


def soteria(fraction: float = 0.2, layer: str = "") -> ClientStage[Update, Update]:
    """Zero the largest columns of one dense layer's update, to hinder gradient inversion (Soteria).

    The same columns are zeroed in SCAFFOLD's control variate, MimeLite's gradient and every cluster's update in IFCA.
    An algorithm's extra tensors are not pruned, and draw a warning.

    Args:
        fraction: the fraction of columns to prune, in (0, 1); rounded up. The paper prunes 0.8 of a late layer, but a
            first layer barely learns at that rate.
        layer: the name of the layer's weight tensor; empty for the first dense layer.

    Raises:
        ConfigError: ``fraction`` is out of range.

    >>> import hansa as hs
    >>> pipeline = hs.soteria() | hs.mean()
    """
    return Soteria(fraction, layer)
