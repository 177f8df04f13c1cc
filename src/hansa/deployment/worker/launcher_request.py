"""What a node exchanges with the process that lists its launcher's packages and hardware."""

from __future__ import annotations

from typing import Any, Final

import msgspec

from hansa.config.bundles.requirements import Comparison

CHECK_MODULE: Final = "hansa.deployment.worker.launcher_packages"
"""The module that this process runs."""


class Request(msgspec.Struct, frozen=True):
    """What the process of a check needs.

    Args:
        files, plan: the bundle's files, and the plan as TOML.
        launcher, options, party: the launcher's table, and the values of its placeholders.
        is_driver: whether the launcher would run the plan's driver.
        exchange, scratch: the node's folder for exchange folders, and an empty folder that the node deletes.
        address_space: the limit that a launcher inherits from its worker, in bytes; 0 for none.
    """

    files: dict[str, str]
    plan: str
    launcher: dict[str, Any]
    options: dict[str, str]
    party: str
    is_driver: bool
    exchange: str
    scratch: str
    address_space: int = 0


class Hardware(msgspec.Struct, frozen=True):
    """What :mod:`hansa.config.hardware_probe` has found.

    Args:
        threads, cores: the threads that numerical libraries use, and the cores on which they may run.
        gpus: the name of each GPU that works.
        gpu_error: why there is no further one, in the words of PyTorch or of the driver.
    """

    threads: int
    cores: int
    gpus: tuple[str, ...] = ()
    gpu_error: str = ""


class Findings(msgspec.Struct, frozen=True):
    """The answer to a :class:`Request`; ``hardware`` is None if its probe has failed."""

    comparison: Comparison = Comparison()
    hardware: Hardware | None = None
