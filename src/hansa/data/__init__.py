"""Datasets: data sources, IID and non-IID partitioning among parties, and skew metrics."""

from hansa import _lazy

__all__, __getattr__, __dir__ = _lazy.attach(__name__)
