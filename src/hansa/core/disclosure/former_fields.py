"""The parameter by which a support named its release before it could name a wire feature."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, kw_only=True)
class FormerSupportFields:
    """The base of :class:`~hansa.core.disclosure.Support`, because the queries of plugins may still pass this parameter.

    Args:
        is_pooled_since_0_5: whether a machine of 0.4.0 lacks the support, so that a secure sum with such a machine omits it.
    """

    is_pooled_since_0_5: bool = False
