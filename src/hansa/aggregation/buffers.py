"""The model's buffers under stages that need every coordinate of an update bounded: DP noise, proofs and secure groups.

Buffers are the model's tensors that no gradient trains, such as BatchNorm's running statistics. Clipping does not cover
them, so these stages accept only buffers that are constant or stay with the clients.

That is enforced twice. Before the run, :func:`require_constant_buffers` asks the learner which buffers change, which
it may find out by a *trial* on example data. After training, :func:`zero_buffers` catches what the trial missed.

Encoded buffers, such as flags and step counts, need no such check. If training changes one, the client keeps the change for its own
later rounds, and the global model keeps the initial value.
"""

from __future__ import annotations

import logging
from collections.abc import Collection
from typing import Any

from hansa.aggregation.statistics.exact_sum import is_noisy
from hansa.core.learner import Learner, SupportsConstantBuffers
from hansa.core.params import Layout, Params
from hansa.core.party import Party
from hansa.core.pipeline_typing import is_verified
from hansa.core.protocol import Aggregation
from hansa.core.site import uses_site
from hansa.core.tensor import Tensor
from hansa.core.update import Update
from hansa.errors import ConfigError, join_names

_log = logging.getLogger(__name__)


def needs_bounded_buffers(aggregation: Aggregation[Any, Any]) -> bool:
    """Return whether a stage of ``aggregation`` relies on the clip norm for every coordinate."""
    return is_noisy(aggregation) or is_verified(aggregation) or aggregation.group_size is not None


def require_constant_buffers(me: Party, learner: Learner, params: Params, local: Collection[str]) -> None:
    """Check that training changes no buffer except those in ``local``.

    Raises:
        ConfigError: it does, or the learner cannot tell.
    """
    example = me.data.train if len(me.data.train) else me.data.test
    changing_buffers = params.layout.statistics  # If the learner cannot tell, all of them may change.
    if isinstance(learner, SupportsConstantBuffers):
        if not len(example):
            # An aggregator without examples leaves the check to its clients if it does not know the shape of the
            # features, or must not build the frozen base model. A learner that runs the user's own code needs no trial
            # input.
            can_run_trial = uses_site(learner) or (example.shape and all(example.shape))
            if not can_run_trial or params.layout.omits_base:
                return
        changing_buffers &= learner.list_running_statistics(params, example)

    names = [name for name in params.layout.names if name in changing_buffers and name not in local]
    if names:
        raise _make_error(names)


def zero_buffers(update: Update, layout: Layout, aggregation: Aggregation[Any, Any]) -> Update:
    """Return ``update`` with no change in the buffers, which real data may have changed although the trial did not.

    Raises:
        ConfigError: one changed and there is no DP noise. With noise, an error would reveal something about the data,
            so only the party's own log reports it.
    """
    # An update may be longer than the model. The model's own tensors then come last, and its buffers last of all.
    model_start = update.delta.shape[0] - layout.size
    buffers_start = model_start + layout.trained
    if not update.delta.read_tail(buffers_start).any():
        return update

    delta = update.delta.array.copy()
    tensors = layout.views(delta[model_start:])
    changed = [name for name, tensor in tensors.items() if name in layout.statistics and tensor.any()]
    if changed and not is_noisy(aggregation):
        raise _make_error(changed)

    if changed:
        _log.warning(
            "training changed the buffer %r, which DP noise cannot cover, so the change is discarded; make it 'local' in the"
            " learner's roles to keep it with this party",
            changed[0],
        )

    delta[buffers_start:] = 0
    return Update(Tensor(delta), update.weight, update.scalars)


def _make_error(names: list[str]) -> ConfigError:
    """Return the error for the buffers ``names``, which training changes."""
    listed = join_names(map(repr, names), 3)
    return ConfigError(
        f"clipping does not bound the model's running statistics ({listed}), so DP noise, norm proofs and secure groups"
        " cannot cover them. Freeze them (.eval() on each of those layers when you build the model, or TorchLoop's buffers = 'frozen'), keep them local"
        " (FedBN, or the learner's buffers = 'local'), or use GroupNorm; declare a buffer that never changes as 'constant' in"
        " the learner's roles. Without noise, secure_sum averages them"
    )
