"""Obtains the facts of any protocol, including one from another package that was written for an earlier release."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from hansa.core.introspection import is_built_in
from hansa.core.protocol.base import Protocol
from hansa.core.protocol.facts import ProtocolFacts
from hansa.core.services import Service

ADAPT_PROTOCOL_FACTS: Final[Service[Callable[[Protocol], ProtocolFacts]]] = Service("hansa._compat.facts.protocols")
"""Reads the attributes by which a plugin declared its facts in earlier releases."""


def get_protocol_facts(protocol: Protocol) -> ProtocolFacts:
    """Return what a protocol declares with its current settings.

    >>> from hansa import FedAvg
    >>> get_protocol_facts(FedAvg(rounds=5, cohort=10, quorum=0.8)).lowest_quorum
    0.8
    """
    if is_built_in(protocol):
        return protocol.facts()

    return ADAPT_PROTOCOL_FACTS.load()(protocol)
