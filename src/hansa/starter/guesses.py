"""The choices of a starter plan that the data cannot decide, and how the user reverses each.

Values cannot tell a shop from a patient, or a grade from a count. The starter therefore makes the cautious choice and states
it. An option of the tables' source reverses it, so an answer at the terminal and a second command have the same effect.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlencode

from hansa._installation import join_command
from hansa.config.source_strings import Source
from hansa.plan.role_options import COLUMN_LISTS


class Guess(NamedTuple):
    """A choice that may be wrong.

    Args:
        statement: what the plan assumes, as a clause.
        alternative: what may be true instead, as a clause that follows "if".
        option, value: the source's option that reverses the choice.
        file: in a vertical plan, the table that the choice concerns.
    """

    statement: str
    alternative: str
    option: str
    value: str
    file: Path | None = None

    def reverse(self, tables: Sequence[str]) -> list[str]:
        """Return the arguments of ``--data`` with the option that reverses this choice."""
        index = self._find_argument(tables)
        source = Source.parse_argument(tables[index])
        options = source.options_with_blanks

        value = self.value
        if self.option in COLUMN_LISTS and options.get(self.option):
            value = f"{options[self.option]},{value}"

        new_query = urlencode({**options, self.option: value}, safe=",:/ ")
        return [*tables[:index], source.rewrite_query(new_query), *tables[index + 1 :]]

    def summarize(self, tables: Sequence[str]) -> str:
        """Return the line that states the choice, given the arguments of ``--data``."""
        index = self._find_argument(tables)
        argument = join_command([self.reverse(tables)[index]])

        remedy = f"use --data {argument}"
        if len(tables) > 1:
            remedy = f"write {argument} in place of {join_command([tables[index]])}"
        return f"Guess: {self.statement}. If {self.alternative}, {remedy}"

    def _find_argument(self, tables: Sequence[str]) -> int:
        """Return the position of the argument that names the table. Otherwise, the options of the first one apply to it."""
        for index, table in enumerate(tables):
            if self.file == Path(Source.parse_argument(table).location):
                return index
        return 0


def guess_person(column: str) -> Guess:
    """Return the guess that a column identifies people who have several rows."""
    return Guess(f"{column} identifies a person", "it names a shop, a machine or the like", "encode", column)


def guess_no_person(column: str) -> Guess:
    """Return the guess that a column of repeated keys is an ordinary feature."""
    return Guess(f"{column} does not identify a person", "it does", "split_by", f"group:{column}")


def guess_site(column: str) -> Guess:
    """Return the guess that a column which is constant in the only table names that table's site."""
    return Guess(f"{column} names the site", "it varies within the other sites", "encode", column)


def guess_forecast() -> Guess:
    """Return the guess that the order of the rows in time matters."""
    return Guess("the model is meant for later rows", "it is meant for others of the same period", "split_by", "random")


def guess_findings(target: str) -> Guess:
    """Return the guess that a target's cells are lists."""
    return Guess(f"a cell of {target} lists several findings", "each combination is a class", "task", "classification")


def guess_amount(target: str) -> Guess:
    """Return the guess that a few distinct integers are counts, because the sites could not name them all as classes."""
    statement = f"{target} holds counts or amounts, since some of its values are too rare to be classes"
    return Guess(statement, "they are categories all the same", "encode", target)


def guess_task(target: str, task: str) -> Guess:
    """Return the guess that a few distinct integers call for this task."""
    if task == "classification":
        return Guess(f"{target} holds classes", "its values are counts or amounts", "task", "regression")
    return Guess(f"{target} holds counts or amounts", "its values are classes", "task", "classification")
