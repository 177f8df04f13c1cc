"""Durable hub and node state in SQLite or PostgreSQL, with group commit and one small accessor class per subject."""

from hansa import _lazy

__all__, __getattr__, __dir__ = _lazy.attach(__name__)
