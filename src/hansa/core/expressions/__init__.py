"""SQL scalar expressions over one row of a table, for cohorts, derived variables and column mappings.

An expression passes through these modules:

1. ``tokens`` and ``parser`` turn its text into the nodes of ``tree``, with sqlglot. ``signatures`` is the allowlist of
   operations, and checks each node's operands.
2. ``rendering`` writes the tree as the canonical text that an owner approves.
3. ``evaluation`` computes it with the NumPy functions in ``operations``.
"""

from hansa.core.expressions.errors import ExpressionError
from hansa.core.expressions.evaluation import evaluate, evaluate_condition, find_problems
from hansa.core.expressions.expression import Expression, parse_expression, select_column
from hansa.core.expressions.labels import list_labels, match_label
from hansa.core.expressions.recoding import cut, recode

__all__ = [
    "Expression",
    "ExpressionError",
    "cut",
    "evaluate",
    "evaluate_condition",
    "find_problems",
    "list_labels",
    "match_label",
    "parse_expression",
    "recode",
    "select_column",
]
