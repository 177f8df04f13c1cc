"""Helpers of :mod:`hansa.config.aliases`."""
