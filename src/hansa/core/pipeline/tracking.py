"""Follows a client's update through the client stages, to find what the server will take from it.

An algorithm whose client state mirrors the server's, such as SCAFFOLD, derives that state from the result. Each stage declares how
it is followed, in :class:`~hansa.core.capabilities.UpdateHandling`.

=======  ==========================================================================================
effect   what counts as sent
=======  ==========================================================================================
known    The stage's output.
delayed  The stage's input, because error feedback sends the rest later. If the algorithm's state
         replaces error feedback, the stage keeps no residual, and its output counts.
forged   The stage's input. Tracking ends if the stage has replaced it.
unknown  The stage's input. Tracking ends.
=======  ==========================================================================================
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple, final

import numpy as np
from msgspec.structs import replace

from hansa.core.capabilities import UpdateTracking, get_stage_requirements
from hansa.core.pipeline.context import Expected, StageContext
from hansa.core.pipeline.stage import Adaptive, ClientStage, Codec, Projection
from hansa.core.protocol import NOTHING, StageState
from hansa.core.tensor import Array, Tensor
from hansa.core.update import Bounded, Encoded, Update

RESIDUAL_KEY: Final = "left"
"""The entry of a stage's state that holds the residual of error feedback."""

_MIN_UNDAMPED_FACTOR: Final = 0.9
"""A compressor whose output would have to shrink by less than this is accurate enough, and is not run a second time."""
_MAX_MODEL_OVERSHOOT: Final = 2.0
"""A model update can reach the client's optimum, so the iteration stays stable with up to twice that step."""


class _Step(NamedTuple):
    """One stage's work on an update.

    Args:
        stage, context: the stage and its context.
        before: the vector that it received.
        after: the vector that it returned; decoded, if it is a codec.
        keeps_residual: whether it sends the difference between the two in later rounds.
    """

    stage: ClientStage[Any, Any]
    context: StageContext
    before: Array
    after: Array
    keeps_residual: bool = False

    def restore(self, vector: Array) -> Array:
        """Map a vector from the coordinates of ``after`` to those of ``before``, as the aggregator does."""
        n_statistics = _count_statistics(self.context)
        end = vector.size - n_statistics
        if isinstance(self.stage, Adaptive):  # it appended scalars to the trainable elements
            return np.delete(vector, slice(end - self.stage.n_scalars, end))
        if isinstance(self.stage, Projection):
            size = self.before.size - n_statistics
            restored, _ = self.stage.restore(vector[:end], size, self.context.occasion.round, NOTHING)
            return np.concatenate([restored, vector[end:]])
        return vector


@final
class UpdateTracker:
    """Runs the client stages on one update, in place of the pipeline, and records what each of them does to it.

    A tracker serves one update. The pipeline calls :meth:`run_stage` for each client stage in order, and :meth:`compute_sent`
    then maps the last stage's output back through the records.

    The tracker changes the stages' work in two ways. It drops the residual of error feedback if the algorithm's state replaces
    that, and it runs a compressor again on a shrunken update if the output overshoots; see :func:`_find_damping`.
    """

    def __init__(self, tracking: UpdateTracking) -> None:
        self._tracking = tracking
        self._original: Array | None = None
        self._steps: list[_Step] = []
        self._has_ended = False

    def run_stage(
        self, stage: ClientStage[Any, Any], value: Any, context: StageContext, state: StageState
    ) -> tuple[Any, StageState]:
        """Run the stage's ``on_client``, and return its result and its new state."""
        effect = get_stage_requirements(stage).update_handling.effect
        if self._original is None:
            self._original = _get_vector(value)

        if self._has_ended or effect == "unknown" or not isinstance(value, Update | Bounded):
            self._has_ended = True
            return stage.on_client(value, context, state)

        if effect == "known":
            return self._run_known(stage, value, context, state)
        if effect == "forged":
            return self._run_forged(stage, value, context, state)
        return self._run_delayed(stage, value, context, state)

    def _run_known(
        self, stage: ClientStage[Any, Any], value: Update | Bounded, context: StageContext, state: StageState
    ) -> tuple[Any, StageState]:
        """Run a stage whose output counts as sent, and run it again on a smaller update if that output overshoots."""
        result, new_state = stage.on_client(value, context, state)
        if not _has_vector(result):
            return result, new_state

        step = _make_step(stage, context, value, result)
        factor = _find_damping(step)
        if factor < _MIN_UNDAMPED_FACTOR:
            result, new_state = stage.on_client(self._damp(value, factor, context), context, state)
            step = _make_step(stage, context, value, result)

        self._steps.append(step)
        return result, new_state

    def _run_delayed(
        self, stage: ClientStage[Any, Any], value: Update | Bounded, context: StageContext, state: StageState
    ) -> tuple[Any, StageState]:
        """Run a stage with error feedback."""
        if self._tracking.replaces_error_feedback:
            result, new_state = self._run_known(stage, value, context, state)
            return result, _remove_residual(new_state)

        result, new_state = stage.on_client(value, context, state)
        if _has_vector(result):
            step = _make_step(stage, context, value, result)
            self._steps.append(step._replace(keeps_residual=True))
        return result, new_state

    def _run_forged(
        self, stage: ClientStage[Any, Any], value: Update | Bounded, context: StageContext, state: StageState
    ) -> tuple[Any, StageState]:
        """Run an attack's stage. An attacker keeps the state of its honest update, so a replacement is not tracked."""
        result, new_state = stage.on_client(value, context, state)
        self._has_ended = result is not value
        return result, new_state

    def _damp(self, value: Update | Bounded, factor: float, context: StageContext) -> Update | Bounded:
        """Return ``value`` with its trainable elements shrunk by ``factor``, which is at most 1 and so preserves a bound."""
        if isinstance(value, Bounded):
            return replace(value, update=self._damp(value.update, factor, context))

        n_trainable = value.delta.shape[0] - _count_statistics(context)
        factors = np.ones(value.delta.shape[0], value.delta.array.dtype)
        factors[:n_trainable] = factor

        # If the state has a vector of its own, as in SCAFFOLD, the model update before it need not be slowed down as much.
        model_size = context.occasion.params.layout.trained
        is_projected = any(isinstance(step.stage, Projection) for step in self._steps)
        if n_trainable >= 2 * model_size and not is_projected:
            factors[:model_size] = min(1.0, _MAX_MODEL_OVERSHOOT * factor)

        return replace(value, delta=Tensor(value.delta.array * factors))

    def compute_sent(self, update: Update) -> Array:
        """Return ``update`` as the server will decode it, including what error feedback sends later."""
        if not self._steps:
            # Under DP the pipeline replaces a diverged update before the first stage.
            return update.delta.array if self._original is None else self._original

        sent = self._steps[-1].after
        for step in reversed(self._steps):
            if step.keeps_residual:  # only what the later stages changed is missing
                sent = step.before + step.restore(sent - step.after)
            else:
                sent = step.restore(sent)

        return sent


def _has_vector(result: object) -> bool:
    """Return whether a stage's result has a vector to record. A robust rule's stage only marks the update."""
    return isinstance(result, Update | Bounded | Encoded)


def _make_step(stage: ClientStage[Any, Any], context: StageContext, value: Any, result: Any) -> _Step:
    """Return the record of a stage that turned ``value`` into ``result``."""
    before = _get_vector(value)
    if not isinstance(stage, Codec):
        return _Step(stage, context, before, _get_vector(result))

    layout = context.occasion.params.layout
    expected = Expected(before.size, layout.dtype, _count_statistics(context), context.occasion.round, layout)
    return _Step(stage, context, before, stage.decode(result.parts, expected).array)


def _find_damping(step: _Step) -> float:
    """Return the factor on a compressor's output that brings it closest to the input; 1 for any other stage.

    An unbiased compressor overshoots: random-k multiplies the kept coordinates by 1 / fraction, and coarse quantization adds an
    error larger than the update. State that follows such an output gains more error than it loses, and diverges. With this
    factor the error is never larger than the update. It plays the role of the step size on the shifts in DIANA (Mishchenko et al.,
    "Distributed Learning with Compressed Gradient Differences", 2019), but is measured, so a compressor need not declare it.
    """
    if not isinstance(step.stage, Codec | Projection):
        return 1.0

    n_trainable = step.before.size - _count_statistics(step.context)
    intended = step.before[:n_trainable].astype(np.float64)
    decoded = step.restore(step.after)[:n_trainable].astype(np.float64)

    squared_norm = float(decoded @ decoded)
    if not squared_norm:
        return 1.0
    return max(0.0, float(intended @ decoded) / squared_norm)


def _get_vector(value: Update | Bounded) -> Array:
    update = value.update if isinstance(value, Bounded) else value
    return update.delta.array


def _count_statistics(context: StageContext) -> int:
    layout = context.occasion.params.layout
    return layout.size - layout.trained


def _remove_residual(state: StageState) -> StageState:
    return {name: tensor for name, tensor in state.items() if name != RESIDUAL_KEY}
