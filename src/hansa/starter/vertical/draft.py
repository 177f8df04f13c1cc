"""The text of a vertical starter plan, and a summary of its choices.

Every party receives the plan, so it holds no value of any row but the name of the event, and names only the columns that need an option.
"""

from __future__ import annotations

import warnings
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, NamedTuple

from hansa.config.toml import inline, to_toml
from hansa.core.editions import LATEST_EDITION
from hansa.core.plurals import format_count
from hansa.core.privacy.threat_model import EACH_HOST, THE_GUEST
from hansa.core.table.spelling import fold
from hansa.data.option_values import parse_list
from hansa.errors import ConfigError, DataError, join_names
from hansa.plan import Plan
from hansa.plan.preparation import OUTCOME_OPTIONS
from hansa.plan.role_options import COLUMN_LISTS, list_option_columns
from hansa.privacy.statement import statement
from hansa.starter.choices import CONSTANT, Choice
from hansa.starter.data_table import Located
from hansa.starter.event import Event, choose_event
from hansa.starter.inputs import Inputs, choose_inputs
from hansa.starter.names import name_after
from hansa.starter.site_columns import SiteColumn
from hansa.starter.task import choose_task, find_stated_task
from hansa.starter.vertical.matching import DEFAULT_RULE, MIN_SHARED, Identifier, Match, match_tables
from hansa.starter.vertical.tables import PartyTable

_FEW_SHARED: Final = 500
"""With fewer shared rows, under a hundred are held out, and an AUC is uncertain by about 0.1."""
_RULE_NOTES: Final = {DEFAULT_RULE: "", "number": ", without leading zeros", "digits": ", by the digits alone"}


class PartyDraft(NamedTuple):
    """A party's table, what becomes of its columns, and the modelling options of its source."""

    table: PartyTable
    inputs: Inputs
    options: Mapping[str, str]


@dataclass(frozen=True)
class VerticalDraft:
    """A vertical starter plan.

    Args:
        target, task: the guest's column to predict, and whether it holds classes.
        parties: the guest, and then the hosts.
        match: how their rows are matched.
        folder: the folder of the plan's file.
        event: the class that the guest's source names as its ``positive_class``, if the plan chose it.
    """

    target: SiteColumn
    task: str
    parties: Sequence[PartyDraft]
    match: Match
    folder: Path
    event: Event | None = None

    method = "vertical boosted trees (SecureBoost)"

    @property
    def nodes(self) -> list[str]:
        """The guest's node, and then those of the hosts."""
        return [party.table.node for party in self.parties]

    @property
    def data(self) -> dict[str, str]:
        """Each party's source, by its node."""
        return {table.node: table.file.to_source(options, self.folder) for table, _, options in self.parties}

    @property
    def preparation(self) -> dict[str, list[str]]:
        """The columns whose names have a comma, which a source's list cannot hold."""
        lists: dict[str, list[str]] = {}
        for party in self.parties:
            for name, choice in party.inputs.choices.items():
                if "," in name and choice.action in COLUMN_LISTS:
                    lists.setdefault(choice.action, []).append(name)
        return lists

    def to_json(self) -> dict[str, Any]:
        """Return the main choices as plain data."""
        return {
            "target": self.target.name,
            "features": [name for party in self.parties for name in party.inputs.features],
            "preparation": {"task": self.task, **self.preparation},
            "guest": self.nodes[0],
            "sources": self.data,
            "shared_rows": len(self.match.rows),
        }

    def to_toml(self) -> str:
        """Return the plan's text."""
        purpose = f"Train a model that predicts {self.target.name[:200]}."
        head = to_toml({"defaults": LATEST_EDITION, "name": name_after(self.target.name), "purpose": purpose})

        guest, *hosts = self.nodes
        sources = "[data.roles]              # the files are for hansa simulate; the nodes apply the options too\n"
        sources += f"guest = {inline(self.data[guest])}\n"
        sources += "".join(f"host.{host} = {inline(self.data[host])}\n" for host in hosts)

        placement = "[deployment.roles]        # for hansa submit; a host's source above has the name of its node\n"
        placement += f"guest = {inline({'nodes': [guest]})}\n"
        placement += f"host = {inline({'nodes': hosts})}\n"

        comparison = "[simulation]\nbaselines = true          # also train the guest alone, to see what the hosts add\n"

        blocks = [head, self._format_protocol(), sources, placement, comparison]
        variables = {name: sql for party in self.parties for name, sql in party.inputs.variables.items()}
        if variables:
            blocks.append(to_toml({"variables": variables}))
        if self.preparation:
            blocks.append(to_toml({"preparation": self.preparation}))
        return "\n".join(blocks)

    def _format_protocol(self) -> str:
        lines = [
            "[protocol]",
            'name = "secureboost"      # for a linear model: "mpc_regression"; for an MLP: "split_learning"',
        ]

        align: dict[str, Any] = {}
        key = [self.match.rule] * len(self.match.identifiers[0].columns)
        if key != [DEFAULT_RULE]:
            align["key"] = key
        if any(identifier.count_duplicates(self.match.rule) for identifier in self.match.identifiers):
            align["duplicates"] = "first"
        if align:
            lines.append(f"align = {inline(align)}")
        return "\n".join(lines) + "\n"

    def summarize(self) -> list[str]:
        """Return one line for each thing that was read or chosen."""
        shared = len(self.match.rows)
        features = sum(len(party.inputs.features) for party in self.parties)
        key = self.match.describe() + _RULE_NOTES[self.match.rule]
        lines = [
            f"Matched {len(self.parties)} tables on {key}: {format_count(shared, 'row')} in common",
            f"Predicts {self.target.name} ({self.task}) from {format_count(features, 'column')}",
        ]
        if self.event is not None:
            lines.append(self.event.summarize("in the guest's source"))

        for table, inputs, _ in self.parties:
            role = "Host" if table.target is None else "Guest"
            columns = format_count(len(inputs.features), "column")
            lines.append(
                f"{role} {table.node}: {columns}; {shared / table.rows:.0%} of its {table.rows:,} rows are shared"
            )
            lines += [f"  {line}" for line in inputs.summarize()]
        return lines

    def describe_exposure(self, plan: Plan) -> list[str]:
        """Return what each party can learn, as the plan's protocol declares it."""
        guest, *hosts = self.nodes
        subjects = {THE_GUEST: guest, EACH_HOST: join_names(hosts)}

        sentences = []
        for clause in statement(plan, len(self.parties)).exposure:
            subject = next(filter(clause.startswith, subjects), None)
            named = clause if subject is None else f"{subject} ({subjects[subject]}){clause.removeprefix(subject)}"
            sentences.append(f"{named[:1].upper()}{named[1:]}.")
        return sentences


def draft_vertical(
    tables: Sequence[PartyTable], folder: Path, *, private: bool, codebook: Mapping[str, Any], text: Sequence[str]
) -> VerticalDraft:
    """Draft a plan that is to be written into ``folder``. The guest's table comes first.

    Raises:
        ConfigError: the tables cannot be matched or trained on, or an argument needs a horizontal plan.
    """
    (target,) = (table.target for table in tables if table.target is not None)
    match = match_tables(tables, target.name)
    if private:
        raise ConfigError(
            "these tables need a vertical plan, whose parties learn who is shared, so it cannot protect a whole person as"
            " --private promises; omit --private. For differential privacy of class labels alone, then add"
            " label_epsilon = 3 under [protocol]"
        )
    if text or codebook:
        option = "--text" if text else "codebook"
        raise ConfigError(f"these tables need a vertical plan, but {option} serves only horizontal ones; omit it")

    task = find_stated_task(tables[0].file.modelling) or choose_task(target)
    _check_overlap(match, target)
    guest, *hosts = (_draft_party(identifier, tables, task) for identifier in match.identifiers)

    has_open_classes = task == "classification" and not guest.options.keys() & {"threshold", "positive_class"}
    event = choose_event(target) if has_open_classes else None
    if event is not None:
        guest = guest._replace(options={**guest.options, "positive_class": event.name})

    return VerticalDraft(target, task, [guest, *hosts], match, folder, event)


def _check_overlap(match: Match, target: SiteColumn) -> None:
    """Check that the shared rows can be trained on, and warn of the rows that the match leaves out."""
    shared = len(match.rows)
    if shared < MIN_SHARED:
        examples = [f"{key.cells[:1].tolist()[0]!r} in {key.table.file.path}" for key in match.identifiers]
        raise DataError(
            f"only one table has '{target.name}', and the tables share {format_count(shared, 'ID')} in"
            f" '{match.describe()}', but a vertical plan needs at least {MIN_SHARED}; check that they hold the same"
            f" people, and write their IDs alike ({', '.join(examples)})"
        )

    outcomes = set(target.parts[0].take(match.rows[:, 0]).to_list()) - {None}
    if len(outcomes) < 2:
        raise DataError(
            f"target '{target.name}' has fewer than two values in the {shared:,} shared rows; choose another"
        )

    if shared < _FEW_SHARED:
        warnings.warn(
            f"only {shared} rows are shared, so the joint model's score will be uncertain, and it reveals more of each",
            stacklevel=2,
        )

    for identifier in match.identifiers:
        duplicates = identifier.count_duplicates(match.rule)
        if duplicates:
            warnings.warn(
                f"'{identifier.name}' repeats in {identifier.table.file.path}, so the plan keeps the first row of each ID"
                f" and leaves out {format_count(duplicates, 'row')}; to use them, combine each ID's rows into one",
                stacklevel=2,
            )


def _draft_party(identifier: Identifier, tables: Sequence[PartyTable], task: str) -> PartyDraft:
    """Choose a party's features as for the only site of a horizontal plan."""
    table = identifier.table
    elsewhere = {name for other in tables if other is not table for name in other.columns}
    stated = _select_stated_options(table, elsewhere)
    columns = table.read_features([*parse_list(identifier.name), *parse_list(stated.get("person", ""))])

    # Only one party can choose the test rows. That is the guest, unless the user has named another.
    is_split_stated = any(other.file.modelling.keys() & {"split_by", "person"} for other in tables)
    fixed = {"split_by": "random"} if table.target is None or is_split_stated else {}
    located = Located({table.node: table.file.path}, {}, fixed | stated)
    outcome = table.target or identifier.columns[0]
    inputs = choose_inputs(
        columns, outcome, located, private=False, described=(), text=(), is_vertical=True, foreign=elsewhere
    )

    for name, choice in inputs.choices.items():
        if choice.codes:  # listing the frequent ones would show them to the other companies
            inputs.choices[name] = Choice("drop", "too many codes; to use them, group them in the file")
        elif choice == CONSTANT:
            inputs.choices[name] = Choice("drop", "constant")

    if table.target is None and not inputs.features:
        raise DataError(". ".join([f"{table.file.path} has no column to predict from", *inputs.summarize()]))

    options = {**stated, "ids": identifier.name}
    if table.target is not None:
        options |= {"target": table.target.name, "task": task}
    if inputs.split_by != "random":
        options["split_by"] = inputs.split_by
    for option in COLUMN_LISTS:
        options[option] = ",".join(name for name in inputs.preparation.get(option, ()) if "," not in name)
    return PartyDraft(table, inputs, {option: value for option, value in options.items() if value})


def _select_stated_options(table: PartyTable, elsewhere: set[str]) -> dict[str, str]:
    """Return the user's options that concern a table. Those of a pattern, such as ``*.csv?drop=note``, reach all."""
    foreign = elsewhere - table.columns.keys() if table.file.shares_options else set()

    stated = {}
    for option, value in table.file.modelling.items():
        if table.target is None and option in ("target", *OUTCOME_OPTIONS):
            continue

        if option in COLUMN_LISTS:
            stated[option] = ",".join(name for name in parse_list(value) if fold(name) not in foreign)
        elif foreign.isdisjoint(map(fold, list_option_columns(option, value))):
            stated[option] = value
    return stated
