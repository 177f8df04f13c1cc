"""Whether larger or smaller values are better, for a metric that does not declare it."""

from __future__ import annotations

import re
from typing import Final

from hansa.learners.metric_traits import Better

DIRECTION_TOPIC: Final = "metric direction"
"""The topic of the note in which a round states a guess."""
CREDITS_TOPIC: Final = f"{DIRECTION_TOPIC} of the credits"

_SMALLER_PARTS: Final = ("loss", "error", "mse", "mae")
"""These mark a loss even as part of a word."""
_SMALLER: Final = re.compile(
    "mape|smape|perplexity|ppl|bpc|wer|cer|ter|brier|nll|deviance|distance|divergence|entropy|ece|fid|kl|cost|regret|risk"
    "|false|miss|misses|disagreement|seconds|latency"
)
"""The whole words that mark a loss."""
_LARGER: Final = re.compile(
    "accuracy|acc|auc|auroc|auprc|ap|map|precision|recall|sensitivity|specificity|f1|f2|fbeta|score|r2|correlation|corr"
    "|pearson|spearman|kappa|mcc|iou|jaccard|dice|bleu|rouge|meteor|ndcg|mrr|likelihood|similarity|reward|gain|lift|ks|ppv|npv"
    "|true|agreement|hits|concordance|d2|skill"
)
"""The whole words that mark a score."""
_LOSS_TERMS: Final = re.compile(
    "(?<!scaled_)brier_score|davies_bouldin_score|negative_likelihood_ratio"
    "|(dice|iou|jaccard|likelihood|similarity|correlation|reward)_(loss|distance)"
)
"""The established terms for a loss that contain a word for a score."""


def get_sklearn_direction(module: str, name: str) -> Better | None:
    """Return the direction of a function of ``sklearn.metrics``, by that library's naming convention; None for any other.

    >>> get_sklearn_direction("sklearn.metrics", "d2_absolute_error_score")
    'larger'
    """
    if not f"{module}.".startswith("sklearn.metrics."):
        return None

    # The Davies-Bouldin score is the exception to the convention.
    if name.endswith(("_error", "_loss", "_deviance")) or name == "davies_bouldin_score":
        return "smaller"
    return "larger" if name.endswith("_score") else None


def guess_direction(name: str) -> Better | None:
    """Guess a metric's direction from the words of its name; None if none of them tells, or if they disagree.

    >>> guess_direction("word_error_rate"), guess_direction("error_detection_f1")
    ('smaller', None)
    """
    suggested = _suggest_directions(name)
    if len(suggested) != 1:
        return None

    # A negated loss is better when larger, a negated likelihood when smaller.
    is_loss = "smaller" in suggested
    is_negated = name.lower().startswith(("neg_", "negative_log"))
    if not is_negated and "_neg_" in name.lower():  # a negation in val_neg_loss, but a class in val_neg_recall
        return None
    return "smaller" if is_loss != is_negated else "larger"


def is_ambiguous(name: str) -> bool:
    """Return whether a name has words that suggest a direction, and yet allows no guess."""
    return bool(_suggest_directions(name)) and guess_direction(name) is None


def _suggest_directions(name: str) -> set[Better]:
    """Return the directions that the words of a name suggest."""
    name = name.lower().replace("c_index", "concordance")
    name = _LOSS_TERMS.sub("loss", name)

    directions: set[Better] = set()
    for word in name.split("_"):
        if _SMALLER.fullmatch(word) or any(part in word for part in _SMALLER_PARTS):
            directions.add("smaller")
        elif _LARGER.fullmatch(word):
            directions.add("larger")
    return directions
