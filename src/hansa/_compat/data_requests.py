"""How releases up to 0.4.0 prepared a party's data."""

from __future__ import annotations

from dataclasses import replace

from hansa.data.site.request import DataRequest


def restore_former_preparation(request: DataRequest) -> DataRequest:
    """Return the request of a run that an earlier release began, which must keep its rows and columns."""
    return replace(request, fallbacks={}, is_horizontal=False, keeps_persons_together=False, task="")
