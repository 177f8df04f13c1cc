"""The facts in a privacy statement that code reads, so that it need not parse the statement's sentences."""

from typing import Literal, TypeAlias

Fact: TypeAlias = Literal[
    "protects",
    "denies_dp",
    "has_toy_keys",
    "shows_updates",
    "hides_updates",
    "senders_add_noise",
    "coalitions_differ",
    "sends_extras",
    "omits_model",
    "asks_for_exact_metrics",
    "has_plugin_query",
]
"""Each is explained at the property of :class:`~hansa.privacy.statement.Statement` that reads it.

``omits_model`` is read by ``sends_model``.
"""
