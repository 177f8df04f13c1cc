"""Keep a Ray instance that runs on this machine alone from contacting other hosts.

Ray has no public setting for this. Even with usage statistics turned off, it does two things at startup:

- It chooses the node's IP address by connecting a UDP socket to a public DNS server, and then listens on that address.
- Its dashboard process, which also runs when the dashboard is off, queries the metadata services of AWS, Azure and
  Google Cloud. Unless ``ray.init`` started it, that process also tells Ray's makers that statistics are off.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch


@contextmanager
def loopback_only() -> Iterator[None]:
    """Confine the Ray nodes that start within this context to the loopback interface.

    The nodes stay confined after the context ends. Other machines cannot join them, and they have no dashboard.
    """
    with (
        # This is Ray's single-machine mode, the default on macOS and Windows. Ray reads the variable on import, so it
        # reaches only the child processes, and this process needs the constant changed.
        _set_variable("RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER", "0"),
        patch("ray._private.ray_constants.ENABLE_RAY_CLUSTER", False),
        # With the dashboard off, collecting usage statistics is the only job of its process.
        patch("ray._private.node.Node.start_api_server"),
    ):
        yield


@contextmanager
def _set_variable(name: str, value: str) -> Iterator[None]:
    """Set one environment variable for a while. ``patch.dict`` would also undo those that Ray sets as it starts."""
    previous = os.environ.get(name)
    os.environ[name] = value
    try:
        yield
    finally:
        if previous is None:
            del os.environ[name]
        else:
            os.environ[name] = previous
