"""The check that two machines speak the same version of the wire protocol.

Many protections of a run hold only if every machine applies them, so there is no negotiation: a hub, its nodes and the
command line refuse any other version than their own.
"""

from __future__ import annotations

from hansa.core.escaping import printable
from hansa.deployment.wire.api import Greeting
from hansa.deployment.wire.packets import PROTOCOL, SOFTWARE, Hello, Welcome
from hansa.errors import VersionMismatch

MAX_SOFTWARE_CHARS = 40
"""The number of characters that are shown of the software version that another machine announces."""


def require_same_protocol(handshake: Hello | Welcome | Greeting, *, sender: str, receiver: str) -> None:
    """Check the protocol version that another machine has announced. Users of either machine may read the error.

    Args:
        handshake: the other machine's first message.
        sender, receiver: what the error calls the other machine and this one, such as "the hub".

    Raises:
        VersionMismatch: the versions differ.
    """
    if handshake.protocol == PROTOCOL:
        return

    software = printable(handshake.software, MAX_SOFTWARE_CHARS)
    if handshake.protocol < PROTOCOL:
        remedy = f"upgrade {sender} to Hansa {SOFTWARE}"
    else:
        remedy = f"upgrade {receiver} to Hansa {software}"

    raise VersionMismatch(
        f"{sender} runs Hansa {software} (wire protocol {handshake.protocol}) and {receiver} runs Hansa {SOFTWARE}"
        f" (wire protocol {PROTOCOL}), but both must speak the same protocol; {remedy}"
    )
