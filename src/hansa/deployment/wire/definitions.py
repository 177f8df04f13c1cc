"""A plan's *definitions* as a node handles them: its cohort, its variables, and its target and features.

The node's own process evaluates no expression. It gets :class:`Definitions` with a plan's summary, and
:class:`DefinitionFindings` from the worker that reviews the data.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from hashlib import sha256
from typing import Final, Literal, final

import msgspec

from hansa.core.expressions import Expression
from hansa.core.study import Study

NOT_APPLIED: Final = -1
"""The entry of :attr:`DefinitionFindings.rows` for a definition that reads another vertical party's columns, or
for a selection that reads a model's predictions."""


@final
class Definition(msgspec.Struct, frozen=True):
    """A criterion of the cohort, a variable, a query's ``where`` (a *selection*), or what a regression's formula computes.

    Args:
        kind, name: what it is, and its name in the plan.
        text: its expression in canonical form.
        columns: the stored columns that it reads, directly or through variables.
    """

    kind: Literal["criterion", "variable", "selection", "formula", "option"]
    name: str
    text: str
    columns: tuple[str, ...]


@final
class EncodedDefinitions(msgspec.Struct, frozen=True):
    """What the query history stores of :class:`Definitions`: enough to evaluate them again, and nothing about rows."""

    digest: str
    encoded: str

    @property
    def has_optional_columns(self) -> bool:
        """Whether the plan let sites lack a column. JSON escapes the quotes within a text, so only the key matches."""
        return '"optional_columns": [' in self.encoded


@final
class Definitions(msgspec.Struct, frozen=True):
    """All definitions of a plan.

    Args:
        digest: identifies them, whatever else the plan says.
        items: the criteria in the order in which they apply, then the variables, the selections, and the formulas' expressions.
        target, features: those that the plan chooses for training; empty if it leaves them to each node's binding.
        columns: all stored columns that the definitions read.
        encoded: the criteria and variables in a form from which a worker can evaluate them again.
    """

    digest: str
    items: tuple[Definition, ...]
    target: str = ""
    features: tuple[str, ...] = ()
    columns: tuple[str, ...] = ()
    encoded: str = ""

    @property
    def targets(self) -> list[str]:
        """The findings of a multi-label classification."""
        return list(json.loads(self.encoded or "{}").get("targets", ()))

    @property
    def optional_columns(self) -> list[str]:
        """The columns that a site may lack."""
        return list(json.loads(self.encoded or "{}").get("optional_columns", ()))

    @property
    def embeddings(self) -> dict[str, str]:
        """The pinned backbone of each embedded column."""
        return dict(json.loads(self.encoded or "{}").get("embeddings", {}))

    def to_history(self) -> EncodedDefinitions:
        """Return the definitions as the query history stores them."""
        return EncodedDefinitions(self.digest, self.encoded)

    def list_lines(self) -> list[str]:
        """Return a line for each definition. The lines quote the submitter, and are not escaped.

        >>> Definitions("00ff", (Definition("criterion", "adults", "age >= 18", ("age",)),), "ill").list_lines()
        ['criterion adults: age >= 18', 'target: ill']
        """
        lines = [f"{item.kind} {item.name}: {item.text}" for item in self.items]
        if self.target:
            lines.append(f"target: {self.target}")
        if self.targets:
            lines.append(f"targets: {', '.join(self.targets)}")
        if self.features:
            lines.append(f"features: {', '.join(self.features)}")
        if self.optional_columns:
            lines.append(f"optional columns: {', '.join(self.optional_columns)}")
        lines += [f"embedding {column}: {backbone}" for column, backbone in self.embeddings.items()]
        return lines


def summarize_study(
    study: Study,
    formula_expressions: Mapping[str, Sequence[str]] | None = None,
    *,
    conditions: Sequence[Expression] = (),
) -> Definitions:
    """Return the definitions of a plan's study, and of the expressions in its formulas, each given with its columns.

    ``conditions`` are the settings ``where`` of its queries.

    >>> study = Study.from_dict({"cohort": {"adults": "age>=18"}, "variables": {"age": "months / 12"}})
    >>> summarize_study(study).items[0]
    Definition(kind='criterion', name='adults', text='age >= 18', columns=('months',))
    """
    items = []
    for criterion in study.cohort:
        columns = study.trace_columns(criterion.expression.columns)
        items.append(Definition("criterion", criterion.name, criterion.expression.text, columns))
    for variable in study.variables:
        columns = study.trace_columns([variable.name])
        items.append(Definition("variable", variable.name, variable.expression.text, columns))

    digest = study.digest
    for number, condition in enumerate(conditions, start=1):
        items.append(Definition("selection", f"where {number}", condition.text, study.trace_columns(condition.columns)))
        digest = sha256(json.dumps([digest, {"where": condition.text}]).encode()).hexdigest()

    # Arithmetic in a formula can single out a row just as a variable can, so the same approval covers both.
    if formula_expressions:
        for number, text in enumerate(sorted(formula_expressions), start=1):
            items.append(Definition("formula", f"term {number}", text, study.trace_columns(formula_expressions[text])))
        digest = sha256(json.dumps([digest, *sorted(formula_expressions)]).encode()).hexdigest()

    return Definitions(
        digest=digest,
        items=tuple(items),
        target=study.target,
        features=study.features,
        columns=study.columns,
        encoded=json.dumps(study.to_dict()),
    )


@final
class Concern(msgspec.Struct, frozen=True):
    """One cause for which a query's rows differ from those of earlier queries in a few of this site's people.

    Args:
        key: the keys of these differences, separated by spaces.
        text: what subtracting the answers could reveal, and why.
    """

    key: str
    text: str


@final
class DefinitionFindings(msgspec.Struct, frozen=True):
    """What a plan's definitions do to a site's rows. Only the node's owner may see it.

    Args:
        rows_read: the site's rows before any criterion.
        rows: for each criterion and variable in :attr:`Definitions.items`, the rows that remain after the criterion, or the cohort's rows in which
            the variable has a value. Then, for each selection, the cohort's rows that meet it.
        concerns: how the rows nearly equal those of earlier queries.
        problems: the values that an expression silently turns into NULL, or never matches.
    """

    rows_read: int
    rows: tuple[int, ...]
    concerns: tuple[Concern, ...] = ()
    problems: tuple[str, ...] = ()


@final
class DefinitionApproval(msgspec.Struct, frozen=True):
    """An owner's approval of definitions for a dataset.

    Args:
        data: the dataset's name.
        definitions: what was approved.
        run: the run with which the owner saw them.
        by, time: who approved them, and when, in POSIX seconds.
        concerns: the keys of the concerns that the owner was shown.
    """

    data: str
    definitions: Definitions
    run: str
    by: str
    time: float
    concerns: tuple[str, ...] = ()
