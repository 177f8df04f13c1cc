"""Verifies that a script applied what the algorithm asked of it.

The node cannot know beforehand how a script trains, or which release of ``hansa.client`` it imports. A script that ignored a
request would send a valid update of another algorithm, so each answer carries a receipt, and the node checks it.
"""

from __future__ import annotations

from typing import Final

import numpy as np

from hansa.client.round_spec import Receipt, RoundSpec
from hansa.core.capabilities import Feature
from hansa.core.learner import LocalWork
from hansa.core.params import Params
from hansa.core.tensor import Array
from hansa.learners.script.process import Answer, Fault

_USE_OPTIMIZER: Final = (
    "load the task's model and train it with a torch.optim optimizer, as in a loop over hansa.client.rounds(model), or use"
    " FedAvg or FedProx"
)
_USE_TRAINER: Final = (
    "train with a Trainer of transformers or Lightning and call hansa.client.patch(trainer), or choose an algorithm that"
    " leaves the length of a round to the script"
)
_DECLARE_MODEL: Final = "train a torch module in a loop over hansa.client.rounds(model), or with a patched trainer"
_UPGRADE: Final = "its hansa.client is older than the node's; upgrade or uninstall Hansa in the script's environment"

_REQUESTS: Final = {
    "gradient_correction": (Feature.GRADIENT_CORRECTION, _USE_OPTIMIZER),
    "lr_scale": (Feature.LR_SCALE, _USE_OPTIMIZER),
    "trainable": (Feature.FROZEN_TENSORS, _USE_OPTIMIZER),
    "traces_sgd": (Feature.STEP_SIZES, _USE_OPTIMIZER),
    "reports_gradient": (Feature.MEAN_GRADIENT, _USE_OPTIMIZER),
    "logit_offsets": (Feature.LOGIT_OFFSETS, _DECLARE_MODEL),
    "epochs": (Feature.EPOCHS, _USE_TRAINER),
    "steps": (Feature.STEPS, _USE_TRAINER),
}
"""The fields of a ``RoundSpec`` that only Hansa's hooks can apply, each with its feature and the remedy if they did not."""

SCRIPT_FEATURES: Final = frozenset(
    {feature for feature, _ in _REQUESTS.values()}
    | {Feature.PROXIMAL_TERM, Feature.INITIAL_PARAMS, Feature.RETURNS_MODEL}
)


def read_receipt(answer: Answer, spec: RoundSpec, *, has_trained: bool) -> Receipt:
    """Return the receipt of an answer to ``spec``. A script without examples has not trained, and need not apply anything.

    Raises:
        Fault: the script ignored a request.
    """
    has_receipt = "receipt" in answer.header
    receipt = Receipt.decode(answer.header["receipt"], answer.file.get_tensor) if has_receipt else Receipt()
    if not has_trained:
        return receipt

    for name in spec.list_requests():
        if name in _REQUESTS and name not in receipt.applied:
            feature, remedy = _REQUESTS[name]
            raise Fault(f"ignored the algorithm's request for {feature.value}", remedy if has_receipt else _UPGRADE)

    if spec.proximal_mu and not answer.header["uses_proximal"]:
        raise Fault(
            "ignored the proximal term",
            "call hansa.client.patch(optimizer), or add task.proximal_mu / 2 * ||w - w0||^2 to the loss",
        )

    return receipt


def complete_delta(delta: Array, params: Params, work: LocalWork, receipt: Receipt) -> Array:
    """Return the script's ``delta`` with its frozen tensors reset, followed by the mean gradient if ``work`` asks for it.

    Raises:
        Fault: the script trained a tensor outside the corrected steps, or sent an invalid gradient.
    """
    layout = params.layout
    for name, view in layout.views(delta).items():
        if name in layout.buffers:
            continue

        if work.trainable is not None and name not in work.trainable:
            view[...] = params[name] if work.returns_model else 0
        elif receipt.stepped and name not in receipt.stepped and _has_changed(view, params[name], work):
            raise Fault("trained a tensor without the algorithm's corrections", f"for {name!r}, {_USE_OPTIMIZER}")

    if not work.reports_gradient:
        return delta

    gradient = np.zeros_like(delta)
    views = layout.views(gradient)
    for name, mean in receipt.mean_gradients.items():
        if mean.shape != views[name].shape or not np.isfinite(mean).all():
            raise Fault("sent an invalid mean gradient", f"for {name!r}")
        views[name][...] = mean

    return np.concatenate([delta, gradient])


def _has_changed(result: Array, start: Array, work: LocalWork) -> bool:
    """Return whether training changed a tensor. ``result`` is its new value with ``returns_model``, and otherwise its change."""
    if work.returns_model:  # the script may hold the tensor in 16 bits
        return not np.allclose(result, start, rtol=2**-7, atol=2**-24)
    return bool(result.any())
