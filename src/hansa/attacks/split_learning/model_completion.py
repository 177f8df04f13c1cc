"""Passive model completion: a host infers the guest's labels by fitting a classification head on its bottom model.

The trained bottom model already extracts label-relevant features, so a few auxiliary labels suffice, and no message is
needed. The head also reads the host's raw features, which a penalty on the representation does not affect. The paper
fine-tunes the bottom model with semi-supervised learning; here it stays frozen.

Source: Fu, Zhang, Ji, Chen, Wu, Guo, Zhou, Liu and Wang, "Label Inference Attacks Against Vertical Federated Learning",
USENIX Security 2022.
"""

from __future__ import annotations

import numpy as np

from hansa.core.examples import Examples
from hansa.core.learner import LocalWork, SupportsPredict
from hansa.core.rng import Key
from hansa.core.tensor import Array
from hansa.learners import Adam, Softmax
from hansa.vertical.split_learning.protocol import NetworkPart


def model_completion_attack(part: NetworkPart, x: Array, known: Array, labels: Array, key: Key) -> Array:
    """Run the model completion attack, and return class scores for every row, shape (n, classes).

    Args:
        part: the host's training result.
        x: the host's features, shape (n, ...).
        known: the indices of the rows whose labels the host knows, shape (k,).
        labels: their integer labels, from 0, shape (k,).
        key: the attack's randomness.
    """
    bottom = part.network.bottom
    assert isinstance(bottom, SupportsPredict)

    standardized = part.standardized(x)
    raw_features = standardized.reshape(len(standardized), -1)
    activations = bottom.predict(part.bottom, standardized)
    features = np.concatenate([raw_features, activations], axis=1)
    return fit_few_shot_scores(features, known, labels, key)


def fit_few_shot_scores(features: Array, known: Array, labels: Array, key: Key) -> Array:
    """Fit a logistic regression on the labelled rows, and return class scores for every row, shape (n, classes).

    On the host's raw features this is the attack's baseline: what the host can infer without federated training.

    Args:
        features: shape (n, width).
        known, labels, key: as in :func:`model_completion_attack`.
    """
    scaled = ((features - features.mean(0)) / np.maximum(features.std(0), 1e-9)).astype(np.float32)
    learner = Softmax(optimizer=Adam(0.05), epochs=100)
    labelled = Examples(scaled[known], labels)
    params = learner.init(key, labelled)
    params += learner.fit(params, labelled, LocalWork(), key.child("fit")).delta.array

    return learner.predict(params, scaled)
