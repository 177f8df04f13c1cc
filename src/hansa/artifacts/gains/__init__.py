"""What each party gains from federating, measured on its own test rows."""

from hansa import _lazy

__all__, __getattr__, __dir__ = _lazy.attach(__name__)
