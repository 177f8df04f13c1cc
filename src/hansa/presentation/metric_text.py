"""The names and values of metrics, as a reader sees them."""

from __future__ import annotations

from typing import Final

from hansa.presentation.svg_charts import number

_NAMES: Final = dict.fromkeys(("roc_auc", "pooled_roc_auc"), "area under the ROC curve") | {"r2": "R²"}


def describe_metric(stem: str) -> str:
    """Return a metric's name in words.

    >>> describe_metric("roc_auc"), describe_metric("worst_loss")
    ('area under the ROC curve', 'worst loss')
    """
    return _NAMES.get(stem, stem.replace("_", " "))


def is_fraction(stem: str) -> bool:
    """Return whether a metric is a fraction of examples, such as accuracy."""
    return any(word in stem for word in ("accuracy", "precision", "recall"))


def format_metric(stem: str, value: float) -> str:
    """Format a metric value for display, with fractions as percentages.

    >>> format_metric("accuracy", 0.7381), format_metric("loss", 0.55214)
    ('73.8%', '0.5521')
    """
    return f"{value:.1%}" if is_fraction(stem) and 0 <= value <= 1 else number(value)
