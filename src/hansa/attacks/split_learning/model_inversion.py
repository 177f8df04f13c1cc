"""Black-box model inversion: the guest reconstructs a host's features from its cut-layer activations.

The guest knows the host's features for a few rows, such as those of its own staff. It trains an inverse network on
them and applies it to all other rows. In the paper the attacker can query the bottom model, and so chooses these rows.

Source: He, Zhang and Lee, "Model Inversion Attacks Against Collaborative Inference", ACSAC 2019.
"""

from __future__ import annotations

import numpy as np

from hansa.core.examples import Examples
from hansa.core.learner import LocalWork
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.learners import MLP, Adam


def model_inversion_attack(seen: Array, known: Array, columns: Array, key: Key, decay: float = 0.0) -> Array:
    """Train an inverse network and return its estimate of the host's features, shape (n, columns).

    Args:
        seen: the activations that the guest received, shape (n, values); see
            :func:`~hansa.attacks.observed_representations`.
        known: the indices of the rows whose features the guest knows, shape (k,).
        columns: those features, shape (k, columns).
        key: the attack's randomness.
        decay: the inverse network's weight decay; 0.1 recovers more when the host adds noise.
    """
    mean = columns.mean(0)
    std = np.maximum(columns.std(0), 1e-9)
    scaled = ((seen - seen.mean(0)) / np.maximum(seen.std(0), 1e-9)).astype(np.float32)
    auxiliary = Examples(scaled[known], ((columns - mean) / std).astype(np.float32))

    learner = MLP(hidden=(64,), loss="mse", optimizer=Adam(0.01, weight_decay=decay), epochs=200)
    params = learner.init(key, auxiliary)
    params += learner.fit(params, auxiliary, LocalWork(), key.child("fit")).delta.array

    return learner.predict(params, scaled) * std + mean
