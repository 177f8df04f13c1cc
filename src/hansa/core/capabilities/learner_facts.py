"""The record in which a learner declares the settings that plans, data readers and runtimes need to know."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple, final


class FrozenBase(NamedTuple):
    """The parts of a learner that trains a head on the features of a frozen network.

    Args:
        checkpoint: the network as ``"hf:NAME"``; empty if it is the user's own module.
        head: the learner that trains on the features.
        device: the network's device.
    """

    checkpoint: str
    head: Any
    device: str


@final
@dataclass(frozen=True, kw_only=True)
class LearnerFacts:
    """How a learner is configured. Every default means that it has no such setting.

    A learner returns this record from its optional method ``facts``, and others read it through :func:`get_learner_facts`.
    Whereas finding its :class:`Capabilities` may build an estimator, this record only repeats settings.

    Args:
        loss: its loss, as a name, a table with a ``name``, or a function.
        metrics: the metrics that the user chose, as names or objects; None for its default ones.
        expects_classes: whether it has no setting for the loss, and takes a table's target as classes.
        infers_classes: whether it takes the number of classes from the labels, which DP does not cover.
        infers_loss: whether a plan may replace the loss of its trees by the one for the plan's outcome.
        reads_float64: whether it takes a table's features in float64, and not rounded to float32.
        reads: ``"path"`` if the user's program opens the party's files, and ``"examples"`` if Hansa must; empty if either
            may work.
        predicts_rows_apart: whether its prediction for a row is known not to depend on the other rows of the batch. The
            sensitivity of an evaluation under DP relies on that.
        non_negative: whether a regression predicts 0 in place of a negative value; None if the learner has no such setting.
        tree_params: the parameters that it passes to a library of boosted trees.
        needs_initial_model: whether the submitter must build the initial model, because the server may not.
        skips_own_masking: whether it turns off the secure aggregation in the user's code, so that the plan must provide one.
        entry_point: the file or import path that it runs from a code bundle.
        bundled_table: the ``[learner]`` table for which it stands in, if only a code bundle can build the real learner.
        frozen_base: its parts, if it only trains a head, so that a plan can embed the data instead.
        list_devices: returns the PyTorch devices on which it computes, such as ``"cuda:0"`` or ``"auto"``.
        optimizer: its local optimizer. A fleet's devices can repeat its training if this is Hansa's SGD, Adam or AdamW.
        batch_size, epochs, steps, drop_last, max_grad_norm, layer_lr_scales, unfreeze_at_round, keep_optimizer, precision: its
            training settings, with the meanings that they have for :class:`~hansa.learners.Torch`.
        has_dp_sgd: whether its setting ``dp_sgd`` is given.
        can_share_noise: whether its DP-SGD calls ``LocalWork.share_step``. Other sites then train while that call blocks,
            which in a simulation is in the same process.
        samples_by_index: whether its DP-SGD reads each batch by index from lazy data, with its persons and public size.
        balances_classes: whether it weights the classes by their frequencies at each party.
        generates_text: whether it is a :class:`~hansa.learners.Torch` with a LoRA language model, whose answers can be scored.
        penalties: the values of ``l2`` among which a run is to choose, in ascending order; none if it has just one.
    """

    loss: str | Mapping[str, Any] | Callable[..., Any] | None = None
    metrics: Sequence[Any] | None = None
    expects_classes: bool = False
    infers_classes: bool = False
    infers_loss: bool = False
    reads_float64: bool = False
    reads: Literal["", "path", "examples"] = ""
    predicts_rows_apart: bool = False
    tree_params: Mapping[str, Any] = field(default_factory=dict)
    non_negative: bool | None = None

    needs_initial_model: bool = False
    skips_own_masking: bool = False
    entry_point: str = ""
    bundled_table: Mapping[str, Any] | None = None
    frozen_base: FrozenBase | None = None
    list_devices: Callable[[], Sequence[str]] = field(default=tuple, compare=False, repr=False)

    optimizer: object | None = None
    batch_size: int | None = None
    epochs: int | None = None
    steps: int | None = None
    drop_last: bool = False
    max_grad_norm: float | None = None
    layer_lr_scales: Mapping[str, float] = field(default_factory=dict)
    unfreeze_at_round: Mapping[str, int] = field(default_factory=dict)
    keep_optimizer: bool = False
    precision: str = "float32"
    has_dp_sgd: bool = False
    can_share_noise: bool = False
    samples_by_index: bool = False
    balances_classes: bool = False
    generates_text: bool = field(default=False, kw_only=True)
    penalties: tuple[float, ...] = ()
