"""Commands that adjust the vertical starter's plan as if it still trained SecureBoost, as it did in release 0.6.0."""

from __future__ import annotations

import warnings
from typing import Any, Final

_REGRESSION: Final = "mpc_regression"
_SECUREBOOST_SETTINGS: Final = ("trees", "categorical", "bin_noise", "scheme", "security_level")
_STARTER_SETTINGS: Final = ("encryption", "bands", "scorecard")


def leave_starter_regression(table: dict[str, Any], path: str, value: Any) -> None:
    """Remove the starter's regression from a plan's tables if the override of ``path`` asks for another model."""
    protocol = table.get("protocol")
    if not isinstance(protocol, dict) or protocol.get("name") != _REGRESSION or "bands" not in protocol:
        return

    section, setting, *_ = [*path.split("."), ""]
    names_other_model = setting == "name" and value != _REGRESSION
    if section != "protocol" or not (names_other_model or setting in _SECUREBOOST_SETTINGS):
        return

    for name in _STARTER_SETTINGS:
        protocol.pop(name, None)
    if not names_other_model:
        protocol["name"] = "secureboost"
        warnings.warn(
            f"--set {path} is a setting of SecureBoost, so the run trains that in place of the plan's regression, and the"
            " guest can read the hosts' approximate values; write such a plan with: hansa init --model trees",
            stacklevel=2,
        )
