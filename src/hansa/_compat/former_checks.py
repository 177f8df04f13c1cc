"""The checks of local work that releases up to 0.3.0 offered in ``hansa.core.learner``."""

from __future__ import annotations

from typing import Any, Protocol, runtime_checkable

from hansa.errors import ConfigError


@runtime_checkable
class SupportsPartialTraining(Protocol):
    """A learner that can start from values other than the received model, and can freeze tensors."""

    @property
    def trains_parts(self) -> bool:
        """Whether the current settings support this."""
        ...


def require_plain(work: Any, trainer: str, others: str) -> None:
    """Check that an algorithm requests only standard local training, for any number of epochs.

    Args:
        work: the algorithm's request.
        trainer: a description of the trainer that supports nothing else, for the error.
        others: the learners to suggest instead.

    Raises:
        ConfigError: the request needs an unsupported feature.
    """
    from hansa.core.capabilities import Feature, list_features  # this module loads while the package's imports do

    plain = (Feature.EPOCHS, Feature.RETURNS_MODEL)
    unsupported = [feature.value for feature in list_features(work) if feature not in plain]
    if unsupported:
        raise ConfigError(
            f"the algorithm asks for {' and '.join(unsupported)}, which {trainer} does not support; use {others}"
        )


def check_local_data(learner: Any, example: Any) -> None:
    """Check before a run that the learner can open lazy data.

    Raises:
        ConfigError: ``example`` is lazy, and the learner needs arrays.
    """
    from hansa.core.capabilities import DataDescription, Requirements, find_conflicts, get_capabilities
    from hansa.core.examples import LocalData

    data = DataDescription(is_lazy=isinstance(example, LocalData))
    for conflict in find_conflicts([Requirements()], get_capabilities(learner), data):
        if conflict.code == "data.lazy":
            raise ConfigError(conflict.message)
