"""Byte counts and durations with their units."""

from __future__ import annotations


def size(number: float) -> str:
    """Format a byte count with a decimal unit.

    >>> size(0), size(2720), size(4.2e6)
    ('0 B', '2.7 kB', '4.2 MB')
    """
    for unit, unit_bytes in (("TB", 1e12), ("GB", 1e9), ("MB", 1e6), ("kB", 1e3)):
        if number >= unit_bytes:
            return f"{number / unit_bytes:.1f} {unit}"
    return f"{number:.0f} B"


def short_duration(seconds: float) -> str:
    """Format a duration, in milliseconds if it is below one second.

    >>> short_duration(0.0423), short_duration(3.21)
    ('42 ms', '3.2 s')
    """
    return duration(seconds) if seconds >= 1 else f"{1000 * seconds:.0f} ms"


def duration(seconds: float) -> str:
    """Format a duration in seconds, minutes or hours.

    >>> duration(3.21), duration(600), duration(90_000)
    ('3.2 s', '10.0 min', '25.0 h')
    """
    if seconds < 120:
        return f"{seconds:.1f} s"
    if seconds < 7200:
        return f"{seconds / 60:.1f} min"
    return f"{seconds / 3600:,.1f} h"
