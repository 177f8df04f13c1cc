"""Finds the definitions of a study that give NULL, or never match, because of what a table holds."""

from __future__ import annotations

from collections.abc import Sequence

from hansa.core import expressions
from hansa.core.study.definitions import Definition
from hansa.core.study.selection import add_variables, make_column_reader, offers_columns
from hansa.core.study.study import Study
from hansa.core.study.unlisted import count_unlisted, describe_counts
from hansa.core.table import Table


def find_study_problems(study: Study, table: Table, *, query_criteria: Sequence[Definition] = ()) -> list[str]:
    """Return a sentence for each problem. They quote values, so they are only for someone who may see the table.

    Args:
        study: the study.
        table: a source's table, without the study's variables.
        query_criteria: the queries' ``where``. One that reads a model's predictions cannot be checked before the run.

    Raises:
        DataError: a definition reads a column that the table lacks, or that cannot be parsed.
    """
    sentences = []
    for variable in study.variables:
        if variable.link:
            from hansa.core.study.link_evaluation import find_link_problems  # few plans need it

            table = add_variables([variable], table)
            problems = find_link_problems(variable.link, table)
            sentences += [f"the variable '{variable.name}': {problem}" for problem in problems]
            continue

        read_column = make_column_reader(variable, "variable", table)
        unlisted = count_unlisted(variable, read_column)
        if unlisted:
            sentences.append(
                f"the variable '{variable.name}' is missing for {describe_counts(unlisted)}, which its recoding does not"
                " list; add them to recode, or set a default"
            )
        if not variable.recoded:
            problems = expressions.find_problems(variable.expression, read_column)
            sentences += [f"the variable '{variable.name}': {problem}" for problem in problems]

        table = add_variables([variable], table)

    applicable = [criterion for criterion in query_criteria if offers_columns(table, criterion)]
    for criterion in (*study.cohort, *applicable):
        read_column = make_column_reader(criterion, "criterion", table)
        problems = expressions.find_problems(criterion.expression, read_column, is_condition=True)
        sentences += [f"the criterion '{criterion.name}': {problem}" for problem in problems]

    return sentences
