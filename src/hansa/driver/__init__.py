"""Drivers: the server side of a run as ordinary Python, either a plain function or a Flower ``ServerApp``."""

from hansa import _lazy

__all__, __getattr__, __dir__ = _lazy.attach(__name__)
