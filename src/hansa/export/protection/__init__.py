"""Model protection (experimental): watermarks, trigger sets, encrypted model files and rate-limited prediction."""

from hansa import _lazy

__all__, __getattr__, __dir__ = _lazy.attach(__name__)
