"""The settings for which a test that builds components from the registry must choose a value."""

from dataclasses import MISSING

from hansa.config.schema import ONCE_REQUIRED


def is_required(field):
    """Return whether a setting has no default, or one that is meant for real runs, such as the number of rounds."""
    return field.default is field.default_factory is MISSING or ONCE_REQUIRED in field.metadata
