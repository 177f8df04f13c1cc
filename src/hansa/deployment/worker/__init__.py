"""Workers: the processes that run a party's programs."""

from hansa import _lazy

__all__, __getattr__, __dir__ = _lazy.attach(__name__)
