"""Checks for a loss that mismatches the targets or the model's last layer, which would otherwise train silently."""

from __future__ import annotations

import warnings
from typing import Final

from hansa.core.tensor import Array
from hansa.errors import ConfigError, DataError

_MAX_FLOAT_CLASSES: Final = 100
"""Float targets that imply more classes than this are taken for regression targets."""


def double_activation_error(setting: str, loss: str, activation: str) -> ConfigError:
    """Return the error for a model that ends in the activation ``activation`` although its loss expects logits.

    Such a model trains, but slowly and to wrong probabilities, and no metric shows why.
    """
    return ConfigError(
        f"{setting} {loss!r} expects logits, but the model ends in a {activation}; remove the final activation"
    )


def are_regression_targets(targets: Array) -> bool:
    """Return whether the targets are floats that cannot be zero-based labels."""
    if targets.dtype.kind != "f":
        return False
    return bool(((targets != targets.round()) | (targets < 0) | (targets >= _MAX_FLOAT_CLASSES)).any())


def infer_class_count(name: str, labels: Array, regression_hint: str) -> int:
    """Infer the number of classes, at least 2, from zero-based labels.

    >>> import numpy as np
    >>> infer_class_count("Softmax", np.array([0.0, 2.0]), "use Linear")
    3
    >>> infer_class_count("Softmax", np.array([75.0, 346.0]), "use Linear")
    Traceback (most recent call last):
    hansa.errors.DataError: Softmax: float targets up to 346 look like a regression; use Linear, or if they are classes, set classes = 347

    Args:
        name: the learner's name, for errors.
        labels: shape (n,).
        regression_hint: the hint to show if these are regression targets.

    Raises:
        DataError: the labels look like regression targets.
    """
    count = max(int(labels.max(initial=0)) + 1, 2)
    if labels.dtype.kind == "f" and count > _MAX_FLOAT_CLASSES:
        raise DataError(
            f"{name}: float targets up to {count - 1} look like a regression; {regression_hint}, or if they are classes, set classes = {count}"
        )

    return count


def warn_of_negative_targets(y: Array) -> None:
    """Warn if a learner with ``non_negative`` has a negative target. An error would tell the server about one person."""
    if (y < 0).any():
        warnings.warn(
            "some targets are negative, but the plan has non_negative = true, so the model never predicts such a value;"
            " remove that setting",
            stacklevel=1,
        )
