"""The TLS settings for a connection to a server whose certificate comes from a public CA or an organization's own."""

from __future__ import annotations

import os
import ssl


def create_client_context(ca_file: str | os.PathLike[str] | None = None) -> ssl.SSLContext:
    """Return a context that verifies the server's chain and name, against ``ca_file`` or else the system's CAs."""
    context = ssl.create_default_context(cafile=ca_file)

    # Python's default also enforces RFC 5280 strictly: it requires an authority key identifier, for example. Many private
    # CAs and inspecting proxies break such rules, and browsers and Node.js accept their certificates.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context
