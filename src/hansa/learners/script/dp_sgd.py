"""The node's part of a script's DP-SGD: it checks the receipt, and withholds what the noise does not cover."""

from __future__ import annotations

import math

from hansa.client.round_spec import Receipt, RoundSpec
from hansa.core.update import Update
from hansa.learners.script.process import Fault


def verify_private_update(update: Update, spec: RoundSpec, receipt: Receipt) -> Update:
    """Return what may leave the party of a script's update. Without DP-SGD, that is all of it.

    The script computes its metrics and its weight without noise. The metrics are therefore dropped, and the weight is the size
    of the dataset, which the privacy statement declares as public.

    Raises:
        Fault: the script did not take the plan's private steps.
    """
    if spec.dp_sgd is None:
        return update

    examples = receipt.scalars.get("examples", 0.0)
    if "dp_sgd" not in receipt.applied or not 0 < examples < math.inf:
        raise Fault(
            "ignored the plan's dp_sgd",
            "train a torch module with the optimizer and the loader that hansa.client.make_private returns",
        )

    return Update(update.delta, examples, {"steps": float(spec.dp_sgd.steps)})
