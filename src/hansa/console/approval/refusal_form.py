"""The form with which a node's owner rejects a run or withholds a result, and gives a reason."""

from __future__ import annotations

from typing import Final

from hansa.console.routing import Context

MAX_REASON_CHARS: Final = 500


def read_reason(context: Context) -> str:
    """Return the reason of a submitted form, as one line."""
    return " ".join(context.form.get("reason", "").split())[:MAX_REASON_CHARS]
