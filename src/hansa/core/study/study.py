"""The definitions by which a plan turns each party's table into its study table."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from hashlib import sha256
from typing import Any, Final, final

from hansa.core.study.definitions import Definition, Note, fold_name, parse_definitions
from hansa.core.study.embeddings import parse_embed_whole, parse_embeddings
from hansa.errors import ConfigError, nearest

MAX_CRITERIA: Final = 100
MAX_VARIABLES: Final = 500
MAX_OPTIONAL_COLUMNS: Final = 500
MAX_TARGETS: Final = 100
STUDY_KEYS: Final = (
    "target",
    "targets",
    "features",
    "optional_columns",
    "cohort",
    "variables",
    "embeddings",
    "embed_whole",
)
"""The settings of a plan that make up its study."""


@final
@dataclass(frozen=True, slots=True)
class Study:
    """A plan's cohort and variables, as ``plan.study`` returns them. A study without any definition is false.

    Variables are computed first, in their order. Each can read the table's columns and the variables before it, and hides a
    column of the same name from then on. The criteria can read all of them.

    Args:
        cohort: the criteria that a row must meet, in the order in which an attrition table lists them.
        variables: the derived columns.
        target: the column or variable to predict; empty for the one that each party's source names.
        targets: in place of ``target``, several columns or variables of 0 and 1, for multi-label classification.
        features: the columns and variables from which a model predicts; empty for all that the target does not depend on.
        optional_columns: the columns that a party may lack. It then reads them as missing in every row.
        embeddings: (column, backbone) pairs. A backbone is ``hf:NAME``, followed by ``@`` and its digest once it is pinned.
        embed_whole: whether the backbones read all of an image or a long text, and not only its centre or its beginning.
        options: the plan's modelling options as (name, value) pairs, in the study with which a site reads its table.
            They are no definitions, so neither the digest nor :meth:`to_dict` covers them.
        is_vertical: whether the parties hold different columns. Each then applies the definitions whose columns it holds.
    """

    cohort: tuple[Definition, ...] = ()
    variables: tuple[Definition, ...] = ()
    target: str = ""
    features: tuple[str, ...] = ()
    targets: tuple[str, ...] = field(default=(), kw_only=True)
    optional_columns: tuple[str, ...] = field(default=(), kw_only=True)
    embeddings: tuple[tuple[str, str], ...] = field(default=(), kw_only=True)
    embed_whole: bool = field(default=False, kw_only=True)
    options: tuple[tuple[str, Any], ...] = field(default=(), kw_only=True)
    is_vertical: bool = field(default=False, kw_only=True)

    def __bool__(self) -> bool:
        return any((self.cohort, self.variables, self.predicted, self.features, self.optional_columns, self.embeddings))

    @property
    def predicted(self) -> tuple[str, ...]:
        """The ``target`` or the ``targets``; empty if the study leaves the choice to each party's source."""
        return (self.target,) if self.target else self.targets

    def with_options(self, options: Mapping[str, Any]) -> Study:
        """Return the study with further modelling options. A ``target`` among them applies if the study has none."""
        merged = dict(self.options) | dict(options)

        # A vertical party's target is no definition that all parties share, so it stays an option.
        target = "" if self.is_vertical else str(merged.pop("target", ""))
        pairs = [(name, tuple(value) if isinstance(value, list) else value) for name, value in sorted(merged.items())]
        return replace(self, target=self.target if self.predicted else target, options=tuple(pairs))

    @property
    def digest(self) -> str:
        """The SHA-256, in hex, of the definitions in their order. It ignores how the SQL is spaced or capitalized."""
        criteria = [[criterion.name, criterion.expression.text] for criterion in self.cohort]
        variables = [[variable.name, variable.expression.text, variable.unit] for variable in self.variables]
        optional = [self.optional_columns] if self.optional_columns else []
        embedded: list[object] = [dict(self.embeddings)] if self.embeddings else []
        if self.embed_whole:
            embedded.append("whole")

        # A vertical cohort shows who is in it, so an approval of the same definitions for sums must not cover it.
        domain = "hansa.vertical-study/1" if self.is_vertical else "hansa.study/1"
        target = self.targets or self.target
        canonical = json.dumps([domain, criteria, variables, target, self.features, *optional, *embedded])
        return sha256(canonical.encode()).hexdigest()

    @property
    def columns(self) -> tuple[str, ...]:
        """The columns of a party's own table that any of the definitions reads, and the optional ones."""
        names = [name for criterion in self.cohort for name in criterion.expression.columns]
        names += [variable.name for variable in self.variables]
        names += self.predicted

        columns = self.trace_columns([*names, *self.features, *dict(self.embeddings)])
        keys = set(map(fold_name, columns))
        return (*columns, *(name for name in self.optional_columns if fold_name(name) not in keys))

    @property
    def only_embedded(self) -> tuple[str, ...]:
        """The embedded columns that no criterion or variable reads, so that nothing parses their cells."""
        parsed = set(map(fold_name, replace(self, features=(), embeddings=()).columns))
        return tuple(column for column, _ in self.embeddings if fold_name(column) not in parsed)

    def find_variable(self, name: str) -> Definition | None:
        """Return the variable that a name refers to, or None if it refers to a column of the table."""
        key = fold_name(name)
        return next((variable for variable in self.variables if fold_name(variable.name) == key), None)

    def replaces_target(self, source_target: str) -> bool:
        """Return whether the study predicts something other than the column that a source names as its target."""
        is_other_name = bool(self.target) and fold_name(self.target) != fold_name(source_target)
        return is_other_name or bool(self.targets) or self.find_variable(source_target) is not None

    def trace_columns(self, names: Iterable[str]) -> tuple[str, ...]:
        """Return the columns of a party's own table from which these columns and variables are computed."""
        _, columns = self._trace(names)
        return columns

    def trace_variables(self, names: Iterable[str]) -> tuple[Definition, ...]:
        """Return, in their order, the variables that are among ``names`` or that those depend on."""
        variables, _ = self._trace(names)
        return variables

    def _trace(self, names: Iterable[str]) -> tuple[tuple[Definition, ...], tuple[str, ...]]:
        """Go through the variables from last to first, and replace each one that is needed by the names that it reads."""
        needed = {fold_name(name): name for name in names}
        variables = []
        for variable in reversed(self.variables):
            if needed.pop(fold_name(variable.name), None) is not None:
                variables.append(variable)
                needed |= {fold_name(name): name for name in variable.expression.columns}

        return tuple(reversed(variables)), tuple(needed.values())

    def to_dict(self) -> dict[str, Any]:
        """Return the settings as plain data, without the empty ones. The inverse is :meth:`from_dict`."""
        settings = {
            "target": self.target,
            "targets": list(self.targets),
            "features": list(self.features),
            "optional_columns": list(self.optional_columns),
            "cohort": {criterion.name: criterion.written for criterion in self.cohort},
            "variables": {variable.name: variable.written for variable in self.variables},
            "embeddings": dict(self.embeddings),
            "embed_whole": self.embed_whole,
        }
        return {key: value for key, value in settings.items() if value}

    @staticmethod
    def from_dict(settings: Mapping[str, Any]) -> Study:
        """Parse a mapping with some of the keys of :data:`STUDY_KEYS`.

        >>> Study.from_dict({"cohort": {"adult": "age >= 18"}, "variables": {"age": "months / 12"}}).columns
        ('months',)

        Raises:
            ConfigError: a setting is invalid; the message lists every mistake.
        """
        for key in settings:
            if key not in STUDY_KEYS:
                raise ConfigError(f"a study has no setting '{key}'; {nearest(key, STUDY_KEYS)}")

        mistakes: list[str] = []
        study = parse_study(settings, lambda place, message: mistakes.append(f"[{place}] {message}"))
        if mistakes:
            raise ConfigError("\n".join(mistakes))
        return study


def parse_study(settings: Mapping[str, Any], note: Note) -> Study:
    """Return the study in a plan's top-level settings, and report each mistake to ``note``."""
    cohort = parse_definitions(settings.get("cohort", {}), "cohort", note, max_entries=MAX_CRITERIA)
    for criterion in cohort:
        if not isinstance(criterion.written, str):
            note(f"cohort.{criterion.name}", 'a criterion is a SQL condition in quotes, such as "age >= 18"')

    variables = parse_definitions(settings.get("variables", {}), "variables", note, max_entries=MAX_VARIABLES)
    _check_linked_names(variables, note)

    target = settings.get("target", "")
    if not isinstance(target, str):
        remedy = (
            "; for one output for each of several findings, write targets" if isinstance(target, list | tuple) else ""
        )
        note("target", f"expected the name of a column or variable, not {target!r}{remedy}")
        target = ""

    targets = _parse_targets(settings.get("targets", ()), target, note)
    features = _parse_features(settings.get("features", ()), target, note)
    embeddings = parse_embeddings(settings.get("embeddings", {}), note)
    embed_whole = parse_embed_whole(settings.get("embed_whole"), embeddings, note)
    study = Study(cohort, variables, target, features, targets=targets, embeddings=embeddings, embed_whole=embed_whole)
    _check_embedded_columns(study, note)
    _check_targets_are_no_features(study, note)
    return replace(study, optional_columns=_parse_optional_columns(settings.get("optional_columns", ()), study, note))


def _parse_targets(names: object, target: str, note: Note) -> tuple[str, ...]:
    if not isinstance(names, list | tuple) or not all(isinstance(name, str) and name.strip() for name in names):
        note("targets", 'expected a list of columns and variables, such as ["effusion", "mass"]')
        return ()

    if names and target:
        note("targets", "the plan also has a target; keep one of the two settings")
    elif len(names) == 1:
        note("targets", f"it lists a single name; write target = {json.dumps(names[0])}")
    elif len(names) > MAX_TARGETS:
        note("targets", f"it lists {len(names)} names; the limit is {MAX_TARGETS}")
    elif len(set(map(fold_name, names))) < len(names):
        note("targets", "a name occurs twice; list each target once")
    return tuple(names)


def _check_targets_are_no_features(study: Study, note: Note) -> None:
    """Report each feature that is one of the ``targets``, or the only column from which one of them is computed."""
    revealed: dict[str, str] = {}
    for target in study.targets:
        columns = study.trace_columns([target])
        if len(columns) == 1:
            revealed.setdefault(fold_name(columns[0]), target)
        revealed[fold_name(target)] = target

    for name in dict.fromkeys([*study.features, *dict(study.embeddings)]):
        if fold_name(name) in revealed:
            target = revealed[fold_name(name)]
            note("targets", f"'{name}' gives the target '{target}' away, so it cannot be a feature; remove it there")


def _check_embedded_columns(study: Study, note: Note) -> None:
    for column, _ in study.embeddings:
        place = f"embeddings.{column}"
        if study.find_variable(column) is not None:  # its author could make a node open any file
            note(place, "this is a variable, and only a stored column can be embedded")
        elif fold_name(column) == fold_name(study.target):
            note(place, "this is the target, so it cannot also be a feature")
        elif study.features and fold_name(column) not in map(fold_name, study.features):
            note(place, "features does not list this column; add it there")


def _parse_optional_columns(names: object, study: Study, note: Note) -> tuple[str, ...]:
    if not isinstance(names, list | tuple) or not all(isinstance(name, str) and name.strip() for name in names):
        note("optional_columns", 'expected a list of columns, such as ["lactate"]')
        return ()
    if len(names) > MAX_OPTIONAL_COLUMNS:
        note("optional_columns", f"it lists {len(names)} columns; the limit is {MAX_OPTIONAL_COLUMNS}")
        return ()

    linked_tables = {variable.link.table for variable in study.variables if variable.link}
    for name in names:
        if fold_name(name) in map(fold_name, dict(study.embeddings)):
            note("optional_columns", f"'{name}' is embedded, so every site must have it")
        if "." in name and fold_name(name).partition(".")[0] in linked_tables:
            note("optional_columns", f"'{name}' is in a linked table; only columns of the main table can be optional")
        if study.find_variable(name) is not None and fold_name(name) not in map(fold_name, study.columns):
            note("optional_columns", f"'{name}' is a variable; list the columns that it reads")
    return tuple({fold_name(name): name for name in names}.values())


def _check_linked_names(variables: Sequence[Definition], note: Note) -> None:
    """Report the names that would mean two things to a policy, or to a model that is given the linked variables."""
    prefixes = tuple(f"{variable.link.table}." for variable in variables if variable.link)
    read_earlier: set[str] = set()
    for variable in variables:
        name = fold_name(variable.name)
        if name.startswith(prefixes):
            note(f"variables.{variable.name}", "such a name stands for a column of the linked table; rename it")

        if variable.link is None:
            read_earlier.update(map(fold_name, variable.expression.columns))
        elif name in read_earlier:
            note(f"variables.{variable.name}", "an earlier variable reads this name; define it first, or rename it")


def _parse_features(features: object, target: str, note: Note) -> tuple[str, ...]:
    is_list = isinstance(features, Sequence) and not isinstance(features, str)
    if not isinstance(features, Sequence) or not is_list or not all(isinstance(name, str) for name in features):
        note("features", 'expected a list of columns and variables, such as ["age", "sex"]')
        return ()

    keys = [fold_name(name) for name in features]
    if len(set(keys)) < len(keys):
        note("features", "a name occurs twice; list each feature once")
    if target and fold_name(target) in keys:
        note("features", f"'{target}' is the target, so it cannot also be a feature")
    return tuple(features)
