"""Named expressions, as users write them for a plan's criteria and variables, and for a site's column mapping.

A definition is SQL text, or a table in one of three forms::

    cholesterol = { sql = "chol_mmol * 38.67", unit = "mg/dL" }
    sex = { from = "geschl", recode = { w = "female", m = "male" } }
    age_group = { from = "age", cut = [35, 50, 60, 76], labels = ["35-49", "50-59", "60-75"] }

Each form becomes an ordinary :class:`~hansa.core.expressions.Expression`. A plan's variable can also summarize a linked
table; see :mod:`hansa.core.study.links`.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import date
from typing import TYPE_CHECKING, Any, Final, TypeAlias, final

from hansa.core.expressions import Expression, cut, parse_expression, recode, select_column
from hansa.errors import ConfigError, nearest

if TYPE_CHECKING:
    from hansa.core.study.links import Link

Note: TypeAlias = Callable[[str, str], None]
"""Receives the place of a mistake, such as ``variables.age``, and its description."""

MAX_NAME_CHARS: Final = 100
_KEYS_BY_FORM: Final = {
    "table": ("table", "take", "value", "where", "time", "around", "window", "unit"),
    "sql": ("sql", "unit"),
    "recode": ("from", "recode", "default", "unit"),
    "cut": ("from", "cut", "labels", "right"),
    "from": ("from", "unit"),
}
"""The keys that each form allows. A table has the first form whose name is among its keys."""
_SCALAR_TYPES: Final = (str, int, float, bool)


@final
@dataclass(frozen=True, slots=True)
class Definition:
    """A criterion, a variable or a mapped column.

    Args:
        name: its name.
        expression: its value for one row.
        unit: the unit of that value, if the definition states one.
        recoded: for a recoding without a default, the values that it lists; it turns any other into NULL.
        written: the definition as plain data, from which it can be parsed again.
        link: how it summarizes a linked table, if it does. ``expression`` then only describes that.
    """

    name: str
    expression: Expression
    unit: str = ""
    recoded: tuple[str, ...] = field(default=(), compare=False)
    written: Any = field(default=None, compare=False, repr=False)
    link: Link | None = field(default=None, repr=False, kw_only=True)


def parse_definitions(table: object, place: str, note: Note, *, max_entries: int) -> tuple[Definition, ...]:
    """Return the valid entries of a table of definitions in their order, and report each of the others to ``note``."""
    if not isinstance(table, Mapping):
        note(place, 'expected a table of names and SQL expressions, such as adult = "age >= 18"')
        return ()
    if len(table) > max_entries:
        note(place, f"has {len(table):,} entries, but the limit is {max_entries:,}")
        return ()

    definitions = []
    names_by_key: dict[str, str] = {}
    for name, written in table.items():
        try:
            _check_name(name, names_by_key)
            definitions.append(_parse_definition(name, written))
        except ConfigError as error:
            note(f"{place}.{name}", str(error))

    return tuple(definitions)


def parse_criterion(text: str) -> Definition:
    """Return a query's ``where`` as a criterion, whose name is its canonical text.

    Raises:
        ConfigError: the text is no valid expression.
    """
    expression = parse_expression(text)
    return Definition(expression.text, expression, written=expression.text)


def fold_name(name: str) -> str:
    """Return the key under which names are equal if they differ only in case or whitespace, as column names do."""
    return " ".join(name.casefold().split())


def _check_name(name: object, names_by_key: dict[str, str]) -> None:
    """Check that a name is one short line that differs from the earlier names, and add it to those."""
    is_one_line = isinstance(name, str) and name.strip() and name.isprintable() and len(name) <= MAX_NAME_CHARS
    if not isinstance(name, str) or not is_one_line:
        raise ConfigError(f"a name must be one line of 1 to {MAX_NAME_CHARS} characters")

    earlier = names_by_key.setdefault(fold_name(name), name)
    if earlier != name:
        raise ConfigError(f"this name differs from '{earlier}' only in case or spaces; rename one of them")


def _parse_definition(name: str, written: object) -> Definition:
    if isinstance(written, str):
        return Definition(name, parse_expression(written), written=written)
    if not isinstance(written, Mapping):
        raise ConfigError(f"expected a SQL expression in quotes, or a table with sql or from, not {written!r}")

    form = _find_form(written)
    unit = _get_text(written, "unit", required=False)
    if form == "table":
        from hansa.core.study.links import parse_link  # few plans need it

        link = parse_link(written)
        plain = {key: list(value) if key == "window" else value for key, value in written.items()}
        return Definition(name, link.describe(), unit, written=plain, link=link)
    if form == "recode":
        return _parse_recoding(name, written, unit)
    if form == "cut":
        return _parse_bands(name, written)

    if form == "sql":
        expression = parse_expression(_get_text(written, "sql"))
    else:
        expression = select_column(_get_text(written, "from"))
    return Definition(name, expression, unit, written=dict(written))


def _find_form(written: Mapping[str, Any]) -> str:
    """Return the form of a definition's table, after checking that all its keys belong to that form."""
    all_keys = {key for keys in _KEYS_BY_FORM.values() for key in keys}
    for key in written:
        if key not in all_keys:
            raise ConfigError(f"a definition has no setting '{key}'; {nearest(str(key), sorted(all_keys))}")

    form = next((form for form in _KEYS_BY_FORM if form in written), None)
    if form is None:
        raise ConfigError(
            "a definition needs sql, or from with the name of a column, or table with that of a linked table"
        )

    for key in written:
        if key not in _KEYS_BY_FORM[form]:
            raise ConfigError(f"{key} cannot be combined with {form}; remove it, or define two columns")
    return form


def _parse_recoding(name: str, written: Mapping[str, Any], unit: str) -> Definition:
    """Parse ``{ from, recode, default }``. TOML has no null, so an empty string stands for a missing value."""
    pairs = written["recode"]
    is_table_of_values = isinstance(pairs, Mapping) and all(isinstance(new, _SCALAR_TYPES) for new in pairs.values())
    if not is_table_of_values or not pairs:
        raise ConfigError(
            'recode must be a table of old and new values, such as { m = "male", "1.5" = "other" }; put an old value'
            " with a period in quotes"
        )

    default = written.get("default")
    if default is not None and not isinstance(default, _SCALAR_TYPES):
        raise ConfigError(f"default must be a string or a number, not {default!r}")

    # Python callers may write numbers as keys, which TOML would turn into strings.
    pairs = {str(old): new for old, new in pairs.items()}
    new_values = {old: math.nan if new == "" else new for old, new in pairs.items()}
    expression = recode(_get_text(written, "from"), new_values, default=None if default == "" else default)

    recoded = tuple(pairs) if default is None else ()
    return Definition(name, expression, unit, recoded, written={**written, "recode": pairs})


def _parse_bands(name: str, written: Mapping[str, Any]) -> Definition:
    """Parse ``{ from, cut, labels, right }``."""
    edges = _get_list(written, "cut", int | float | str | date, "numbers or dates, such as [0, 18, 65, inf]")
    edges = [edge.isoformat() if isinstance(edge, date) else edge for edge in edges]  # a plan is also written as JSON
    labels = _get_list(written, "labels", str | int | float, "strings or numbers, one for each band")
    right = written.get("right", False)
    if not isinstance(right, bool):
        raise ConfigError(f"right must be true or false, not {right!r}")

    expression = cut(_get_text(written, "from"), edges, labels, right=right)

    lists = {"cut": edges, "labels": labels} if labels else {"cut": edges}
    return Definition(name, expression, written={**written, **lists})


def _get_text(written: Mapping[str, Any], key: str, *, required: bool = True) -> str:
    text = written.get(key, "")
    if required and not text:
        raise ConfigError(f"this definition needs {key}")
    if not isinstance(text, str):
        raise ConfigError(f"{key} must be a string, not {text!r}")
    return text


def _get_list(written: Mapping[str, Any], key: str, kind: Any, description: str) -> list[Any]:
    items = written.get(key, ())
    is_list = isinstance(items, Sequence) and not isinstance(items, str)
    if not is_list or not all(isinstance(item, kind) for item in items):
        raise ConfigError(f"{key} must be a list of {description}")
    return list(items)
