"""The hooks that define a synchronous algorithm, as pure functions, and helpers that most algorithms share.

:mod:`hansa.horizontal.engine.server` and :mod:`hansa.horizontal.engine.client` hold the programs that call them.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

import msgspec
import numpy as np

from hansa.core.capabilities import Feature, OptimizerInfo, UpdateTracking, get_capabilities
from hansa.core.examples import Examples
from hansa.core.extra_tensors import Extra
from hansa.core.learner import Learner, LocalWork, Metrics
from hansa.core.model.layers import LayerGroup
from hansa.core.params import Layout, Params
from hansa.core.protocol import Collected
from hansa.core.protocol.role import RowDependence
from hansa.core.rng import Key
from hansa.core.tensor import Array, Tensor, all_finite
from hansa.core.update import Mean, Update, get_mean
from hansa.errors import ConfigError, NonFinite, RunError

Slots = Mapping[str, Array]
"""Named algorithm state besides the model, such as momentum or control variates; of shape (size,) by default."""


_NO_EXAMPLES: Final = Examples(np.zeros((0, 0)), np.zeros(0, np.int64))


class ClientRound(msgspec.Struct, frozen=True, gc=False):
    """A client's inputs to one round. A hook must not write to ``params`` or ``server_state``, which clients may share.

    Args:
        round: the round number.
        params: the received global model.
        server_state: the server state broadcast with the model.
        client_state: the client's state from its previous round; initially empty.
        losses: the mean training losses of the models that :attr:`Algorithm.models_to_score` returns.
        data: the client's training examples.
        pass_updates: the model updates of this round's named passes, by :attr:`Pass.name`.
        draw: derives :attr:`rng` lazily, since few algorithms need it.
        party: the client's name.
        gradient: the mean gradient of the sent pass, 0 in personal layers, if it set ``LocalWork.reports_gradient``.
        extras: in :attr:`Algorithm.report`, the client's extra tensors as the server receives them, clipped and compressed.
        validation: in a run that chooses among several penalties, the training examples that ``data`` then leaves out.
    """

    round: int
    params: Params
    server_state: Slots
    client_state: Slots
    losses: Sequence[float] = ()
    data: Examples = _NO_EXAMPLES
    pass_updates: Slots = {}
    draw: Callable[[], Key] = partial(Key.root, 0)
    party: str = ""
    gradient: Array | None = None
    extras: Slots = {}
    validation: Examples = _NO_EXAMPLES

    @property
    def rng(self) -> Key:
        """The client's random key for this round."""
        return self.draw()


class Pass(msgspec.Struct, frozen=True, gc=False):
    """One local training pass in a client's round.

    Args:
        work: the local work. It starts from ``work.initial_params``, or else from the global model with the client's personal
            layers.
        follows: whether to start from the result of the previous pass instead.
        sends: whether this pass produces the update that is sent; true for exactly one pass per round.
        name: the key of its update in :attr:`ClientRound.pass_updates`; empty if that is not needed.
        fit: overrides :attr:`Algorithm.fit` for this pass.
    """

    work: LocalWork
    follows: bool = False
    sends: bool = True
    name: str = ""
    fit: Callable[[Params, Examples, LocalWork, Key], Update] | None = None


def _default_work(local: ClientRound) -> LocalWork:
    return LocalWork(round=local.round)


def _default_report(local: ClientRound, update: Update) -> tuple[Update, Slots]:
    return update, local.client_state


def _no_layers(layout: Layout) -> frozenset[str]:
    return frozenset()


def _all_layers(layout: Layout) -> frozenset[str]:
    return frozenset(layout.names)


def _no_slots(params: Params) -> Slots:
    return {}


def _no_metrics(slots: Slots) -> Metrics:
    return {}


@dataclass(frozen=True)
class Algorithm:
    """The hooks that specialize the synchronous round of :mod:`hansa.horizontal.engine.server` to one algorithm.

    Only ``server_step`` is required, and the defaults of the other fields give FedAvg. A round calls the hooks in this order:

    1. Each client scores the ``models_to_score``, and trains as ``work`` or ``passes`` describes.
    2. It calls ``compute_extras`` and ``report``. After its update has passed the aggregation's client stages, it calls
       ``commit``, stores its state and sends the update.
    3. The server aggregates the updates, and calls ``server_step``, ``metrics`` and ``output_model``.
    4. A client that is asked to evaluate builds its model with ``personal``, and fine-tunes it as ``tune`` describes.

    Args:
        server_step: maps (model, server state, mean update, round, participation fraction) to the next flat model and state.
            The fraction is the number of contributors over that of all clients. The model's running statistics are
            averaged, whatever the step returns for them.
        init_server_state: maps the initial model to the initial server state, a dict of arrays.
        broadcast_state: the names of the slots that are broadcast with the model.
        work: maps a client's :class:`ClientRound` to its local work. Pass on ``round``, which learning-rate schedules need.
        report: maps a client's round and its update to the update that it sends and the state that it stores, a dict of
            arrays.
        scalars: the names of the scalars sent with the update whose means ``server_step`` needs; secure aggregation sums them
            too. They must be non-negative, and an aggregator that sees individual values rejects negative ones.
        metrics: returns the metrics that a run reports about the server state.
        vectors_per_update: how many vectors of the trainable parameters' size a client sends (two in SCAFFOLD). The running
            statistics are appended once.
        commit_on_ack: whether a client commits its new state only if the server aggregated its contribution. This keeps
            server and client state consistent when a contribution is lost or late.
        passes: returns the training passes of a client's round; None means a single pass of ``work``.
        personal_layers: returns the names of the personal tensors, which stay on each client.
        frozen_layers: returns the names of the tensors that are frozen in every round.
        derived_layers: returns the names of the tensors that the algorithm itself changes, such as the base weights into which
            adapters are merged. They change even if the learner freezes them.
        personal: returns a client's personalized model, shape (size,), from the global model and the client's state;
            None means the global model with the client's personal layers. With ``models_to_score`` it must not need client
            state.
        fit: overrides :meth:`hansa.core.learner.Learner.fit`.
        models_to_score: returns the models, each of shape (size,), whose losses a client computes before it trains.
        has_single_client_coordinates: whether some coordinates may be updated by a single client, so that secure
            aggregation would reveal them.
        tune: returns the fine-tuning of the personalized model before a client evaluates it. It has no round number,
            because a per-round schedule may have decayed the learning rate to 0 by then.
        output_model: maps (previous iterate, new iterate, round) to the flat model that the run evaluates and returns. Clients
            still train from the iterate. None means the iterate itself.
        tunes_with_plain_step: whether ``tune`` is one step of plain SGD, without the momentum, moments and weight decay of
            the learner's optimizer. The learner must run step rules.
        groups: the layer groups that the hooks read from the layout, which the learner declares before round 1.
        nested: whether clients train in an edge's rounds, whose numbers differ from those of the evaluations.
        extras: the tensors that a client sends beside its update, by name. ``server_step`` reads ``mean.extras``. They work
            with ``mean`` and secure aggregation, and are rejected under DP and with robust rules.
        compute_extras: maps a client's round, its trained model and the learner's update to the values of ``extras``. It runs
            like training, so it may be slow, and must be a pure function.
        sends_model: whether clients send a model update. If not, all layers are personal: each client receives the initial
            model once and keeps training its own copy, and ``mean.delta`` is 0.
            That model is sent again with each request to evaluate, and after a withdrawal or a resumed deployment.
            Only ``clip`` may then precede the aggregation; it has no effect, but secure aggregation requires it.
        commit: returns the entries of the client's new state that depend on its update; they replace those of ``report``. It
            receives the round with the client's previous state, and the vector of ``report`` as the server will decode it,
            after clipping and compression. State that must agree with the server's belongs here, with ``commit_on_ack``.
        update_tracking: how ``commit`` treats error feedback. Give the algorithm's requirements the same record, so that users
            are warned of stages whose effect a client cannot know.
        row_dependence: ``"state"`` if the state holds a value for each row, or is otherwise wrong for other rows. A run
            then cannot continue on changed data.
    """

    server_step: Callable[[Params, Slots, Mean[Any], int, float], tuple[Array, Slots]]
    init_server_state: Callable[[Params], Slots] = _no_slots
    broadcast_state: Sequence[str] = ()
    work: Callable[[ClientRound], LocalWork] = _default_work
    report: Callable[[ClientRound, Update], tuple[Update, Slots]] = _default_report
    scalars: Sequence[str] = ()
    metrics: Callable[[Slots], Metrics] = _no_metrics
    vectors_per_update: int = 1
    commit_on_ack: bool = False
    passes: Callable[[ClientRound], Sequence[Pass]] | None = None
    personal_layers: Callable[[Layout], frozenset[str]] = _no_layers
    frozen_layers: Callable[[Layout], frozenset[str]] = _no_layers
    personal: Callable[[ClientRound], Array] | None = None
    fit: Callable[[Params, Examples, LocalWork, Key], Update] | None = None
    models_to_score: Callable[[ClientRound], Sequence[Array]] | None = None
    has_single_client_coordinates: bool = False
    tune: Callable[[ClientRound], LocalWork] | None = None
    output_model: Callable[[Array, Array, int], Array] | None = field(default=None, kw_only=True)
    groups: tuple[LayerGroup, ...] = field(default=(), kw_only=True)
    tunes_with_plain_step: bool = field(default=False, kw_only=True)
    nested: bool = field(default=False, kw_only=True)
    extras: Mapping[str, Extra] = field(default_factory=dict, kw_only=True, hash=False)
    compute_extras: Callable[[ClientRound, Params, Update], Slots] | None = field(default=None, kw_only=True)
    sends_model: bool = field(default=True, kw_only=True)
    derived_layers: Callable[[Layout], frozenset[str]] = field(default=_no_layers, kw_only=True)
    commit: Callable[[ClientRound, Array], Slots] | None = field(default=None, kw_only=True)
    update_tracking: UpdateTracking = field(default_factory=UpdateTracking, kw_only=True)
    row_dependence: RowDependence = field(default="none", kw_only=True)

    def __post_init__(self) -> None:
        if bool(self.extras) != (self.compute_extras is not None):
            raise ConfigError("Algorithm: extras declares the tensors that compute_extras returns; set both or neither")

        if not self.sends_model:
            if not self.extras:
                raise ConfigError("Algorithm: with sends_model=False clients would send nothing; declare extras")
            object.__setattr__(self, "personal_layers", _all_layers)

    @property
    def may_personalize(self) -> bool:
        """Whether clients have personalized models for some layout."""
        return self.personal is not None or self.personal_layers is not _no_layers

    @property
    def trains_plainly(self) -> bool:
        """Whether a client sends the result of one call to the learner's ``fit``, and has no state or personal layers."""
        has_hooks = self.passes is not None or self.fit is not None or self.models_to_score is not None
        if self.extras or self.commit is not None:
            return False
        return not has_hooks and self.report is _default_report and self.personal_layers is _no_layers

    @property
    def has_default_work(self) -> bool:
        """Whether the local work depends on the round number alone."""
        return self.work is _default_work

    def personalizes(self, layout: Layout) -> bool:
        """Return whether each client has a personalized model."""
        return self.personal is not None or bool(self.personal_layers(layout))


def get_optimizer(learner: Learner) -> OptimizerInfo:
    """Return the optimizer of a learner that has passed an algorithm's :class:`~hansa.core.capabilities.OptimizerConstraint`.

    Raises:
        ConfigError: the learner does not describe its optimizer.
    """
    optimizer = get_capabilities(learner).optimizer
    if optimizer is None:
        raise ConfigError(f"the algorithm needs the learning rate, which {type(learner).__name__} does not declare")
    return optimizer


def find_optimizer(learner: Learner, unless: Feature) -> OptimizerInfo | None:
    """Return :func:`get_optimizer`, or None if the learner offers the feature that waives the algorithm's constraint."""
    if unless in get_capabilities(learner).features:
        return None
    return get_optimizer(learner)


def unwrap_mean(collected: Collected[Any]) -> Mean[Any]:
    """Return the mean in an aggregation result, unwrapping it if it carries DP noise."""
    return get_mean(collected.value)


def get_positive_scalar(mean: Mean[Any], name: str, round: int) -> float:
    """Return the mean of the scalar ``name``, by which a server step divides or multiplies.

    Raises:
        RunError: it is not positive, which it is with honest clients.
    """
    value = mean.scalars[name]
    if not value > 0:
        raise RunError(
            f"the clients' mean {name!r} is {value:.3g}, but the server step needs a positive value",
            round=round,
            remedy="lower the algorithm's factor on the loss; if that does not help, a client reports false values",
        )

    return value


def apply_mean_update(params: Params, mean: Mean[Any]) -> Array:
    """Return the flat model plus the mean update.

    The result overwrites the mean's buffer, which saves a third model-sized vector. A mean that includes running
    statistics is still needed afterwards and is left intact.
    """
    delta = mean.delta
    in_place = delta.dtype == params.flat.dtype and delta.flags.writeable and not params.layout.buffers
    return np.add(params.flat, delta, out=delta if in_place else None)


def count_update_elements(algorithm: Algorithm, layout: Layout) -> int:
    """Return the length of the vector that a client sends: the model's size, plus the algorithm's further vectors."""
    return layout.trained * (algorithm.vectors_per_update - 1) + layout.size


def pack_vectors(delta: Array, *others: Array) -> Tensor:
    """Pack a model update and extra vectors into the one tensor that a client sends if :attr:`Algorithm.vectors_per_update` > 1.

    >>> pack_vectors(np.array([1.0, 2.0, 9.0]), np.array([3.0, 4.0])).array.tolist()  # 9 is a running statistic
    [1.0, 2.0, 3.0, 4.0, 9.0]

    Args:
        delta: the model update, shape (size,).
        others: vectors of the trainable parameters' size.
    """
    trained = len(others[0])
    return Tensor(np.concatenate([delta[:trained], *others, delta[trained:]]))


def add_to_trainable(vector: Array, change: Array) -> Array:
    """Return a copy of ``vector`` with ``change`` added to its leading (trainable) elements."""
    total = vector.copy()
    total[: len(change)] += change
    return total


def fedavg_step(
    params: Params, slots: Slots, mean: Mean[Any], round: int, participation_fraction: float
) -> tuple[Array, Slots]:
    """Take FedAvg's server step: add the mean update to the global model."""
    return apply_mean_update(params, mean), slots


def finalize_model(params: Params, flat: Array, delta: Array, round: int, server: str) -> Params:
    """Return the next global model: the parameters in ``flat``, with plainly averaged running statistics.

    Running statistics are buffers, not parameters, so no server optimizer applies to them.

    Raises:
        NonFinite: a value is NaN or infinite.
    """
    trained = params.layout.trained
    if trained < params.size:
        # The statistics are the last elements of the update, whatever further vectors it has.
        statistics_count = params.size - trained
        change = delta[-statistics_count:].astype(params.flat.dtype, copy=False)
        statistics = params.flat[trained:] + change
        flat = np.concatenate([flat[:trained], statistics])

    if not all_finite(flat):
        raise NonFinite(
            "the model after this round holds NaN or infinity",
            party=server,
            round=round,
            remedy="lower the learning rate or clip the updates",
        )

    return params.replaced(flat)
