"""Construction of a real Lightning ``Trainer``, from whichever of Lightning's two packages the user's module uses."""

from __future__ import annotations

import copy
import importlib
import logging
import signal
import threading
import warnings
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final

import torch
from torch import nn

from hansa.client.torch.lightning_round import derive_class
from hansa.errors import ConfigError, MissingExtra, nearest

_PACKAGES: Final = {"lightning": "lightning.pytorch", "pytorch_lightning": "pytorch_lightning"}
_LOGGERS: Final = (*_PACKAGES.values(), "lightning.fabric", "lightning_fabric")
_ONE_DEVICE: Final = "Lightning.trainer must use one device; for DDP or FSDP, run your own script with hansa.client"
_RUN_LENGTH: Final = ("max_epochs", "min_epochs", "min_steps", "fast_dev_run")
_TABLE_SETTINGS: Final = frozenset(
    {
        "accelerator",
        "accumulate_grad_batches",
        "benchmark",
        "callbacks",
        "check_val_every_n_epoch",
        "detect_anomaly",
        "deterministic",
        "devices",
        "enable_checkpointing",
        "enable_model_summary",
        "enable_progress_bar",
        "gradient_clip_algorithm",
        "gradient_clip_val",
        "inference_mode",
        "limit_train_batches",
        "limit_val_batches",
        "log_every_n_steps",
        "logger",
        "max_steps",
        "max_time",
        "num_sanity_val_steps",
        "overfit_batches",
        "plugins",
        "precision",
        "profiler",
        "reload_dataloaders_every_n_epochs",
        "val_check_interval",
    }
)
"""What a plan may set directly. Paths, uploads and subprocesses need a function, which a machine's policy must allow."""
_EXPECTED_WARNINGS: Final = (
    ".*does not have many workers",
    ".*but have no `val_dataloader`",
    ".*but not used. ",
    ".*LeafSpec",
    ".*Checkpoint directory .* exists and is not empty",
)


def check_settings(settings: Mapping[str, Any], from_function: bool) -> None:
    """Check the user's ``Trainer`` arguments.

    Raises:
        ConfigError: one conflicts with the rounds, or may not come from a plan.
    """
    for name, value in settings.items():
        if name in _RUN_LENGTH:
            raise ConfigError(f"Lightning.trainer cannot set {name}; set Lightning.epochs and the protocol's rounds")
        if (
            name == "devices"
            and value not in (1, "1", "auto")
            and not (isinstance(value, list | tuple) and len(value) == 1)
        ):
            raise ConfigError(_ONE_DEVICE)

        names_objects = name in ("callbacks", "logger", "plugins") and any(
            isinstance(item, str | Mapping) for item in _as_list(value)
        )
        if not from_function and (names_objects or name not in _TABLE_SETTINGS):
            hint = "" if names_objects else f"{nearest(name, sorted(_TABLE_SETTINGS))}; "
            raise ConfigError(
                f"Lightning.trainer cannot set {name} in a table; {hint}for objects, paths and other arguments, set"
                " trainer to a function that returns the Trainer's arguments"
            )


def find_package(module: nn.Module) -> Any:
    """Return the package whose ``LightningModule`` this is. A module that only has its methods becomes one, in place.

    Raises:
        MissingExtra: Lightning is not installed.
    """
    for base in type(module).__mro__:
        if base.__name__ == "LightningModule" and (name := _PACKAGES.get(base.__module__.partition(".")[0])):
            return importlib.import_module(name)

    try:
        package = importlib.import_module(_PACKAGES["lightning"])
    except ImportError as error:
        raise MissingExtra("the learner Lightning", "lightning") from error

    own: type = type(module)
    module.__class__ = derive_class(own, package.LightningModule)
    for name, value in vars(package.LightningModule()).items():
        vars(module).setdefault(name, value)

    return package


def make_trainer(package: Any, settings: Mapping[str, Any], device: torch.device, first: Any, **length: int) -> Any:
    """Return a single-device ``Trainer`` that writes no files and prints nothing, unless ``settings`` ask for it.

    Args:
        package: from :func:`find_package`.
        settings: the user's arguments.
        device: the device, unless ``settings`` name an accelerator.
        first: a callback to run before the user's.
        length: ``max_epochs`` and ``max_steps``.

    Raises:
        ConfigError: the arguments are invalid, or ask for several processes.
    """
    callbacks = copy.deepcopy(_as_list(settings.get("callbacks")))  # parties must not share a callback's state
    kinds = package.callbacks
    plugins = _as_list(settings.get("plugins"))
    defaults = {
        "accelerator": device.type,
        "devices": 1 if device.index is None or "accelerator" in settings else [device.index],
        "logger": False,
        "enable_checkpointing": any(isinstance(callback, kinds.Checkpoint) for callback in callbacks),
        "enable_progress_bar": any(isinstance(callback, kinds.ProgressBar) for callback in callbacks),
        "enable_model_summary": False,
        "num_sanity_val_steps": 0,
    }
    environments = importlib.import_module(f"{package.__name__}.plugins.environments")
    if not any(isinstance(plugin, environments.ClusterEnvironment) for plugin in plugins):
        plugins.append(environments.LightningEnvironment())  # else a node in a Slurm job would act as one of its ranks

    try:
        trainer = package.Trainer(
            **{**defaults, **settings, **length, "callbacks": [first, *callbacks], "plugins": plugins}
        )
    except (TypeError, ValueError, package.utilities.exceptions.MisconfigurationException) as error:
        raise ConfigError(f"Lightning.trainer: {error}") from error

    if not isinstance(trainer.strategy, package.strategies.SingleDeviceStrategy):
        raise ConfigError(_ONE_DEVICE)
    return trainer


@contextmanager
def embedded() -> Iterator[None]:
    """Silence the banners that Lightning would repeat for each party, and let Ctrl-C reach the caller."""
    levels = {logger: logger.level for logger in map(logging.getLogger, _LOGGERS)}
    on_interrupt = signal.getsignal(signal.SIGINT)
    for logger, level in levels.items():
        logger.setLevel(max(level, logging.WARNING))

    try:
        with warnings.catch_warnings():
            for message in _EXPECTED_WARNINGS:
                warnings.filterwarnings("ignore", message)
            yield
    except SystemExit as error:
        # On KeyboardInterrupt, Lightning ignores SIGINT from then on and exits the process.
        if isinstance(error.__context__, KeyboardInterrupt) and threading.current_thread() is threading.main_thread():
            signal.signal(signal.SIGINT, on_interrupt)
            raise error.__context__ from None
        raise
    finally:
        for logger, level in levels.items():
            logger.setLevel(level)


def _as_list(value: Any) -> list[Any]:
    if value is None:
        return []
    return list(value) if isinstance(value, list | tuple) else [value]
