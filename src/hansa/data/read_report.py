"""What a reader returns besides its data, from which a node derives the data's version and its public size."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple, final


@final
@dataclass(frozen=True, kw_only=True, slots=True)
class ReadReport:
    """The facts about a source that its dataset no longer shows.

    Args:
        skipped_rows: the number of rows that were left out, apart from those of a predefined test set. Which rows these
            are depends on their values and on the plan. Under example-level DP, the number that remain must therefore not
            be treated as public; see :attr:`hansa.core.examples.Examples.public_size`.
        persons: under DP, a hash of each person of the source, whether or not any of their rows remains.
        digests: the digest of each table, if the context has a ``column_order``.
        columns: with ``digests``, the columns of the last table, in the order in which they were used.
        skipped_features: whether the features were left out because the source was read for a query.
    """

    skipped_rows: int = 0
    persons: frozenset[int] = frozenset()
    digests: tuple[str, ...] = ()
    columns: tuple[str, ...] = ()
    skipped_features: bool = False


class Loaded[Data_co](NamedTuple):
    """A source's data, and the report on reading it."""

    data: Data_co
    report: ReadReport


def combine_reports(reports: Sequence[ReadReport]) -> ReadReport:
    """Return the report of a source whose code has read other sources, given theirs in the order of reading."""
    of_tables = [report for report in reports if report.digests]
    return ReadReport(
        skipped_rows=sum(report.skipped_rows for report in reports),
        persons=frozenset(person for report in reports for person in report.persons),
        digests=tuple(digest for report in of_tables for digest in report.digests),
        columns=of_tables[-1].columns if of_tables else (),
    )
