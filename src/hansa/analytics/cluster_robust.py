"""Cluster-robust inference, for rows that are not independent, such as the visits of one person.

The variance of an estimate is the sum of s_g s_g^T over the clusters g, where s_g is the sum of the scores or influence
values of a cluster's rows. A cluster lies within one site, so each site computes its share alone. There is no correction
for few clusters, as in R's ``vcovCL(type = "HC0", cadjust = FALSE)``.

A query learns from :data:`~hansa.analytics.query.REPEATED_PEOPLE` that people have several rows, and asks for clustered sums
with :data:`CLUSTERED`. Its answer says how it treats people in a remark that begins with :data:`SEVERAL_ROWS`. Without one,
the server adds that the rows are treated as independent.

Reference: Liang and Zeger, "Longitudinal data analysis using generalized linear models", Biometrika 73(1), 1986.
"""

from __future__ import annotations

import re
from typing import Final

import numpy as np
from msgspec.structs import replace

from hansa.analytics.answer import Answer
from hansa.analytics.table import PERSON, Table
from hansa.core.tensor import Array
from hansa.errors import DataError

CLUSTERED: Final = "clustered"
"""An entry of a query's state, present if the parties add up their scores by cluster."""
SEVERAL_ROWS: Final = "People have several rows"
"""The beginning of every remark on how an answer treats the rows of one person."""

_FEW_CLUSTERS: Final = 100
"""In generated studies, the intervals reach their nominal coverage with this many people, and not with 40."""
_INFERENCE: Final = re.compile(r"(.*[ _])?(p_value|p_kruskal|standard_error|ci_lower|low)", re.DOTALL)
_ALL_INFERENCE: Final = "the standard errors, intervals and tests"


def read_clusters(table: Table, cluster: str | None = None) -> Array | None:
    """Return an integer per row that identifies its cluster, and -1 if it has none; None if each row is its own cluster.

    Args:
        table: a party's rows.
        cluster: the column with the clusters. None, ``"person"``, or the name of the source's person column, means the persons.
    """
    if cluster is None or table.is_person(cluster):
        return table.persons

    try:
        column = table.read_column(cluster)
    except DataError:
        if cluster != PERSON:
            raise
        raise DataError(
            "the clusters are people, but the source names no person column; set its option person"
        ) from None

    codes = np.full(len(column), -1)
    _, codes[column.valid] = np.unique(column.values[column.valid], return_inverse=True)
    return codes


def sum_by_cluster(scores: Array, codes: Array | None) -> Array:
    """Add up the rows of ``scores`` that have the same code. The result has a row for each code that occurs, in order.

    >>> sum_by_cluster(np.array([1.0, 2.0, 4.0]), np.array([7, 3, 7])).tolist()
    [2.0, 5.0]
    """
    if codes is None or not len(codes):
        return scores

    order = np.argsort(codes, kind="stable")
    _, starts = np.unique(codes[order], return_index=True)
    return np.add.reduceat(scores[order], starts, axis=0)


def describe_person_clusters(people: float, subject: str = _ALL_INFERENCE, *, parameters: int = 1) -> list[str]:
    """Return the remarks of an answer in which ``subject``, a plural, is clustered by person."""
    remark = f"{SEVERAL_ROWS}, so {subject} are clustered by person (sandwich, HC0)."
    return [remark, *describe_few_clusters(people, parameters)]


def describe_few_clusters(clusters: float, parameters: int = 1) -> list[str]:
    """Return a warning if the clusters are too few for the sandwich estimator. It omits their number, which may be hidden."""
    if clusters <= parameters:
        remark = (
            "There are too few clusters for the coefficients, so their covariance matrix is singular, and a standard error"
            " can be far too small. Do not rely on the intervals and tests; remove terms, or use a mixed model."
        )
        return [remark]
    if clusters < _FEW_CLUSTERS:
        return [
            f"With fewer than {_FEW_CLUSTERS} clusters, the intervals tend to be too narrow and the p-values too small."
        ]
    return []


def describe_independent_rows(subject: str = _ALL_INFERENCE) -> str:
    """Return the warning that ``subject``, a plural, does not account for the rows of one person."""
    return (
        f"{SEVERAL_ROWS}, but {subject} treat the rows as independent, so they can be far off. For valid ones, select one row"
        " per person."
    )


def warn_of_repeated_people(answer: Answer) -> Answer:
    """Return the answer with that warning, unless it has no inference or already says how it treats people."""
    if any(remark.startswith(SEVERAL_ROWS) for remark in answer.sentences) or not _has_inference(answer):
        return answer

    if answer.kind == "table_one":  # its formatted table is printed alone
        answer = replace(answer, tables={name: warn_of_repeated_people(table) for name, table in answer.tables.items()})
    return answer.with_remarks(describe_independent_rows())


def _has_inference(answer: Answer) -> bool:
    names = [*answer.names, *answer.notes]
    return any(map(_INFERENCE.fullmatch, names)) or any(map(_has_inference, answer.tables.values()))
