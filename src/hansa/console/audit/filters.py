"""The filter that both audit pages read from their URLs, and carry along in their links."""

from __future__ import annotations

from dataclasses import asdict
from typing import TYPE_CHECKING
from urllib.parse import urlencode

from hansa.console.routing import Context

if TYPE_CHECKING:
    from hansa.deployment.audit_log.activity import Filter


def read_filter(context: Context) -> Filter:
    """Return the filter in a request's query.

    Raises:
        ConfigError: a date is malformed.
    """
    from hansa.deployment.audit_log.activity import Filter

    return Filter(*(context.query(name).strip() for name in ("run", "receiver", "kind", "since", "until")))


def make_url(path: str, wanted: Filter, **changes: object) -> str:
    """Return a URL with a filter's fields and further parameters."""
    query = urlencode({key: value for key, value in (asdict(wanted) | changes).items() if value}, errors="replace")
    return f"{path}?{query}" if query else path
