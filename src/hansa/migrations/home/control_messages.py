"""Reads the offers, starts and plan descriptions that a hub or a node has stored with its runs, under any release.

Up to 0.8.0, each field that an offer or a start gained brought a new tag, and a plan's summary listed the wire features
that its machines needed.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Collection
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from hansa.core.message import Message, decode, from_fields, open_fields, tag_in
from hansa.deployment.wire.packets import Offer, Start
from hansa.deployment.wire.worker_messages import Described
from hansa.errors import MalformedMessage
from hansa.migrations.home.summaries import (
    complete_summary,
    infer_row_dependence,
    mark_saved_models,
    upgrade_plan_description,
)
from hansa.migrations.statements import upgrade_statement

_FORMER_OFFERS: Final = (
    "hansa.control.offer/1",
    "hansa.control.offer-with-lineage/1",
    "hansa.control.offer-with-bundle/1",
)
_FORMER_STARTS: Final = (
    "hansa.control.start/1",
    "hansa.control.start-with-schema/1",
    "hansa.control.start-with-schema/2",
    "hansa.control.start-with-schema/3",
)
_FEATURES_WITH_SCHEMA: Final = frozenset(("BENDS", "PROPOSED_TREES"))
"""The wire features by which a summary said that its server needs the run's schema."""


def read_offer(frame: bytes) -> Offer:
    """Decode a stored offer, or raise ``MessageError`` if it is damaged."""
    return _read(frame, Offer, _FORMER_OFFERS, lambda _: None)


def read_start(frame: bytes) -> Start:
    """Decode a stored start, or raise ``MessageError`` if it is damaged."""
    return _read(frame, Start, _FORMER_STARTS, lambda fields: fields.pop("protocol", None))


def read_description(frame: bytes) -> Described:
    """Decode a plan's stored description, or raise ``MessageError`` if it is damaged."""
    described = _read(frame, Described, [Described.tag], lambda fields: _upgrade_summary(fields["summary"]))
    described = upgrade_plan_description(described)
    return replace(
        described,
        summary=complete_summary(described.summary),
        roles=described.roles if described.row_dependence else mark_saved_models(described),
        row_dependence=described.row_dependence or infer_row_dependence(described),
        statement=None if described.statement is None else upgrade_statement(described.statement),
    )


def _read[M: Message](
    frame: bytes, kind: type[M], former_tags: Collection[str], upgrade: Callable[[dict[str, Any]], object]
) -> M:
    """Decode a frame as ``kind``. If it has one of ``former_tags``, ``upgrade`` first edits its fields in place."""
    tag = tag_in(frame)
    if tag not in former_tags:
        return decode(frame, kind, own=True)

    try:
        fields = open_fields(frame)
        upgrade(fields)
        return from_fields(fields, kind)
    except (struct.error, msgspec.MsgspecError, AttributeError, LookupError, TypeError, ValueError) as error:
        raise MalformedMessage(f"{tag}: invalid stored frame: {error}") from None


def _upgrade_summary(summary: dict[str, Any]) -> None:
    """Remove the wire features and the former digests from a plan's summary and from those of its driver's queries.

    A summary of 0.2.0 gets empty safeguards. No policy judges those, because the upgrade ends every run that is under way.
    """
    summary.pop("min_protocol", None)
    summary.pop("former_digests", None)
    features = summary.pop("wire_features", ())

    has_private_setup = bool((summary.get("expense") or {}).get("setup_epsilon"))
    summary.setdefault("server_needs_schema", has_private_setup or not _FEATURES_WITH_SCHEMA.isdisjoint(features))

    if summary.get("safeguards") is None:
        summary["safeguards"] = {"quorum": summary["terms"].get("quorum", 1.0)}
    for query in summary["safeguards"].get("driver_queries", ()):
        _upgrade_summary(query)
