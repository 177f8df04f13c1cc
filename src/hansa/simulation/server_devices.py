"""The warning that a server draws its device from the profiles that describe the clients.

``Devices.kinds`` applies to every party. A server that draws a phone's profile evaluates each model at the phone's speed,
and sends every message over the phone's link. This can dominate the virtual time, and it varies with the seed.
"""

from __future__ import annotations

import math
import warnings
from collections.abc import Mapping, Sequence

from hansa.core.protocol import Role
from hansa.simulation.engine.network import Devices


def warn_of_drawn_servers(devices: Devices, rosters: Mapping[str, Sequence[str]], roles: Mapping[str, Role]) -> None:
    """Warn if a party without data, such as the server, gets a client's device because it has none of its own."""
    if not _describes_clients(devices):
        return

    named = devices.named or {}
    servers: list[str] = []
    for name, role in roles.items():
        if not role.owns_data:
            servers += [party for party in rosters[name] if party not in named]
    if not servers:
        return

    in_python = ", ".join(f'"{party}": Device()' for party in servers)
    in_plan_file = ", ".join(f'"{party}" = {{}}' for party in servers)
    warnings.warn(
        f"devices: kinds also applies to {', '.join(map(repr, servers))}, so the virtual time includes a server that is as"
        f" slow as a client. For a server that takes no time, add named={{{in_python}}} to the devices, or"
        f" named = {{ {in_plan_file} }} in a plan file",
        stacklevel=2,
    )


def _describes_clients(devices: Devices) -> bool:
    """Return whether the profiles are meant for clients. A single one that only sets the link describes the whole network."""
    if len(devices.kinds) > 1:
        return True
    return any(math.isfinite(device.examples_per_second) or device.available for _, device in devices.kinds)
