"""Obtains the facts of any protocol, including one from another package that was written for an earlier release."""

from __future__ import annotations

from hansa.core.introspection import is_built_in
from hansa.core.protocol.base import Protocol
from hansa.core.protocol.facts import ProtocolFacts


def get_protocol_facts(protocol: Protocol) -> ProtocolFacts:
    """Return what a protocol declares with its current settings.

    >>> from hansa import FedAvg
    >>> get_protocol_facts(FedAvg(rounds=5, cohort=10, quorum=0.8)).lowest_quorum
    0.8
    """
    if is_built_in(protocol):
        return protocol.facts()

    from hansa._compat.facts.protocols import adapt_protocol_facts  # only a plugin needs it

    return adapt_protocol_facts(protocol)
