"""The activations and gradients that parties observe at the cut layer in split learning.

Each host, a feature holder, sends the activations of its bottom network to the guest, which holds the labels and
returns their gradients. The attacks on labels and features read no other messages.

A message carries a batch's number as its round, but not the batch's rows. The functions here recover those by repeating
the run's own shuffling.
"""

from __future__ import annotations

import numpy as np

from hansa.core.protocol import View
from hansa.core.tensor import Array
from hansa.vertical.engine.masked_scores import HostScores, unmask_sum
from hansa.vertical.split_learning.batches import shuffle_batches
from hansa.vertical.split_learning.messages import Representation, Slopes
from hansa.vertical.split_learning.protocol import NetworkPart


def observed_gradients(view: View, part: NetworkPart, *, epoch: int | None = None) -> list[tuple[Array, Array]]:
    """Return an epoch's batches as a host saw them: row indices, shape (n,), and gradients, shape (n, width).

    Indices refer to the rows in the order of :meth:`~hansa.vertical.Alignment.sort_training_first`.

    Args:
        view: the host's view, recorded during training.
        part: the host's result of that training run.
        epoch: the epoch, from 1; by default the last.
    """
    gradients = {message.round: message.values.array for message in view.of(Slopes) if isinstance(message, Slopes)}
    batches = shuffle_batches(part.network, part.alignment, part.epoch if epoch is None else epoch)
    return [(rows, gradients[number]) for number, rows in batches.items()]


def observed_representations(view: View, part: NetworkPart) -> Array:
    """Return the activations that the guest received for each training row, shape (rows, values).

    All epochs are concatenated. Each holds every host's activations, or only their sum under secure aggregation.

    Args:
        view: the guest's view, recorded during training.
        part: the guest's result of that training run.
    """
    protocol = part.network

    # The activations by batch and host. Under secure aggregation they arrive masked, as `HostScores`.
    received = dict[int, dict[str, Array]]()
    for sender, message in view.messages:
        if isinstance(message, Representation):
            received.setdefault(message.round, {})[sender] = message.values.array
        elif isinstance(message, HostScores):
            received.setdefault(message.round, {})[sender] = message.scores.array

    per_epoch = []
    for epoch in range(1, part.epoch + 1):
        batches = shuffle_batches(protocol, part.alignment, epoch)
        order = np.argsort(np.concatenate(list(batches.values())))  # This undoes the epoch's shuffle.

        per_batch = []
        for number, rows in batches.items():
            sent = [received[number][host] for host in part.trained_on.hosts]
            if protocol.secure_sum:
                per_batch.append(unmask_sum(sent).reshape(len(rows), -1))
            else:
                per_batch.append(np.concatenate(sent, axis=1))

        per_epoch.append(np.concatenate(per_batch)[order])

    return np.concatenate(per_epoch, axis=1)
