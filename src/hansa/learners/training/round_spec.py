"""Translates an algorithm's request into the form in which :mod:`hansa.client` applies it to the user's own training."""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from hansa.client.round_spec import PrivateSpec, RoundSpec
from hansa.core.examples import Examples, LocalData
from hansa.core.learner import LocalWork, make_frozen_mask
from hansa.core.params import Layout, Params
from hansa.core.rng import Key
from hansa.privacy.dp_sgd import training_key
from hansa.privacy.opacus_config import TrainsWithOpacus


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


def add_dp_sgd(
    spec: RoundSpec, learner: TrainsWithOpacus, params: Params, data: Examples, work: LocalWork, rng: Key
) -> RoundSpec:
    """Return ``spec`` with the private steps of one call of ``learner.fit``, if the learner uses DP-SGD.

    Raises:
        ConfigError: the training would not match the learner's privacy event.
    """
    if learner.dp_sgd is None:
        return spec

    event = learner.dp_sgd.make_event()
    private = PrivateSpec(
        noise_multiplier=event.multiplier,
        max_grad_norm=learner.dp_sgd.max_grad_norm,
        sample_rate=event.probability,
        steps=event.steps,
        examples=0 if isinstance(data, LocalData) else data.public_size,
        key=training_key(type(learner).__name__, params.flat, data, work, rng).hex(),
        is_shared=work.share_step is not None,
    )
    return replace(spec, dp_sgd=private)
