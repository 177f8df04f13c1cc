"""FoolsGold: a Sybil defence that down-weights clients with similar update histories.

With H_i the sum of client i's updates so far, cs_ij = cos(H_i, H_j) and v_i = max_{j != i} cs_ij:

    cs_ij <- cs_ij min(1, v_i / v_j)                              (pardoning)
    a_i = clip(1 - max_{j != i} cs_ij, 0, 1), divided by its maximum
    w_i = clip(ln(a_i / (1 - a_i)) + 0.5, 0, 1)

The aggregate is the w-weighted mean of the round's updates. Similarities use all trainable coordinates, without the
paper's feature-importance weighting.

Source: Fung, Yoon and Beschastnikh, "The Limitations of Federated Learning in Sybil Settings", RAID 2020.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, ClassVar, Final, final

import numpy as np

from hansa.aggregation.robust.mixing import Mixing
from hansa.aggregation.robust.round_context import RuleContext
from hansa.aggregation.robust.rule import PLAINTEXT_NOTE, Combined, Rule, U
from hansa.aggregation.robust.vectors import Floats, Vectors
from hansa.core.pipeline import Projection
from hansa.core.protocol import Aggregation
from hansa.core.tensor import Array, Tensor
from hansa.core.terms import Terms
from hansa.core.update import Mean, Update
from hansa.errors import ConfigError

_MAX_WEIGHT: Final = 0.99
"""Weights are capped at this value before the logit, which is infinite at 1."""


def sybil_weights(cosines: Floats) -> Floats:
    """Return each vector's FoolsGold weight in [0, 1], given the pairwise cosine similarities.

    >>> sybil_weights(np.array([[1.0, 1.0, 0.1], [1.0, 1.0, 0.1], [0.1, 0.1, 1.0]])).tolist()
    [0.0, 0.0, 1.0]
    """
    similarities = cosines - np.diag(cosines.diagonal())
    max_similarity = similarities.max(axis=1)

    # Pardoning: a client that resembles a Sybil less than the Sybils resemble each other is probably honest.
    pardon = np.minimum(1, max_similarity[:, None] / np.where(max_similarity, max_similarity, 1))
    weights = np.clip(1 - (similarities * pardon).max(axis=1), 0, 1)
    if not weights.any():  # all vectors are parallel, so the weights cannot change the direction
        return np.ones(len(cosines))

    weights = np.minimum(weights / weights.max(), _MAX_WEIGHT)
    with np.errstate(divide="ignore"):
        logits: Floats = np.clip(np.log(weights / (1 - weights)) + 0.5, 0, 1)

    return logits


@final
@dataclass(frozen=True)
class FoolsGold(Rule[U]):
    """FoolsGold: down-weights parties with similar update histories. See :func:`foolsgold`."""

    called: ClassVar[str] = "foolsgold"
    effect: ClassVar[str] = (
        "down-weights parties whose cumulative updates have a high cosine similarity; the aggregator stores these sums"
        + PLAINTEXT_NOTE
    )

    def check(self, terms: Terms, *, before: Sequence[Any] = ()) -> None:
        Rule.check(self, terms, before=before)
        if any(isinstance(stage, Mixing | Projection) for stage in before):
            raise ConfigError(
                "foolsgold accumulates each party's updates across rounds, so it cannot follow mixing or a projection;"
                " remove that stage"
            )

    def combine(self, vectors: Vectors, context: RuleContext) -> Combined:
        histories: dict[str, Array] = {}
        for party, array in zip(context.parties, vectors.arrays, strict=True):
            update = array[: vectors.trained]
            if party in context.memory:
                histories[party] = update + context.memory[party].array
            else:
                histories[party] = update

        weights = sybil_weights(Vectors(list(histories.values())).cosines)
        weights /= weights.sum()
        state = {**context.memory, **{party: Tensor(array) for party, array in histories.items()}}
        return Combined(vectors.weighted_sum(weights), weights, memory=state)


def foolsgold() -> Aggregation[U, Mean[Update]]:
    """Aggregate with FoolsGold: down-weight parties whose cumulative updates are similar.

    FoolsGold targets Sybil attacks, in which one attacker controls many parties with a common objective. It needs no
    bound on their number, and they may be the majority. It does nothing against a single Byzantine party. It assumes
    that honest parties differ: among parties with similar data, a large one resembles all others most, and can get no weight.

    *Guarantees*: parties whose cumulative updates are parallel get weight zero, unless those of all parties are. Fresh
    noise in each round averages out of the sums and does not hide Sybils. A fixed noise vector per Sybil does: they
    then get full weight.

    An attacker that knows an honest party's update can copy it, and both lose their weight.

    Use it on non-IID data: honest parties with the same distribution also look like Sybils. The aggregator stores one
    model-sized vector per party.

    >>> import hansa as hs
    >>> pipeline = hs.clip(10.0) | hs.foolsgold()
    """
    return FoolsGold()
