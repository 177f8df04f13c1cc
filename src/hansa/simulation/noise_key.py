"""The secret from which a private simulation derives its noise, unless the user has stated a seed.

Whoever knows the seed of the noise can subtract it, so the model would not be private. A resumed run must reproduce its
earlier secrets. The run's folder therefore holds the key until the run has completed.
"""

from __future__ import annotations

import secrets
from dataclasses import replace
from pathlib import Path
from typing import Final

from hansa.artifacts.saved_run import read_tail
from hansa.core.platforms import open_private
from hansa.core.stated_settings import get_stated_names
from hansa.errors import ConfigError
from hansa.plan import Plan

_FILE: Final = "noise.key"
_KEY_BYTES: Final = 32


def add_noise_key(plan: Plan, resumed_folder: Path | None) -> Plan:
    """Return the plan with the key of its run; unchanged if it has one, has no DP, or states its seed.

    Args:
        plan: the plan.
        resumed_folder: the folder of the run that resumes; None for a new run.
    """
    has_dp = bool(plan.dp_unit or plan.protocol.dp_claims)
    states_seed = "seed" in (get_stated_names(plan) or ())
    if plan.noise_key or states_seed or not has_dp:
        return plan

    if resumed_folder is not None and (resumed_folder / _FILE).is_file():
        return replace(plan, noise_key=(resumed_folder / _FILE).read_bytes())
    if resumed_folder is not None and _has_public_noise(resumed_folder):
        return plan
    return replace(plan, noise_key=draw_key())


def draw_key() -> bytes:
    """Return a new key from the operating system."""
    return secrets.token_bytes(_KEY_BYTES)


def store_noise_key(folder: Path, key: bytes) -> None:
    """Write a run's key to its folder, for this user alone. An empty key only removes the stored one."""
    path = folder / _FILE
    if path.is_file() and path.read_bytes() == key:
        return

    path.unlink(missing_ok=True)
    if key:
        with open(path, "xb", opener=open_private) as file:
            file.write(key)


def _has_public_noise(folder: Path) -> bool:
    """Return whether the run in a folder began with noise that follows from its seed."""
    try:
        statement = read_tail(folder).statement
    except ConfigError:  # the resumption reports this
        return False
    return statement is not None and bool(statement.caveat)
