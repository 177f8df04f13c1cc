"""Built-in learners that need NumPy alone: least squares, softmax regression and small dense networks."""

from hansa import _lazy

__all__, __getattr__, __dir__ = _lazy.attach(__name__)
