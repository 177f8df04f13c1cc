"""Recognizing a machine of release 0.1.0, with which no later release works.

Releases 0.1.0 and 0.2.0 both announce software "0.1.0" and protocol 1, although they encode several messages
differently under the same tags. Later releases use 0.2.0's encodings, so they must recognise 0.1.0 by its behaviour:
it rejects the tags that 0.2.0 added, and its requests lack the fields that 0.2.0 added.
"""

from __future__ import annotations

from typing import Final

import msgspec

from hansa.core.message import Frame, Message, fields_of, tag_in
from hansa.deployment.wire import api
from hansa.deployment.wire.packets import SOFTWARE, LogHead, Refused
from hansa.errors import HansaError
from hansa.migrations.sentences import rejects_tag

FIRST_RELEASE: Final = "0.1.0"
"""The release that is incompatible with all later ones. Release 0.2.0 also announces this version."""
_FIRST_RELEASE_FIELDS: Final = {
    api.Submit.tag: {"plan", "name", "data", "parties", "least", "server", "seconds"},
    api.Fetch.tag: {"run"},
}
"""The fields that 0.1.0 sends in the requests to which all later releases add one field."""
NODE_PROBE: Final = LogHead((1 << 63) - 1, "", [], "")
"""A 0.2.0 node ignores this unsolicited tree head; a 0.1.0 node rejects its tag."""


def rejects_node_probe(refused: Refused) -> bool:
    """Return whether a node's refusal shows that it runs 0.1.0."""
    return not refused.run and rejects_tag(refused.reason, LogHead.tag)


def make_hub_probe() -> Message:
    """Return a request that a hub of 0.1.0 rejects for its tag, and one of 0.2.0 for its field, whose name it logs."""
    return _make_message(api.Attest.tag, f"harmless version probe by Hansa {SOFTWARE}")


def rejects_hub_probe(error: HansaError) -> bool:
    """Return whether a hub's answer to :func:`make_hub_probe` shows that it runs 0.1.0."""
    return rejects_tag(str(error), api.Attest.tag)


def make_hub_notice() -> Message:
    """Return a request that explains the mismatch to the operator of a 0.1.0 hub, which logs 80 characters of an unknown tag."""
    return _make_message(f"Hansa {SOFTWARE} cannot work with this hub's {FIRST_RELEASE}: upgrade the hub", "notice")


def is_first_release_request(frame: Frame) -> bool:
    """Return whether a request that failed to decode has the encoding of 0.1.0.

    Raises:
        MalformedMessage: it is no frame.
    """
    fields = _FIRST_RELEASE_FIELDS.get(tag_in(frame))
    return fields is not None and fields == set(fields_of(frame))


def _make_message(tag: str, field: str) -> Message:
    """Return a message of a throwaway class, defined outside the package so that Hansa's message listings omit it."""
    kind = msgspec.defstruct(
        "Probe", [("value", bool)], bases=(Message,), module="probe", namespace={"tag": tag}, rename={"value": field}
    )
    message = kind(True)
    assert isinstance(message, Message)
    return message
