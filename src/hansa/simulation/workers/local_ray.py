"""The private names of Ray that Hansa uses: to check on the head node, and to keep a local instance from contacting other hosts.

Ray has no public setting for the latter. Even with usage statistics turned off, it does two things at startup:

- It chooses the node's IP address by connecting a UDP socket to a public DNS server, and then listens on that address.
- Its dashboard process, which also runs when the dashboard is off, queries the metadata services of AWS, Azure and
  Google Cloud. Unless ``ray.init`` started it, that process also tells Ray's makers that statistics are off.
"""

from __future__ import annotations

import os
import pkgutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from unittest.mock import patch

from hansa.errors import ConfigError


def make_head_check(address: str, timeout: float) -> Callable[[], object]:
    """Return a function that raises a ``RayError`` if the head node does not answer in time.

    If Ray lacks the means, it does nothing, and Ray itself ends this process a minute after losing the head node.
    """
    try:
        check_alive = pkgutil.resolve_name("ray._raylet:GcsClient")(address=address).check_alive
    except ImportError, AttributeError:
        return lambda: None
    return lambda: check_alive([], timeout=timeout)


@contextmanager
def loopback_only() -> Iterator[None]:
    """Confine the Ray nodes that start within this context to the loopback interface.

    The nodes stay confined after the context ends. Other machines cannot join them, and they have no dashboard.

    Raises:
        ConfigError: this version of Ray cannot be confined.
    """
    # This is Ray's single-machine mode, the default on macOS and Windows. Ray reads the variable on import, so it
    # reaches only the child processes, and this process needs the constant changed.
    with _set_variable("RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER", "0"), ExitStack() as patches:
        try:
            patches.enter_context(patch("ray._private.ray_constants.ENABLE_RAY_CLUSTER", False))

            # With the dashboard off, collecting usage statistics is the only job of its process.
            patches.enter_context(patch("ray._private.node.Node.start_api_server"))
        except (ImportError, AttributeError) as error:
            raise ConfigError(
                "Hansa cannot keep this version of Ray from contacting other hosts; install an earlier one, or start a"
                " cluster yourself and set backend='ray:ADDRESS'"
            ) from error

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
