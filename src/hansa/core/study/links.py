"""The definition of a variable that summarizes each person's rows in a linked table::

    [variables.hba1c]
    table = "measurement"
    take = "last"
    value = "value_as_number"
    where = "measurement_concept_id = 3004410"
    time = "measurement_date"
    around = "index_date"
    window = [-365, 0]

:mod:`hansa.core.study.link_evaluation` computes it.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final, final

from hansa.core.expressions import Expression, parse_expression
from hansa.core.expressions.tree import Call, Constant, Node
from hansa.core.table.table import LINKED_ROWS
from hansa.errors import ConfigError, nearest

_NEEDED_KEYS: Final = {
    "first": ("time",),
    "last": ("time",),
    "nearest": ("time", "around"),
    "count": (),
    "mean": ("value",),
    "exists": (),
    "only": ("value",),
}
"""The values of ``take``, each with the settings that it needs."""


@final
@dataclass(frozen=True, slots=True)
class Link:
    """How a variable summarizes a linked table. ``around`` reads the main table, and the other expressions the linked one.

    Args:
        table: the linked table's name, in lower case.
        take: the summary. "only" looks a value up in a table that has one row per person.
        value: what is summarized.
        where: the condition that a row must meet.
        time: a row's date, or a number such as an age.
        around: the time from which the window and the nearest row are measured.
        window: the inclusive bounds of ``time - around``; for dates in calendar days.
    """

    table: str
    take: str
    value: Expression | None = None
    where: Expression | None = None
    time: Expression | None = None
    around: Expression | None = None
    window: tuple[float, float] | None = None

    @property
    def columns(self) -> tuple[str, ...]:
        """The columns that it reads of the linked table."""
        expressions = filter(None, (self.value, self.where, self.time))
        return tuple(dict.fromkeys(name for expression in expressions for name in expression.columns))

    @property
    def qualified_columns(self) -> tuple[str, ...]:
        """What it reads of the linked table, as a policy and the catalogue name it."""
        reads_rows = self.take in ("count", "exists") or not self.columns
        names = (*self.columns, LINKED_ROWS) if reads_rows else self.columns
        return tuple(f"{self.table}.{name}" for name in names)

    def describe(self) -> Expression:
        """Return the expression that stands for the link in digests, approvals and policies. It cannot be evaluated.

        >>> parse_link({"table": "labs", "take": "mean", "value": "crp", "where": "crp>0"}).describe().text
        'MEAN(crp) FROM labs WHERE crp > 0'
        """
        text = f"{self.take.upper()}({self.value or '*'}) FROM {self.table}"
        if self.where:
            text += f" WHERE {self.where}"
        if self.time:
            text += f"; TIME {self.time}"
        if self.window:
            low, high = (repr(bound).removesuffix(".0") for bound in self.window)
            text += f" WITHIN [{low}, {high}]"

        # The tree holds what concerns the main table: the labels that the variable can get, and what it reads there.
        labels = sorted(self.value.strings) if self.value else []
        operands: list[Node] = [Constant(label, "text") for label in labels]
        columns = self.qualified_columns
        if self.around:
            text += f" AROUND {self.around}"
            operands.append(self.around.tree)
            columns += self.around.columns

        picks_condition = self.take not in ("count", "mean") and self.value is not None and self.value.is_condition
        is_condition = self.take == "exists" or picks_condition
        return Expression(text, columns, Call("LINK", tuple(operands), "boolean" if is_condition else "any"))


def parse_link(written: Mapping[str, Any]) -> Link:
    """Parse a definition that has the key ``table``.

    Raises:
        ConfigError: it is invalid.
    """
    table = written["table"]
    if not isinstance(table, str) or not (table.isascii() and table.isidentifier()):
        raise ConfigError(f"table must be the name under which the sites bind a linked table, not {table!r}")

    take = str(written.get("take", "only")).lower()
    _check_keys(take, written)

    expressions = {key: _parse_setting(key, written) for key in ("value", "where", "time", "around") if key in written}
    if take in ("first", "last", "nearest"):
        expressions.setdefault("value", expressions["time"])

    window = _parse_window(written["window"]) if "window" in written else None
    return Link(table.lower(), take, window=window, **expressions)


def _check_keys(take: str, written: Mapping[str, Any]) -> None:
    if take not in _NEEDED_KEYS:
        raise ConfigError(f"take cannot be '{take}'; {nearest(take, _NEEDED_KEYS)}")

    # With a condition, the error for a second row would tell the plan's author about rows of their choice.
    if take == "only" and ("value" not in written or written.keys() & {"where", "time", "around", "window"}):
        raise ConfigError(
            "a person may have several such rows; set take to first, last, nearest, count, mean or exists"
        )

    for key in _NEEDED_KEYS[take]:
        if key not in written:
            raise ConfigError(f'take = "{take}" needs {key}')

    for key in ("time", "around"):
        if "window" in written and key not in written:
            raise ConfigError(f"window bounds time minus around, so it needs {key}")
        if "window" not in written and key in written and key not in _NEEDED_KEYS[take]:
            raise ConfigError(f'with take = "{take}", {key} needs a window, such as window = [-365, 0]')


def _parse_setting(key: str, written: Mapping[str, Any]) -> Expression:
    text = written[key]
    if not isinstance(text, str | int | float):
        raise ConfigError(f"{key} must be a SQL expression in quotes, such as a column or \"DATE '2020-01-31'\"")

    try:
        return parse_expression(str(text))
    except ConfigError as error:
        raise ConfigError(f"{key}: {error}") from None


def _parse_window(window: object) -> tuple[float, float]:
    match window:
        case [int() | float() as low, int() | float() as high] if low <= high:
            return float(str(low + 0)), float(str(high + 0))  # unlike an integer, its text cannot overflow
    raise ConfigError(f"window must be a lower and an upper bound, such as [-365, 0] or [1, inf], not {window!r}")
