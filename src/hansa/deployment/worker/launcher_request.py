"""What a node sends to the process that lists its launcher's packages."""

from __future__ import annotations

from typing import Any, Final

import msgspec

CHECK_MODULE: Final = "hansa.deployment.worker.launcher_packages"
"""The module that this process runs."""


class Request(msgspec.Struct, frozen=True):
    """What the process of a check needs.

    Args:
        files, plan: the bundle's files, and the plan as TOML.
        launcher, options, party: the launcher's table, and the values of its placeholders.
        is_driver: whether the launcher would run the plan's driver.
        exchange, scratch: the node's folder for exchange folders, and an empty folder that the node deletes.
    """

    files: dict[str, str]
    plan: str
    launcher: dict[str, Any]
    options: dict[str, str]
    party: str
    is_driver: bool
    exchange: str
    scratch: str
