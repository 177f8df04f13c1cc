"""The terms under which a node sent a run's messages: the question, the data, the approval and the guarantee.

They are spread over several records, and can change between two messages: a run is examined again when it is resumed,
and when its data or the policy changes. Terms count only once a message was sent under them, so an approval that became
void is not shown. A log may record only the approval.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, Final, final

from hansa.core.escaping import printable

_MAX_CHARS: Final = 4000


@final
@dataclass(frozen=True)
class RunTerms:
    """What a node had agreed to when it sent a message. A field is empty or None if the log does not say.

    Args:
        question: the query with its settings; for a driver, each of its queries.
        method: the protocol and the model of a run that is no query.
        columns: the columns that the run reads; a last entry may count further ones.
        rows: the number of the site's rows.
        data_version: the version of the site's data.
        approvers: who approved the run; empty if the policy did so automatically.
        privacy: each DP guarantee in words, with a warning if it is weak; "none" for a run without DP.
        epsilon, delta: the first guarantee.
        definitions: the digest and the text of the plan's cohort and variables.
        purpose: why the run was wanted, in its submitter's words.
        shares: the names of columns, categories and classes that the node disclosed when it accepted the run.
    """

    question: str = ""
    method: str = ""
    columns: tuple[str, ...] = ()
    rows: int | None = None
    data_version: str = ""
    approvers: tuple[str, ...] = ()
    privacy: str = ""
    epsilon: float | None = None
    delta: float | None = None
    definitions: str = ""
    purpose: str = ""
    shares: tuple[str, ...] = ()

    def describe(self) -> list[tuple[str, str]]:
        """Return the known terms as labelled, printable texts.

        >>> RunTerms(rows=1200).describe()
        [('rows', '1,200'), ('approved', 'automatically, by the policy')]
        """
        approvers = ["the node's owner" if name == "owner" else name for name in self.approvers]
        texts = {
            "purpose": self.purpose,
            "question": self.question,
            "method": self.method,
            "definitions": self.definitions,
            "columns": ", ".join(self.columns),
            "names shared": "; ".join(self.shares),
            "rows": "" if self.rows is None else f"{self.rows:,}",
            "data version": self.data_version,
            "approved": f"by {' and '.join(approvers)}" if approvers else "automatically, by the policy",
            "differential privacy": self.privacy,
        }
        return [(label, printable(text, _MAX_CHARS)) for label, text in texts.items() if text]


@final
class TermsTracker:
    """Follows the records of one run. It tolerates missing and mistyped fields.

    Attributes:
        used: the distinct terms under which messages were sent, in order.
    """

    def __init__(self) -> None:
        self.used: tuple[RunTerms, ...] = ()
        self._current: RunTerms | None = None  # None until the node has allowed the run

    def add(self, kind: str, fields: Mapping[str, Any]) -> None:
        """Apply the run's next record."""
        if kind == "judged" and not fields.get("refused"):
            self._current = self._read_judgement(fields)
        elif self._current is None:
            return
        elif kind == "sent":
            if self._current not in self.used:
                self.used += (self._current,)
        else:
            self._current = _update_terms(self._current, kind, fields)

    def _read_judgement(self, fields: Mapping[str, Any]) -> RunTerms:
        """Return the terms of a run that was just examined, and that nobody has approved in this form yet."""
        # Unless the record says otherwise, the approval of the previous attempt carries over.
        keeps_approval = fields.get("approval", "earlier") == "earlier"
        return RunTerms(
            question=_read_question(fields),
            method=str(fields.get("method", "")),
            approvers=self._current.approvers if self._current and keeps_approval else (),
            privacy=str(fields.get("privacy", "")),
            epsilon=_read_number(fields.get("epsilon")),
            delta=_read_number(fields.get("delta")),
            definitions=_read_definitions(fields),
            purpose=str(fields.get("purpose", "")),
        )


def _update_terms(terms: RunTerms, kind: str, fields: Mapping[str, Any]) -> RunTerms:
    """Return the terms after a record of an approval, or of the run's data."""
    if kind == "approved":
        approvers = dict.fromkeys((*terms.approvers, str(fields.get("by", "owner"))))
        return replace(terms, approvers=tuple(approvers))

    continues_on_new_data = kind == "data-changed" and fields.get("outcome") == "continued"
    if kind not in ("data-reviewed", "data-used") and not continues_on_new_data:
        return terms
    if continues_on_new_data and fields.get("data_version") == terms.data_version:
        return terms  # the review that found the change has already given the new number of rows

    columns = fields.get("columns")
    shares = fields.get("shares")
    rows = fields.get("rows")
    return replace(
        terms,
        columns=tuple(map(str, columns)) if isinstance(columns, list) else terms.columns,
        shares=tuple(map(str, shares)) if isinstance(shares, list) else terms.shares,
        rows=rows if isinstance(rows, int) else None,
        data_version=str(fields.get("data_version") or ""),
    )


def _read_question(fields: Mapping[str, Any]) -> str:
    driver_queries = fields.get("queries")
    if isinstance(driver_queries, list):
        return "; ".join(map(str, driver_queries))
    return str(fields.get("question", ""))


def _read_definitions(fields: Mapping[str, Any]) -> str:
    expressions = fields.get("expressions")
    if not isinstance(expressions, list):
        return ""

    digest = str(fields.get("definitions", ""))
    return f"{digest[:12]} ({'; '.join(map(str, expressions))})"


def _read_number(value: object) -> float | None:
    return float(value) if isinstance(value, int | float) else None
