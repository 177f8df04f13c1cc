"""Warnings in a script's log. Python's own would not do, because training scripts often filter them all."""

import sys
from functools import cache


@cache
def warn_once(text: str) -> None:
    """Write a warning to the party's log, unless this process has already done so."""
    sys.stderr.write(f"hansa.client: {text}\n")
