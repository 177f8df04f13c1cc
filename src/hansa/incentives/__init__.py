"""Contribution valuation: Shapley values and related scores of each party, with one module per paper.

A value depends on the round's updates and a utility function, never on a party's claims about its data. The one
exception is its reported number of examples, if the plan's mean is weighted by it.
"""

from hansa import _lazy

__all__, __getattr__, __dir__ = _lazy.attach(__name__)
