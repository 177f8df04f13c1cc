"""SQL scalar expressions over one row of a table, for cohorts, derived variables and column mappings.

An expression passes through these modules:

1. ``tokens`` and ``parser`` turn its text into the nodes of ``tree``, with sqlglot. ``signatures`` is the allowlist of
   operations, and checks each node's operands.
2. ``rendering`` writes the tree as the canonical text that an owner approves.
3. ``evaluation`` computes it with the NumPy functions in ``operations``.
"""

from hansa import _lazy

__all__, __getattr__, __dir__ = _lazy.attach(__name__)
