"""The DP-SGD of a ``Torch`` learner in a code bundle, as its ``[learner]`` table describes it.

A hub or node must account for the training without importing the bundle, and may lack PyTorch.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from hansa.config import schema, validation
from hansa.core.learner import LocalWork
from hansa.errors import ConfigError
from hansa.learners.training.minibatches import minibatches
from hansa.privacy.dp_sgd import DPSGDConfig, PrivateSteps

ONLY_TORCH: Final = (
    "in a code bundle, only the learners torch and script support DP-SGD; use one of them, or client-level DP"
)
_TORCH_DEFAULTS: Final = {"batch_size": 32, "epochs": 1, "steps": None, "drop_last": False}
"""The settings of ``Torch`` that determine its batches and steps."""


def read_dp_sgd(table: Mapping[str, Any]) -> DPSGDConfig | None:
    """Return the settings of DP-SGD; None unless the table is that of ``Torch``, and has them.

    Raises:
        ConfigError: they are invalid.
    """
    if table.get("name") != "torch" or table.get("dp_sgd") is None:
        return None

    errors: list[str] = []
    config: DPSGDConfig = schema.read(
        DPSGDConfig, table["dp_sgd"], "learner.dp_sgd", lambda place, text: errors.append(f"[{place}] {text}")
    )
    if errors:
        raise ConfigError("\n".join(errors))
    return config


def write_dp_sgd(table: Mapping[str, Any], config: DPSGDConfig | None) -> dict[str, Any]:
    """Return the table with these settings of DP-SGD; with None, without any.

    Raises:
        ConfigError: the table is not that of ``Torch``.
    """
    if table.get("name") != "torch":
        raise ConfigError(ONLY_TORCH)

    changed = {key: value for key, value in table.items() if key != "dp_sgd"}
    if config is not None:
        changed["dp_sgd"] = schema.write(config)
    return changed


def plan_private_steps(table: Mapping[str, Any], config: DPSGDConfig, examples: int) -> PrivateSteps:
    """Return the steps that ``Torch`` takes on this many examples.

    Raises:
        ConfigError: the batch size, the epochs or the steps are no positive integer.
    """
    settings: dict[str, Any] = {key: table.get(key, default) for key, default in _TORCH_DEFAULTS.items()}
    for key in ("batch_size", "epochs", "steps"):
        if settings[key] is not None:
            validation.count(f"Torch.{key}", settings[key])

    steps = minibatches(examples, LocalWork(), **settings).steps if examples else 0
    return PrivateSteps(config, examples, settings["batch_size"], steps)
