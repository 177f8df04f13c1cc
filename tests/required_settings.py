"""The settings for which a test that builds components from the registry must choose a value."""

from dataclasses import MISSING

_SIZES = {"rounds", "cohort", "concurrency", "buffer_size"}
_LEFT_TO_DRIVER = (None, 0, 1000)
"""The defaults of those sizes in a protocol that leaves them to a user's program."""


def is_required(field):
    """Return whether a setting has no default, or one that is meant for real runs, such as the number of rounds."""
    has_no_default = field.default is field.default_factory is MISSING
    return has_no_default or (field.name in _SIZES and field.default not in _LEFT_TO_DRIVER)
