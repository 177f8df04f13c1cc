"""Filtering and sorting of the table of runs, and the choice of its columns.

A column's key is one of :data:`FIELDS`, or ``final:METRIC``, ``best:METRIC`` or ``setting:NAME``.
"""

from __future__ import annotations

import operator
import re
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple, final

from hansa.artifacts.metric_text import get_label
from hansa.artifacts.strict_json import finite
from hansa.console.run_rows import RunRow, format_time
from hansa.core.assessment import DIFFERENCE_METRICS
from hansa.core.metric_names import MetricName, get_split, strip_split
from hansa.errors import ConfigError, find_closest

FIELDS: Final = {
    "name": "run",
    "status": "status",
    "began": "created",
    "owner": "submitter",
    "data": "data",
    "protocol": "protocol",
    "round": "rounds",
    "seconds": "duration",
    "epsilon": "epsilon",
}
"""The label of each fixed column, by attribute of :class:`~hansa.console.run_rows.RunRow`."""
FACETS: Final = ("status", "owner", "data", "protocol")
"""The columns that have a drop-down filter."""
MAX_METRICS: Final = 3
MAX_SETTINGS: Final = 3
"""The numbers of metric and setting columns that are shown unless the user chooses."""

_OPERATORS: Final[Mapping[str, Callable[[Any, Any], bool]]] = {
    "<=": operator.le,
    ">=": operator.ge,
    "!=": operator.ne,
    "=": operator.eq,
    "<": operator.lt,
    ">": operator.gt,
}
_NAME: Final = re.compile(r"[\w.:\[\]]+")
_CONDITION: Final = re.compile(rf"(?<!\S)({_NAME.pattern})\s*({'|'.join(_OPERATORS)})=?\s*(\S+)")
"""Matches a condition such as ``seed = 1`` or ``seed==1``. Its groups are the name, the operator and the operand."""
_MAX_QUERY_CHARS: Final = 500
_SHOWN_ELSEWHERE: Final = frozenset({"protocol.rounds", "data.source"})
"""The settings that a fixed column already shows."""


@final
@dataclass(frozen=True)
class Selection:
    """The user's view of the table.

    Args:
        text: words that a run's name, ID or note must contain, and conditions such as ``test_accuracy > 0.8``.
        facets: the required value of some of :data:`FACETS`.
        sort: a column's key, after ``-`` for descending order.
        columns: the keys of the metric and setting columns; empty for :func:`choose_columns`.
    """

    text: str = ""
    facets: Mapping[str, str] = field(default_factory=dict)
    sort: str = "-began"
    columns: Sequence[str] = ()


class _Condition(NamedTuple):
    """A comparison of a column's values with the text ``operand``."""

    key: str
    compare: Callable[[Any, Any], bool]
    operand: str


def get_value(row: RunRow, key: str) -> Any:
    """Return a row's value in a column; None if it has none."""
    kind, _, name = key.partition(":")
    if name:
        values_by_kind: dict[str, Mapping[str, Any]] = {"final": row.final, "best": row.best, "setting": row.settings}
        return values_by_kind.get(kind, {}).get(name)
    value = getattr(row, key) if key in FIELDS else None
    return None if value == "" else value


def select_rows(rows: Sequence[RunRow], selection: Selection) -> list[RunRow]:
    """Return the matching rows in order. Those without a value in the sort column come last in either direction.

    Raises:
        ConfigError: a condition names no column, or several.
    """
    conditions, words = _parse_search(selection.text[:_MAX_QUERY_CHARS], rows)

    def is_match(row: RunRow) -> bool:
        searched = f"{row.name} {row.key} {row.note} {row.owner} {row.data} {row.protocol}".casefold()
        return (
            all(getattr(row, name) == value for name, value in selection.facets.items())
            and all(word in searched for word in words)
            and all(_satisfies(row, condition) for condition in conditions)
        )

    matches = [row for row in rows if is_match(row)]
    return _sort_rows(matches, selection.sort)


def _parse_search(text: str, rows: Sequence[RunRow]) -> tuple[list[_Condition], list[str]]:
    """Split the text of the search box into conditions on the columns of ``rows``, and the remaining words."""
    text = _join_headings(text, rows)

    conditions = []
    for name, sign, operand in _CONDITION.findall(text):
        conditions.append(_Condition(_find_column(rows, name), _OPERATORS[sign], operand))

    words = _CONDITION.sub(" ", text).casefold().split()
    if conditions:
        # All conditions must hold anyway, so an "and" between them is not a word to search for.
        words = [word for word in words if word != "and"]
    return conditions, words


def _sort_rows(rows: Sequence[RunRow], sort: str) -> list[RunRow]:
    """Return the rows in the order of :attr:`Selection.sort`."""
    key = sort.removeprefix("-")
    is_descending = sort.startswith("-")

    # The second sort is stable, so rows with equal values stay newest first.
    newest_first = sorted(rows, key=lambda row: -(row.began or 0.0))
    with_value = [row for row in newest_first if get_value(row, key) is not None]
    without_value = [row for row in newest_first if get_value(row, key) is None]
    with_value.sort(key=lambda row: _make_sort_key(get_value(row, key)), reverse=is_descending)

    return with_value + without_value


def _make_sort_key(value: Any) -> tuple[bool, float, list[str]]:
    """Order numbers before strings, and strings so that ``run-9`` precedes ``run-10``.

    The key consists of whether the value is a string, its number, and its string's parts with zero-padded digits.
    """
    number = finite(value)
    if number is not None:
        return False, number, []

    parts = re.split(r"(\d+)", str(value).casefold())
    return True, 0.0, [part.zfill(20) if part.isdecimal() else part for part in parts]


def _join_headings(text: str, rows: Sequence[RunRow]) -> str:
    """Return the text with each metric's heading that starts a condition, such as ``best test accuracy``, as one name."""
    metrics = {metric for row in rows for metric in row.final if _NAME.fullmatch(metric)}
    for metric in sorted(metrics, key=len, reverse=True):
        heading = re.escape(metric).replace("_", "[ _]")
        for words, name in ((f"best[ .]{heading}", f"best.{metric}"), (heading, metric)):
            text = re.sub(rf"(?<!\S){words}(?=\s*[<>=!])", name, text, flags=re.IGNORECASE)
    return text


def _find_column(rows: Sequence[RunRow], name: str) -> str:
    """Return the key of the column that a condition names, in full or by the end of its name."""
    metrics = {metric for row in rows for metric in row.final}
    settings = {setting for row in rows for setting in row.settings}

    # Where two columns have one name, the later entry wins.
    keys = {f"best.{metric}": f"best:{metric}" for metric in metrics}
    keys |= {metric: f"final:{metric}" for metric in metrics}
    keys |= {setting: f"setting:{setting}" for setting in settings}
    keys |= {label: key for key, label in FIELDS.items()}
    for spelling in (name, name.casefold()):
        if spelling in keys:
            return keys[spelling]

    candidates = _match_metrics(rows, name) or sorted(setting for setting in settings if setting.endswith(f".{name}"))
    if len(candidates) > 1:
        raise ConfigError(f"{name!r} is ambiguous; write {' or '.join(candidates[:5])}")
    if candidates:
        return keys[candidates[0]]

    closest = find_closest(name, keys)
    example = next((row.primary.replace("_", " ") for row in rows if row.primary), FIELDS["round"])
    hint = f"did you mean {closest!r}?" if closest else f"use a column's heading, such as {example} > 0"
    raise ConfigError(f"no run has a metric or setting {name!r}; {hint}")


def _match_metrics(rows: Sequence[RunRow], name: str) -> list[str]:
    """Return the metrics that a name without a split, such as ``roc_auc`` or ``AUC``, may mean.

    The splits of the runs' primary metrics are preferred, because the table shows those.
    """
    matches = []
    for metric in sorted({metric for row in rows for metric in row.final}):
        stem = strip_split(metric)
        if name.casefold() in (stem.casefold(), get_label(stem).casefold()):
            matches.append(metric)

    shown_splits = {get_split(row.primary) for row in rows if row.primary}
    return [metric for metric in matches if get_split(metric) in shown_splits] or matches


def _satisfies(row: RunRow, condition: _Condition) -> bool:
    """Return whether a row meets a condition. Strings are compared ignoring case, and ``80%`` is read as 0.8."""
    key, compare, operand = condition
    value = get_value(row, key)
    if value is None:
        return False
    if key == "began":  # The table shows the day, and days in this format compare as strings.
        value, _ = format_time(value)

    number = finite(value)
    if number is None:
        return compare(str(value).casefold(), operand.strip("'\"").casefold())

    try:
        threshold = float(operand[:-1]) / 100 if operand.endswith("%") else float(operand)
    except ValueError:
        return compare is operator.ne  # A number differs from any string, and has no order with it.
    return compare(number, threshold)


def list_varying_settings(rows: Sequence[RunRow]) -> list[str]:
    """Return the settings that have different values among the rows, those that most rows have first.

    A protocol's own settings are compared only among its runs, since protocols differ in their defaults.
    """
    first_values: dict[tuple[str, str], Any] = {}
    counts = Counter[str]()
    varying = set[str]()
    for row in rows:
        counts.update(row.settings.keys())
        protocol = row.protocol
        for name, value in row.settings.items():
            compared_within = protocol if name.startswith("protocol.") else ""
            first_value = first_values.setdefault((name, compared_within), value)
            if value != first_value:
                varying.add(name)

    return [name for name, _ in counts.most_common() if name in varying]


def choose_columns(rows: Sequence[RunRow], varying: Sequence[str]) -> list[str]:
    """Return any paired difference, the most common primary metrics, and the first settings that differ."""
    primary_counts = Counter(row.primary for row in rows if row.primary)
    metrics = [name for name, _ in primary_counts.most_common(MAX_METRICS)]
    if len(metrics) == 1:
        # A single metric leaves room for the loss on the same data.
        loss = str(MetricName(get_split(metrics[0]), "loss"))
        if loss != metrics[0] and any(loss in row.final for row in rows):
            metrics.append(loss)

    difference, _, _ = DIFFERENCE_METRICS
    if any(difference in row.final for row in rows):
        metrics.insert(0, difference)

    settings = [name for name in varying if name not in _SHOWN_ELSEWHERE][:MAX_SETTINGS]
    metric_keys = [f"final:{name}" for name in metrics]
    setting_keys = [f"setting:{name}" for name in settings]
    return metric_keys + setting_keys
