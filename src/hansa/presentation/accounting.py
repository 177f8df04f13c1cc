"""The accounting as an answer holds and prints it; :mod:`hansa.analytics.accounting` computes it."""

from __future__ import annotations

from typing import Literal

import msgspec

from hansa.presentation.rounded_numbers import MARK


class Exclusion(msgspec.Struct, frozen=True, omit_defaults=True):
    """The rows that one step removed from those that the earlier steps kept.

    Args:
        reason: the name of a criterion, or a phrase such as "a missing value in age".
        rows: their number; None if it is withheld.
        further_criteria, further_reasons: those of the later steps that are merged with this one, because a step removes
            fewer than ``min_rows`` people or none. ``rows`` includes theirs.
    """

    reason: str
    rows: int | None
    further_criteria: tuple[str, ...] = ()
    further_reasons: tuple[str, ...] = ()

    def list_criteria(self) -> list[str]:
        """Return the names of the criteria of a step among :attr:`Accounting.excluded`."""
        return [self.reason, *self.further_criteria]


class AbsentLabel(msgspec.Struct, frozen=True):
    """A label of the plan that some sites do not hold, because it is rare or because they code it differently.

    Args:
        column, label: as the plan spells them.
        sites: the number of sites that hold the label in fewer than ``min_rows`` rows. With ``min_rows = 1``, these
            are the sites that never hold it.
    """

    column: str
    label: str
    sites: int


class CodingDoubt(msgspec.Struct, frozen=True):
    """A column that is not what the plan expects at some sites.

    Args:
        column: as the plan spells it.
        kind: one of :data:`~hansa.core.study.faults.FAULT_KINDS`, or ``"other values"`` if the sites lack a label of the plan
            and have values that the other sites do not.
        sites: the number of sites at which at least ``min_rows`` people show this.
    """

    column: str
    kind: str
    sites: int


class Accounting(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The rows and sites behind an answer. The rows read are the sum of those excluded, left out and used.

    A count is None if it is withheld: it would reveal a small cell, such as fewer than ``min_rows`` used rows. Rows are counted
    without their weights, at the first step that removes them. ``Statistics``, ``Correlation`` and the quantiles treat each
    column on its own, so they use a row that has any of their values.

    >>> print(Accounting(rows_read=920, excluded=[Exclusion("adults", 25)], rows_used=895, sites=4, contributing_sites=4))
    Rows: 920 read, 895 used, from 4 of 4 sites
      excluded by the criterion "adults": 25

    Args:
        rows_read: the rows of all sites that answered.
        excluded: the rows that the criteria of the plan's cohort excluded, for each criterion or merged step.
        left_out: the rows of the cohort that the query cannot use, for each reason that applies to some.
        rows_used: the rows that enter the answer.
        people_used: the people in those rows; unset unless some have several. A person at two sites counts twice.
        sites: the number of sites that answered.
        contributing_sites: the number of those with a usable row. A node whose policy hides empty cells counts itself
            only if it has ``min_rows`` usable rows. A small site that joins a secure sum always counts.
        absent_labels: the plan's labels that some sites do not hold.
        coding_doubts: the columns that some sites seem to code differently.
        approximate: ``"read"`` if a step of fewer than ``min_rows`` people, or of none, is missing from the steps and from
            ``rows_read``. ``"all"`` if any count may be off by a few rows, so that it agrees with another analysis.
    """

    rows_read: int | None
    # A lambda keeps a released field in the encoding despite omit_defaults.
    excluded: list[Exclusion] = msgspec.field(default_factory=lambda: [])  # noqa: PIE807
    left_out: list[Exclusion] = msgspec.field(default_factory=lambda: [])  # noqa: PIE807
    rows_used: int | None
    people_used: int | msgspec.UnsetType = msgspec.UNSET
    sites: int
    contributing_sites: int | None
    absent_labels: list[AbsentLabel] = msgspec.field(default_factory=lambda: [])  # noqa: PIE807
    coding_doubts: list[CodingDoubt] = []
    approximate: Literal["", "read", "all"] = ""

    def list_counts(self) -> list[tuple[str, int | None]]:
        """Return every count with its description, in the order of a flow diagram."""
        read_note = " (approximate)" if self.approximate else ""
        note = read_note if self.approximate == "all" else ""
        return [
            (f"rows read{read_note}", self.rows_read),
            *((description + note, rows) for description, rows in self._list_steps()),
            (f"rows used{note}", self.rows_used),
            *([("people in the rows used", self.people_used)] if self.people_used else []),
            ("sites that answered", self.sites),
            ("sites that contributed", self.contributing_sites),
            *((f"sites without {absent.column} = {absent.label}", absent.sites) for absent in self.absent_labels),
        ]

    def _list_steps(self) -> list[tuple[str, int | None]]:
        steps = []
        for step in self.excluded:
            noun = "criteria" if step.further_criteria else "criterion"
            names = " or ".join(f'"{name}"' for name in step.list_criteria())
            reasons = "".join(f", or for {reason}" for reason in step.further_reasons)
            steps.append((f"excluded by the {noun} {names}{reasons}", step.rows))

        for step in self.left_out:
            steps.append((f"left out for {', or for '.join([step.reason, *step.further_reasons])}", step.rows))
        return steps

    def __str__(self) -> str:
        mark = MARK if self.approximate == "all" else ""
        read = _format_count(self.rows_read, MARK if self.approximate else "")
        used = _format_count(self.rows_used, mark)
        people = f" ({self.people_used} people)" if self.people_used else ""
        sites = f"{_format_count(self.contributing_sites)} of {self.sites} {'site' if self.sites == 1 else 'sites'}"

        lines = [f"Rows: {read} read, {used} used{people}, from {sites}"]
        lines += [f"  {description}: {_format_count(rows, mark)}" for description, rows in self._list_steps()]
        if any(count is None for _, count in self.list_counts()):
            lines.append("  A dash is a count that is below min_rows, or that would reveal such a count.")
        if self.approximate and self.rows_read is not None:
            lines.append(f"  {MARK} hides whether fewer than min_rows people, or none, are excluded or lack a value.")
        return "\n".join(lines)


def _format_count(count: int | None, mark: str = "") -> str:
    return "-" if count is None else f"{mark}{count}"
