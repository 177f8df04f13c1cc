"""The two records of the contract: what a learner offers, and what a protocol or stage needs."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, Literal, NamedTuple, final

from hansa.core.capabilities.features import Feature
from hansa.core.capabilities.optimizer import OptimizerConstraint, OptimizerInfo
from hansa.core.capabilities.updates import UpdateHandling, UpdateTracking
from hansa.core.capabilities.weights import ClientWeights, WeightHandling
from hansa.core.params import Layout

FULL_BATCH: Final = "all examples"
"""The value of ``Requirements.overrides["batch_size"]`` for an algorithm that trains on full batches."""


class TrainingSetting(NamedTuple):
    """The value of one of a learner's training settings, and whether the user left it at its default."""

    value: object
    is_default: bool


@final
@dataclass(frozen=True, kw_only=True)
class Capabilities:
    """What a learner supports with its current settings. Every default means "no" or "unknown".

    Args:
        features: the requests that it carries out.
        fallbacks: for each feature that it carries out only by departing from one of its settings, a warning for the user. The
            text continues a sentence whose subject is the learner, such as "trains with another engine".
        optimizer: its local optimizer; None if the user's own code builds it, or if there is none.
        settings: its training settings by name, from :func:`~hansa.config.settings.read_settings`. Algorithms can override
            those named ``epochs``, ``steps`` and ``batch_size``.
        data_options: the keys of :data:`~hansa.core.capabilities.data_options.OPTIONS` that it honours.
        lazy_data: whether it can open data that is read lazily. With ``"supported"`` it still gets arrays if the examples are
            in memory already, because it trains faster on them. With ``"preferred"`` it gets the lazy form whenever there is one.
            With ``"fallback"`` it gets the lazy form only if there is no other.
        uses_dp_sgd: whether it trains with DP-SGD.
        has_local_tensors: whether its ``roles`` keep some tensors on each client.
        frozen_tensors: maps the model's layout and a round to the names of the tensors that it does not train in that round,
            although they are exchanged; None if it trains all of them. No stage or server optimizer then changes them.
        lost_state: what it normally keeps between rounds but cannot keep here, with the reason and a remedy, as a warning for
            the user. The text continues a sentence whose subject is the learner.
        predicts: whether it has the method ``predict``. Hansa fills this in.
        limited_by: the setting without which it would support more, such as ``"dp_sgd"``; error messages name it.
        assumed: what Hansa takes for granted of a learner that declares nothing: features, data options and ``"lazy"``.
            Using them gives a warning in place of an error. Hansa fills this in.
        emulated: the features that such a learner ignores, and that the engine provides from outside it. This needs arrays;
            see :mod:`hansa.horizontal.engine.emulation`. Hansa fills this in.
        name: the learner's name in messages; by default that of its class.
    """

    features: Collection[Feature] = frozenset()
    fallbacks: Mapping[Feature, str] = field(default_factory=dict)
    optimizer: OptimizerInfo | None = None
    settings: Mapping[str, TrainingSetting] = field(default_factory=dict)
    data_options: Collection[str] = ()
    lazy_data: Literal["unsupported", "fallback", "supported", "preferred"] = "unsupported"
    uses_dp_sgd: bool = False
    has_local_tensors: bool = False
    frozen_tensors: Callable[[Layout, int], frozenset[str]] | None = field(default=None, compare=False, repr=False)
    lost_state: str = ""
    predicts: bool = field(default=False, compare=False, repr=False)
    limited_by: str = ""
    assumed: Collection[Feature | str] = frozenset()
    emulated: Collection[Feature] = frozenset()
    name: str = ""

    def get_setting(self, name: str, default: Any = None) -> Any:
        """Return the value of a training setting, or ``default`` if the learner does not have it."""
        return self.settings[name].value if name in self.settings else default


@final
@dataclass(frozen=True, kw_only=True)
class Requirements:
    """What a protocol or stage needs with its current settings. A component sets only the fields that concern it.

    - **Local training**: ``features``, ``remedy``, ``optimizer``, ``proximal_terms``, ``tolerates_divergence``,
      ``rejects_dp_sgd``, ``rejects_layer_rates``, ``allows_local_tensors``, ``without_predict``, ``trains_once`` and
      ``further_learners``.
    - **The learner's settings**: ``overrides``, ``defaults`` and ``restated``.
    - **Data**: ``data_options``, ``needs_arrays``, ``prefers_arrays`` and ``opens_data``.
    - **Aggregation**: an algorithm declares ``weights`` and ``update_tracking``, which are compared with the
      ``weight_handling`` and ``update_handling`` of each stage.

    The fields ``rejects_dp_sgd``, ``rejects_layer_rates``, ``needs_arrays`` and ``opens_data`` hold a reason, and are empty
    if they do not apply. An error message quotes the reason after the component's name, so it begins with a verb.

    Args:
        features: the requests that it makes of the learner.
        deferred_features: further requests, which are compared only when a run starts and its data is known. A stored
            plan whose learner lacks them can therefore still be read.
        optimizer: the optimizers for which it is correct; None for any.
        proximal_terms: the coefficient of its proximal term by the name of the setting that holds it, such as ``{"mu": 0.1}``.
            SGD diverges if that is too large for the learning rate.
        tolerates_divergence: whether such a coefficient gives a warning, and not an error.
        overrides: the learner's settings that it replaces in the training whose update is sent, with their new values, such
            as ``{"steps": 1}``. The user is warned if they chose another value.
        defaults: like ``overrides``, but each value applies only if the user left the learner's own at its default.
        restated: the algorithm's settings that the user wrote out with their default value, by the learner's names for them.
            Such a setting counts as not set, so the user is warned if another value applies. ``Synchronous`` fills this in.
        rejects_dp_sgd: what it reveals that DP-SGD does not cover, such as "reveals each client's loss".
        rejects_layer_rates: why it cannot apply per-layer learning rates or unfreezing, such as "distils with an optimizer of
            its own".
        needs_arrays: why it cannot run on data that is read lazily, such as "holds out validation examples".
        data_options: the keys of :data:`~hansa.core.capabilities.data_options.OPTIONS` that it honours, or that cannot affect
            its result.
        opens_data: why it reads lazy data itself, such as "counts each party's labels". Such data then needs a loader.
        prefers_arrays: whether it takes the arrays of data that has both forms, although it can run on the lazy one.
        allows_local_tensors: whether its clients store the tensors whose role is local.
        without_predict: what it leaves out if the learner has no method ``predict``, as a predicate; empty if nothing.
        trains_once: whether each party trains only once, so that no optimizer state can carry over.
        weights: how an algorithm weights its clients. A synchronous algorithm that leaves this None weights them by examples.
        weight_handling: what a stage does with those weights; None if it passes them on.
        update_tracking: how an algorithm's client state follows the updates that were sent; None if it does not.
        update_handling: what a stage does to a client's update.
        further_learners: the protocol's own learners by the setting that holds them, such as ``"learners.north"``. They must
            meet its requirements too.
        remedy: what to do if the learner lacks a feature; by default, to choose another algorithm or learner.
        assumed: the data options and ``"lazy"`` of a protocol that declares nothing, and the features that it only inherits from
            its base class. They give a warning in place of an error.
        name: the component's name in messages; by default that of its class.
    """

    features: Collection[Feature] = frozenset()
    deferred_features: Collection[Feature] = frozenset()
    optimizer: OptimizerConstraint | None = None
    proximal_terms: Mapping[str, float] = field(default_factory=dict)
    tolerates_divergence: bool = False
    overrides: Mapping[str, object] = field(default_factory=dict)
    defaults: Mapping[str, int] = field(default_factory=dict)
    restated: Mapping[str, object] = field(default_factory=dict)
    rejects_dp_sgd: str = ""
    rejects_layer_rates: str = ""
    needs_arrays: str = ""
    data_options: Collection[str] = ()
    opens_data: str = ""
    prefers_arrays: bool = False
    allows_local_tensors: bool = False
    without_predict: str = ""
    trains_once: bool = False
    weights: ClientWeights | None = None
    weight_handling: WeightHandling | None = None
    update_tracking: UpdateTracking | None = None
    update_handling: UpdateHandling = field(default_factory=UpdateHandling)
    further_learners: Mapping[str, Any] = field(default_factory=dict)
    remedy: str = ""
    assumed: Collection[Feature | str] = frozenset()
    name: str = ""
