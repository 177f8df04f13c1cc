"""The private names of scikit-learn that Hansa uses. A release that lacks one loses only what needs it."""

from __future__ import annotations

import pkgutil
from typing import Any

from hansa.errors import ConfigError


def validate_settings(estimator: Any) -> None:
    """Raise ``ValueError`` for an invalid setting. Without scikit-learn's own check, the first training raises it."""
    if hasattr(estimator, "_validate_params"):
        estimator._validate_params()


def drop_optimizer(network: Any) -> None:
    """Remove the optimizer that an MLP has kept from its last ``partial_fit``."""
    if vars(network).pop("_optimizer", None) is None:
        raise ConfigError(
            "Hansa cannot reset an MLP's optimizer in this version of scikit-learn; install an earlier one, or use the"
            " learner MLP"
        )


def resume_rate_decay(network: Any) -> None:
    """Give an MLP an optimizer whose learning rate has decayed for the ``t_`` examples that it has seen."""
    try:
        make_optimizer = pkgutil.resolve_name("sklearn.neural_network._stochastic_optimizers:SGDOptimizer")
    except ImportError, AttributeError:
        raise ConfigError(
            "Hansa cannot continue learning_rate='invscaling' in this version of scikit-learn; install an earlier one, or"
            " use 'constant'"
        ) from None

    network._optimizer = make_optimizer(
        [*network.coefs_, *network.intercepts_],
        network.learning_rate_init,
        network.learning_rate,
        network.momentum,
        network.nesterovs_momentum,
        network.power_t,
    )
    network._optimizer.iteration_ends(network.t_)
