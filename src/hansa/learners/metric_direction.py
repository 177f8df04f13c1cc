"""Guess from the name of a custom metric whether larger or smaller values are better."""

from __future__ import annotations

import re
from typing import Final, Literal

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
    "|true|agreement|hits|concordance"
)
"""The whole words that mark a score."""


def guess_direction(stem: str) -> Literal["larger", "smaller"] | None:
    """Infer a metric's direction from the words of its name; None if none of them tells."""
    words = stem.lower().replace("c_index", "concordance").split("_")
    is_loss = any(part in stem.lower() for part in _SMALLER_PARTS) or any(map(_SMALLER.fullmatch, words))
    if not is_loss and not any(map(_LARGER.fullmatch, words)):
        return None

    # A negated loss is better when larger, a negated likelihood when smaller.
    negated = words[0] == "neg" or stem.startswith("negative_log")
    return "smaller" if is_loss != negated else "larger"
