"""Translates an algorithm's request into the form in which :mod:`hansa.client` applies it to the user's own training."""

from __future__ import annotations

import numpy as np

from hansa.client.round_spec import RoundSpec
from hansa.core.learner import LocalWork, make_frozen_mask
from hansa.core.params import Layout


def make_round_spec(work: LocalWork, layout: Layout) -> RoundSpec:
    """Return the requests of ``work``, with its flat vectors split into the tensors of ``layout``.

    Raises:
        ConfigError: ``work.trainable`` names a tensor that the model does not have.
    """
    make_frozen_mask(layout, work.trainable)

    correction = None
    if work.gradient_correction is not None:
        flat = np.require(work.gradient_correction, requirements=["C", "W"])  # PyTorch takes no read-only array
        correction = {name: view for name, view in layout.views(flat).items() if name not in layout.buffers}

    return RoundSpec(
        epochs=None if work.epochs is None else int(work.epochs),
        steps=None if work.steps is None else int(work.steps),
        proximal_mu=float(work.proximal),
        gradient_correction=correction,
        lr_scale=float(work.lr_scale),
        trainable=work.trainable,
        traces_sgd=work.traces_sgd,
        reports_gradient=work.reports_gradient,
        logit_offsets=None if work.logit_offsets is None else np.array(work.logit_offsets, np.float64),
    )
