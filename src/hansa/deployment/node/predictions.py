"""Client for a prediction service that runs on a node, for use in the node owner's applications."""

from __future__ import annotations

import secrets
from collections.abc import Mapping, Sequence
from decimal import Decimal
from pathlib import Path
from typing import Any

import numpy as np

from hansa.core.message import decode, encode
from hansa.core.protocol import PredictionAnswer, PredictionRequest, RowAnswer, RowRequest, ScorecardAnswer
from hansa.deployment.node import owner_messages, owner_socket


def predict(
    home: Path, run: str, ids: Sequence[str | Sequence[str]], *, rows: Sequence[Mapping[str, Any]] | None = None
) -> PredictionAnswer:
    """Return the predictions of a :class:`~hansa.vertical.PredictionService` run for the given IDs.

    A scorecard responds with a :class:`~hansa.vertical.ScorecardAnswer`, which adds points and reason codes. Check
    the answer's ``problem``, which says why predictions are missing, and its ``warning``.

    Args:
        home: the home of the guest's node, which must run on this machine.
        run: the run's ID or a unique prefix of it, or the name of the service or of its model.
        ids: one string per row, or one string per ID column if there are several.
        rows: for each ID, the guest's values by column, as its table would hold them. The IDs then need not be in that
            table, and the response is a :class:`~hansa.vertical.RowAnswer`.

    Raises:
        Unreachable: no node is running there, or the request times out.
        ConfigError: no such service is running on the node.
    """
    request_number = secrets.randbits(62)
    id_parts = [[row_id] if isinstance(row_id, str) else list(row_id) for row_id in ids]
    request = PredictionRequest(request_number, id_parts)
    if rows is not None:
        records = [{str(name): _to_plain(value) for name, value in row.items()} for row in rows]
        request = RowRequest(request_number, id_parts, records)

    envelope = owner_messages.AskProgram(run, request.tag, encode(request))
    answer = owner_socket.ask(home, envelope, owner_messages.ProgramAnswer)
    predictions = decode(answer.frame, (PredictionAnswer, ScorecardAnswer, RowAnswer))
    assert isinstance(predictions, PredictionAnswer)
    return predictions


def _to_plain(value: Any) -> str | bool | int | float | None:
    """Return a cell as a request carries it. A number stays one, so that no decimal mark can be misread."""
    if isinstance(value, np.number | np.bool_):
        value = value.item()
    if isinstance(value, Decimal):
        return float(value)
    if value is None or isinstance(value, bool | int | float):
        return value
    return str(value)  # a date is in ISO format, and the missing values of pandas have names that every reader knows
