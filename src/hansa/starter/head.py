"""The linear model that a starter plan trains on a backbone's features.

Sites often hold different classes, and several local steps would then drift apart. So each site takes one step on all its
rows, and the server adds momentum. With weights by rows, that is the heavy-ball method on the pooled, penalized loss.

The settings follow from two bounds on the curvature of that loss, and need no pass of the backbone:

    L  = c * (1 + columns + embeddings * EMBEDDING_NORM^2) + l2     above: c is 1/2 for cross-entropy, 2 for squared error,
                                                                    1/4 for each logistic output, and 1 for survival times,
                                                                    since a person has at most one event
    l2 = precision / rows                                           below: a Gaussian prior on the weights

The method is stable for a learning rate below 2 (1 + momentum) / L, and needs a multiple of sqrt(L / l2) rounds.

The best penalty depends on how well the features predict the target, so without DP the plan lists that l2 with two values on
each side of it, and the run chooses among them; see :mod:`hansa.horizontal.engine.penalty_choice`.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final

from hansa.core.study.embeddings import EMBEDDING_NORM

_METHOD: Final = """\
[protocol]
name = "fedavgm"          # FedAvg with momentum at the server
rounds = {rounds}
momentum = {momentum}

[learner]
name = "{learner}"
{settings}
optimizer = {{ name = "sgd", learning_rate = {learning_rate} }}
"""
_SECURE_SUM: Final = """
[[aggregation]]
name = "clip"             # the secure sum needs a bound, and this one is far above any step
clip_norm = {clip_norm}

[[aggregation]]
name = "secure_sum"       # hides each site's part of a sum, but not the total
weights = "examples"
max_weight = {max_rows}
"""
_CLIP_NORM: Final = 10.0
_PENALTY_FACTORS: Final = (1 / 9, 1 / 3, 1, 3, 9)
_MIN_ROUNDS: Final = 50
_MAX_ROUNDS: Final = 300
_PRIVATE_MAX_ROWS: Final = 100_000
_ASSUMED_ROWS: Final = 1000
"""The size of a site of which only the catalogue is known."""


def format_head(
    site_rows: Sequence[int],
    *,
    classes: int | None,
    embeddings: int,
    columns: int,
    private: bool,
    targets: int = 1,
    has_survival_times: bool = False,
) -> str:
    """Return a plan's protocol, learner and aggregation.

    Args:
        site_rows: the number of rows at each site. The plan shows only their rough size, and a private one nothing.
        classes: the number of classes; None for a regression.
        embeddings, columns: the numbers of embedded and of other features.
        private: whether the plan has differential privacy.
        targets: the number of the plan's ``targets``, if it has several. ``classes`` then plays no part.
        has_survival_times: whether the model predicts a risk by a horizon.
    """
    # The more classes there are, the larger is the logit that singles one out. A logistic output is the difference between
    # the logits of two classes, so it has half their curvature and half their precision.
    if targets > 1:
        learner = "linear"
        loss_curvature = 0.25
        precision = 1.0
    elif has_survival_times:
        learner = "linear"
        loss_curvature = 1.0
        precision = 12.0
    elif classes is None:
        learner = "linear"
        loss_curvature = 2.0
        precision = 12.0
    else:
        learner = "softmax"
        loss_curvature = 0.5
        precision = 4 / classes

    squared_norm = 1 + columns + embeddings * EMBEDDING_NORM**2
    curvature = loss_curvature * squared_norm
    if private:
        return _format_private(learner, math.sqrt(squared_norm), curvature)

    sizes = [rows or _ASSUMED_ROWS for rows in site_rows]
    l2 = _round(precision / sum(sizes), digits=1)
    penalties = [_round(l2 * factor, digits=1) for factor in _PENALTY_FACTORS]
    curvature += max(penalties)

    # The error shrinks by sqrt(momentum) in a round, and so by e^5 over the run.
    rounds = min(max(round(int(2 * math.sqrt(curvature / penalties[1])), -1), _MIN_ROUNDS), _MAX_ROUNDS)
    momentum = round(1 - 10 / rounds, 2)

    # The user may have read only one site, or a sample, so the cap leaves room.
    max_rows = 10 ** math.ceil(math.log10(10 * max(sizes)))
    settings = [
        f"l2 = {penalties}  # the run keeps the best on validation rows",
        f"{f'batch_size = {max_rows}':<25} # more than a site's rows, so that a round is one step",
    ]
    method = _METHOD.format(
        rounds=rounds,
        momentum=momentum,
        learner=learner,
        settings="\n".join(settings),
        learning_rate=_round(3 / curvature),
    )

    # An update holds the steps of two models for each penalty.
    clip_norm = _round(_CLIP_NORM * math.sqrt(2 * len(penalties) * targets), digits=1)
    return method + _SECURE_SUM.format(clip_norm=clip_norm, max_rows=max_rows)


def _format_private(learner: str, row_norm: float, curvature: float) -> str:
    """Return the settings for DP-SGD. Each step adds noise, so the batch size is fixed, and only large sites take many."""
    settings = ["l2 = 0.001", "batch_size = 256", f"dp_sgd = {{ max_grad_norm = {_round(row_norm)} }}"]
    method = _METHOD.format(
        rounds=30, momentum=0.7, learner=learner, settings="\n".join(settings), learning_rate=_round(1 / curvature)
    )
    return method + _SECURE_SUM.format(clip_norm=_CLIP_NORM, max_rows=_PRIVATE_MAX_ROWS)


def _round(value: float, digits: int = 2) -> float:
    """Round to significant digits."""
    return float(f"{value:.{digits}g}")
