"""Replaces the names of variables with a plan's labels: in the keys of a table's lines, in formulas and in remarks."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any, Final

import msgspec

from hansa.core.study.definitions import fold_name
from hansa.core.study.labels import separate_labels
from hansa.errors import ConfigError

_TRUTH_CODES: Final = {"false": "0", "true": "1"}
_SPLINE: Final = re.compile(r"(?:splines::)?(?:bs|cr|ns)\(([^,()]+)(?:,.*)?\)")
_FORMULA_TOKEN: Final = re.compile(
    r"""'[^']*'|"[^"]*"|(?P<name>`[^`]+`|[^\W\d][\w.]*+)(?!\(|\s*=[^=])(?:\[(?:T\.)?(?P<level>[^]]*)\])?|\[[^]]*\]|\w+"""
)
"""A column's name with any level, or else a string, a function or a keyword, which is to be skipped."""
_BEFORE_NAMES: Final = r"(?:\b(?:of|in|by|[Ff]or|whose|among|are|minus|without|lacks?|omits?) |criterion \")"
_REMARK_WORDS: Final = frozenset(
    {"a", "rows", "people", "events", "sites", "fit", "weights", "means", "counts", "steps"}
)
"""Remarks use these words themselves, so a variable of such a name keeps it there."""


class Label(msgspec.Struct, frozen=True):
    """How one variable is shown. An empty field leaves its part as it is."""

    label: str = ""
    unit: str = ""
    levels: dict[str, str] = {}


class Labels(msgspec.Struct, frozen=True):
    """The labels of a plan, by the folded name of their variable.

    >>> labels = Labels.of({"sbp": {"label": "Pressure", "unit": "mmHg"}, "sex": {"levels": {"F": "female"}}})
    >>> labels.name_line("SBP × sex: F"), labels.name_formula("y ~ log(sbp)")
    ('Pressure (mmHg) × sex: female', 'y ~ log(Pressure)')
    """

    entries: dict[str, Label] = {}

    @staticmethod
    def of(labels: Mapping[str, Any], variables: Mapping[str, Any] | None = None) -> Labels:
        """Read a plan's ``labels``, and the units that its ``variables`` state.

        Raises:
            ConfigError: a label is invalid.
        """

        def reject(place: str, message: str) -> None:
            raise ConfigError(f"[{place}] {message}")

        settings = separate_labels({"labels": labels, "variables": variables or {}}, reject)
        fields = {fold_name(name): entry for name, entry in settings["labels"].items()}
        for name, definition in settings["variables"].items():
            if isinstance(definition, Mapping) and definition.get("unit"):
                fields.setdefault(fold_name(name), {}).setdefault("unit", str(definition["unit"]))
        return Labels({name: Label(**entry) for name, entry in fields.items()})

    def __bool__(self) -> bool:
        return bool(self.entries)

    def __contains__(self, variable: str) -> bool:
        return _fold(variable) in self.entries

    def _get(self, variable: str) -> Label:
        return self.entries.get(_fold(variable), Label())

    def name(self, variable: str) -> str:
        """Return a variable's label, or else its name."""
        return self._get(variable).label or variable

    def name_with_unit(self, variable: str) -> str:
        """Return a variable's label, followed by any unit."""
        unit = self._get(variable).unit
        return f"{self.name(variable)} ({unit})" if unit else self.name(variable)

    def name_level(self, variable: str, level: str) -> str:
        """Return the label of a variable's level, or else the level."""
        levels = self._get(variable).levels
        by_code = {_TRUTH_CODES.get(value.casefold(), value): text for value, text in levels.items()}
        return levels.get(level) or by_code.get(_TRUTH_CODES.get(level.casefold(), level)) or level

    def name_group(self, variable: str, level: str) -> str:
        """Return the name of the rows in which a variable has a level."""
        return f"{self.name_with_unit(variable)}: {self.name_level(variable, level)}"

    def name_line(self, key: str) -> str:
        """Return the label of a table's line: a variable, a group such as ``sex=F``, or a model's term."""
        if not self:
            return key
        if key in self:
            return self.name_with_unit(key)
        if " × " in key:
            return " × ".join(map(self.name_line, key.split(" × ")))

        for separator in re.finditer(r": |=", key):
            variable = key[: separator.start()]
            if variable in self:
                levels = [self.name_level(variable, level) for level in key[separator.end() :].split(" vs ")]
                return f"{self.name_with_unit(variable)}: {' vs '.join(levels)}"

        spline = _SPLINE.fullmatch(key)
        if spline and spline[1] in self:
            return f"{self.name_with_unit(spline[1])}, spline"

        is_formula = re.match(r"[\w.]+(?:[(\[]|:\S)", key) is not None
        return self.name_formula(key) if is_formula else key

    def name_table(self, path: Sequence[str]) -> str:
        """Return the title of a nested table. An analysis may be called like a variable, so only groups are labelled."""
        return " / ".join(self.name_line(name) if "=" in name else name for name in path)

    def name_term(self, term: str) -> str:
        """Return the label of a model's term. A 0/1 variable with labelled levels says which two it compares."""
        baseline = self.name_level(term, "0")
        compared = self.name_level(term, "1")
        if len(self._get(term).levels) == 2 and baseline != "0" and compared != "1":
            return f"{self.name(term)}: {compared} vs {baseline}"
        return self.name_line(term)

    def name_formula(self, formula: str) -> str:
        """Return a formula or a contrast with labels, for reading only."""

        def name_token(token: re.Match[str]) -> str:
            variable = token["name"]
            if variable is None or variable not in self:
                return token[0]
            return self.name(variable) if token["level"] is None else self.name_group(variable, token["level"])

        if _FORMULA_TOKEN.sub(name_token, formula) == formula:
            return formula

        with_products = re.sub(r"\[[^]]*\]|`[^`]*`|::|(:)", lambda match: " × " if match[1] else match[0], formula)
        return _FORMULA_TOKEN.sub(name_token, with_products)

    def name_in_sentence(self, sentence: str) -> str:
        """Return a remark with labels.

        A variable may be called "outcome" or "time", so a word is replaced only where remarks list variables: after a
        preposition without an article, and before a colon at the start.
        """
        names = sorted(self.entries.keys() - _REMARK_WORDS, key=len, reverse=True)
        if not names:
            return sentence

        labelled = rf"(?<![\w-])(?i:{'|'.join(map(re.escape, names))})(?![\w(-])(?:=\w+(?:[.-]\w+)*\+?)?"
        item = rf"(?:{labelled}|(?!{_BEFORE_NAMES})[\w()]+)"
        items = rf"{item}(?:(?:, | or | and ){item})*"

        def name_item(match: re.Match[str]) -> str:
            return self.name(match[0]) if match[0] in self else self.name_line(match[0])

        def name_items(match: re.Match[str]) -> str:
            return (match[1] or "") + re.sub(labelled, name_item, match[2] or match[3])

        return re.sub(rf"({_BEFORE_NAMES})({items})|^({items})(?=: )", name_items, sentence)


def _fold(variable: str) -> str:
    """Return the key of a variable's name, which a formula may have put in quotes."""
    return fold_name(variable.strip("`'\""))
