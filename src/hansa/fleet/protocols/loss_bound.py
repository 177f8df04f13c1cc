"""The bound to which a device clamps its loss, if a plan has ``max_loss = "auto"``.

The DP noise on the reported loss is proportional to that bound, so it should be no larger than needed to tell a useful model
from a useless one. It is therefore a small multiple of the loss of a model that knows nothing: ln K for K classes, and 1 for a
regression whose target has the variance 1. It depends only on the model's shape, and so reveals nothing about any data.
"""

from __future__ import annotations

import math
from typing import Final

from hansa.core.examples import Examples
from hansa.core.learner import Learner, SupportsPredict
from hansa.core.params import Params

_CLASSIFIER_MULTIPLE: Final = 2.0
_MIN_CLASSIFIER_BOUND: Final = 2.0
"""With two classes, a device that has only the rare one often has more than twice the loss of guessing."""
_BOUND_FOR_UNKNOWN_CLASSES: Final = 10.0
REGRESSION_BOUND: Final = 3.0
"""The squared error has a longer tail than the cross-entropy, so its multiple is larger."""


def choose_max_loss(learner: Learner, params: Params, examples: Examples, is_classifier: bool) -> float:
    """Return the bound for a model. Only the shapes of ``examples`` are read."""
    if not is_classifier:
        return REGRESSION_BOUND

    if not isinstance(learner, SupportsPredict):
        return _BOUND_FOR_UNKNOWN_CLASSES

    # A sequence model's outputs have an axis for the positions too. Taking the longest axis can only raise the bound.
    outputs = learner.predict(params, examples.make_placeholder().x)
    n_classes = max((2, *outputs.shape[1:]))  # a binary classifier may have a single output
    return max(round(_CLASSIFIER_MULTIPLE * math.log(n_classes), 1), _MIN_CLASSIFIER_BOUND)
