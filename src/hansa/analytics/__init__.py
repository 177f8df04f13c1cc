"""Federated analytics: statistics over all parties' rows, computed from sums, without sending any row."""

from hansa import _lazy

__all__, __getattr__, __dir__ = _lazy.attach(__name__)
