"""What a learner supports and what a protocol needs, compared before round 1.

A learner that cannot honour every field of :class:`~hansa.core.learner.LocalWork` lists those that it can in an
attribute ``supported_work``. A protocol calls :func:`require_work` in ``roles``, so the check runs wherever a plan is
built or parsed, at the hub and at every node too.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, Literal, TypeAlias

from hansa.core.examples import Examples, LocalData
from hansa.core.learner import Learner, Metrics
from hansa.core.renames.table import LOCAL_WORK
from hansa.errors import ConfigError, PlanError

WorkField: TypeAlias = Literal[
    "proximal", "linear", "epochs", "steps", "full_batch", "learning_rate", "traces_sgd", "reports_gradient"
]
"""A request in :class:`~hansa.core.learner.LocalWork`, named after its field.

``linear`` stands for ``gradient_correction`` and ``learning_rate`` for ``lr_scale``; a learner may declare either name. Support for
``initial_params`` and ``trainable`` is declared by ``trains_parts``.
"""

_DESCRIPTIONS: Final[Mapping[WorkField, str]] = {
    "proximal": "a proximal term",
    "linear": "a linear correction of the gradient",
    "epochs": "a number of local epochs",
    "steps": "a number of local steps",
    "full_batch": "full-batch gradients",
    "learning_rate": "a factor on the learning rate",
    "traces_sgd": "the step sizes of local SGD",
    "reports_gradient": "the mean gradient of local steps",
}
_DEFAULT_WORK: Final = frozenset(_DESCRIPTIONS) - {"traces_sgd", "reports_gradient"}


def supports_work(learner: Learner, field: WorkField) -> bool:
    """Return whether a learner honours a field. Without ``supported_work``, it honours all but the last two."""
    declared = getattr(learner, "supported_work", _DEFAULT_WORK)
    return any(LOCAL_WORK.fields.get(name, name) == field for name in declared)


def require_work(learner: Learner, algorithm: str, *, remedy: str = "", **needs: object) -> None:
    """Check that a learner honours the fields of ``LocalWork`` that an algorithm sets.

    Args:
        learner: the plan's learner.
        algorithm: the algorithm's name, for the error.
        remedy: replaces the error's advice to choose another algorithm or learner.
        needs: by :data:`WorkField`, a value that is true if the algorithm sets the field.

    Raises:
        PlanError: the learner does not.
    """
    missing = [text for field, text in _DESCRIPTIONS.items() if needs.get(field) and not supports_work(learner, field)]
    if missing:
        problem = (
            f"{algorithm} needs {' and '.join(missing)}, which the learner {type(learner).__name__} does not support"
        )
        raise PlanError([f"{problem}; {remedy or 'use FedAvg, or a learner such as Softmax, MLP or Torch'}"])


def check_lazy_data(protocol: object, learner: Learner, example: Examples) -> None:
    """Check that a protocol can run on lazy data. If it or its evaluation cannot, ``reads_rows`` says why.

    Raises:
        ConfigError: ``example`` is lazy, and the protocol needs arrays.
    """
    reason = getattr(protocol, "reads_rows", "") or getattr(getattr(protocol, "evaluation", None), "reads_rows", "")
    if reason and isinstance(example, LocalData):
        raise ConfigError(
            f"{type(protocol).__name__} needs arrays, because it {reason}, but the learner {type(learner).__name__} reads"
            " this data lazily; load it with hs.data.arrays, or from an npz, csv or parquet source"
        )


def split_count(metrics: Metrics, data: Examples) -> tuple[dict[str, float], int]:
    """Return an evaluation's quality metrics, and the number of examples behind them.

    >>> split_count({"loss": 0.5, "examples": 40.0}, LocalData(None))
    ({'loss': 0.5}, 40)
    """
    quality = dict(metrics)
    counted = quality.pop("examples", None) if isinstance(data, LocalData) else None
    return quality, len(data) if counted is None else int(counted)
