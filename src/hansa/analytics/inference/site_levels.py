"""The removal of sites' names from a message about a model's terms."""

from __future__ import annotations

import re
from typing import Final

_SITE_LEVEL: Final = re.compile(r"(\bsite\b[^\[\]:]*)\[[^\]]*\]")
"""A term such as ``site[T.west]`` or ``C(site, Sum)[S.west]``. In doubt, it rather hides another column's level too."""


def hide_site_levels(text: str) -> str:
    """Return a text without the names in its site terms, since they would tell which site has the rows that it is about.

    >>> hide_site_levels("scanner[T.b], site[T.west]")
    'scanner[T.b], site[...]'
    """
    return _SITE_LEVEL.sub(r"\1[...]", text)
