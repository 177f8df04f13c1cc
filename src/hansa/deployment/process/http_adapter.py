"""The transport adapter of :mod:`~hansa.deployment.process.http_client`, which imports ``requests`` only on demand."""

from __future__ import annotations

import socket
import ssl
from collections.abc import Callable
from typing import Any, final

from requests.adapters import HTTPAdapter

from hansa.core.tls import create_client_context


@final
class SocketReportingAdapter(HTTPAdapter):
    """Passes each new TCP socket to ``report``, so that another thread can abort the request. It trusts the system's CAs."""

    def __init__(self, report: Callable[[socket.socket], None]) -> None:
        super().__init__()
        self._report = report

    def get_connection_with_tls_context(self, *arguments: Any, **options: Any) -> Any:
        """Return the connection pool for a request."""
        pool: Any = super().get_connection_with_tls_context(*arguments, **options)
        base: Any = pool.ConnectionCls
        report = self._report

        class Connection(base):  # type: ignore[misc]
            # The end of connect() would be too late, because a proxy can delay its answer to CONNECT.
            def __setattr__(self, name: str, value: Any) -> None:
                if name == "sock" and isinstance(value, socket.socket) and not isinstance(value, ssl.SSLSocket):
                    report(value)
                super().__setattr__(name, value)

        pool.ConnectionCls = Connection
        if pool.scheme == "https":
            pool.conn_kw["ssl_context"] = create_client_context()
        return pool
