"""The text of a vertical starter plan, and a summary of its choices.

Every party receives the plan, so it holds the names of columns, but no value of any row apart from the name of the event.
"""

from __future__ import annotations

import warnings
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np

from hansa.config.toml import inline, to_toml
from hansa.core.plurals import format_count
from hansa.core.privacy.threat_model import EACH_HOST, THE_GUEST
from hansa.core.table.spelling import fold
from hansa.data.option_values import parse_list
from hansa.data.readers.categorical_columns import sort_categories
from hansa.data.readers.detection.key_evidence import MIN_EVIDENCE
from hansa.errors import ConfigError, DataError, join_names
from hansa.plan import Plan
from hansa.plan.bad_class import UNDECIDED
from hansa.plan.preparation import OUTCOME_OPTIONS
from hansa.plan.role_options import COLUMN_LISTS, list_option_columns
from hansa.privacy.statement import statement
from hansa.starter.choices import CONSTANT, Choice
from hansa.starter.data_table import Located
from hansa.starter.event import Event, choose_event, count_classes
from hansa.starter.guesses import Guess
from hansa.starter.inputs import Inputs, choose_inputs
from hansa.starter.names import name_after
from hansa.starter.site_columns import SiteColumn
from hansa.starter.task import choose_task, find_stated_task, list_task_guesses
from hansa.starter.vertical.bad_class import choose_bad_class
from hansa.starter.vertical.matching import DEFAULT_RULE, MIN_SHARED, Identifier, Match, match_tables
from hansa.starter.vertical.outlines import HostColumns, choose_ids
from hansa.starter.vertical.tables import Outline, PartyTable

_FEW_SHARED: Final = 500
"""With fewer shared rows, under a hundred are held out, and an AUC is uncertain by about 0.1."""
_RULE_NOTES: Final = {DEFAULT_RULE: "", "number": ", without leading zeros", "digits": ", by the digits alone"}
_MAX_LISTED_FEATURES: Final = 100
_BANDS: Final = {"classification": 8, "regression": 16}
"""A number is predicted far more precisely than a class, so coarse bands would show in its error."""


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
        parties: the guest, and then the hosts whose rows are known.
        match: how their rows are matched; only the guest's identifier if no host's rows are known.
        folder: the folder of the plan's file.
        event: the class that the guest's source names as its ``positive_class``, if the plan chose it.
        outlined: the hosts of which only the columns are known.
        is_linear: whether the plan trains a regression on bands, and not trees.
        bad_class: the class that lowers a scorecard's score; blank if the user must choose, and None if the plan names none.
    """

    target: SiteColumn
    task: str
    parties: Sequence[PartyDraft]
    match: Match
    folder: Path
    event: Event | None = None
    outlined: Sequence[HostColumns] = ()
    is_linear: bool = True
    bad_class: str | None = None

    @property
    def classes(self) -> list[str]:
        """The target's classes, in sorted order."""
        return list(sort_categories(count_classes(self.target)))

    def with_event(self, event: Event) -> VerticalDraft:
        """Return the draft in which the guest's source names this event as its ``positive_class``."""
        guest, *hosts = self.parties
        guest = guest._replace(options={**guest.options, "positive_class": event.name})
        return replace(self, parties=[guest, *hosts], event=event)

    def with_bad_class(self, name: str, reason: str) -> VerticalDraft:
        """Return the draft in which a class lowers the score. It is the event too, unless the user has named that."""
        draft = self if "positive_class" in self.parties[0].options else self.with_event(Event(name, reason))
        return replace(draft, bad_class=name)

    def warn_of_open_choice(self) -> None:
        """Warn if the plan cannot run until the user has chosen the bad class."""
        if self.bad_class != UNDECIDED:
            return

        choices = " or ".join(f"bad_class = {inline(name)}" for name in self.classes)
        warnings.warn(
            f"the data do not tell which class of '{self.target.name}' is bad, and should lower the score. The plan does"
            f" not run until you write {choices} into its scorecard",
            stacklevel=3,
        )

    @property
    def has_rows(self) -> bool:
        """Whether the plan names tables on which it can be simulated."""
        return not self.outlined

    @property
    def is_scorecard(self) -> bool:
        """Whether the model gives points, which needs two classes."""
        has_two_classes = len(count_classes(self.target)) == 2 or "threshold" in self.parties[0].options
        return self.is_linear and self.task == "classification" and has_two_classes

    @property
    def needs_dealer(self) -> bool:
        """Whether the parties cannot make their own triples, which only two without row weights can."""
        return len(self.nodes) > 2 or "weight" in self.parties[0].options

    @property
    def method(self) -> str:
        """What the plan trains, and how."""
        if not self.is_linear:
            return "vertical boosted trees (SecureBoost)"

        model = "a scorecard" if self.is_scorecard else "an additive model"
        return f"{model} on secret shares, {'with the hub as' if self.needs_dealer else 'without a'} dealer"

    @property
    def nodes(self) -> list[str]:
        """The guest's node, and then those of the hosts."""
        return [*(party.table.node for party in self.parties), *(host.outline.node for host in self.outlined)]

    @property
    def data(self) -> dict[str, str]:
        """Each party's source, by its node."""
        sources = {table.node: str(table.file.to_source(options, self.folder)) for table, _, options in self.parties}
        return sources | {
            host.outline.node: str(host.outline.file.to_source(host.options, self.folder)) for host in self.outlined
        }

    @property
    def guesses(self) -> list[Guess]:
        """The choices that the data could not decide, each with the table that it concerns."""
        guest = self.parties[0].table
        guesses = [] if find_stated_task(guest.file.modelling) else list_task_guesses(self.target, self.task)
        guesses = [guess._replace(file=guest.file.path) for guess in guesses]
        for table, inputs, _ in self.parties:
            guesses += [guess._replace(file=table.file.path) for guess in inputs.guesses]
        return guesses

    @property
    def features(self) -> list[str]:
        """The features of all parties."""
        known = [name for party in self.parties for name in party.inputs.features]
        return [*known, *(name for host in self.outlined for name in host.features)]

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
            "features": self.features,
            "preparation": {"task": self.task, **self.preparation},
            "guest": self.nodes[0],
            "sources": self.data,
            "shared_rows": None if self.outlined else len(self.match.rows),
            **({} if self.bad_class is None else {"bad_class": self.bad_class}),
        }

    def to_toml(self) -> str:
        """Return the plan's text."""
        purpose = f"Train a model that predicts {self.target.name[:200]}."
        head = to_toml({"name": name_after(self.target.name), "purpose": purpose})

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
        lines = ["[protocol]", *(self._list_regression_settings() if self.is_linear else ['name = "secureboost"'])]

        key = [self.match.rule] * len(self.match.identifiers[0].columns)
        if key != [DEFAULT_RULE]:
            lines.append(f"align = {inline({'key': key})}")
        return "\n".join(lines) + "\n"

    def _list_regression_settings(self) -> list[str]:
        lines = ['name = "mpc_regression"   # for boosted trees, which reveal more: hansa init --model trees']
        if not self.needs_dealer:
            lines.append('encryption = "112-bit"    # the two parties need no dealer')
        lines.append(f"{f'bands = {_BANDS[self.task]}':<25} # each party cuts its own numbers at their quantiles")

        if self.is_scorecard:
            scale: dict[str, Any] = {"points": 600, "odds": 50, "pdo": 20}
            if self.bad_class is not None:
                scale["bad_class"] = self.bad_class
            if self.bad_class == UNDECIDED:
                lines.append(f"# Fill in bad_class, the class of {inline(self.target.name)} that lowers the score.")
            lines.append(f"scorecard = {inline(scale)}")
        return lines

    def summarize(self) -> list[str]:
        """Return one line for each thing that was read or chosen."""
        shared = len(self.match.rows)
        key = self.match.describe() + _RULE_NOTES[self.match.rule]
        matching = f"Matched {len(self.parties)} tables on {key}: {format_count(shared, 'row')} in common"
        lines = [
            f"The nodes will match their rows on {key}" if self.outlined else matching,
            f"Predicts {self.target.name} ({self.task}) from {format_count(len(self.features), 'column')}",
        ]
        if self.event is not None:
            lines.append(self.event.summarize("in the guest's source"))
        if self.bad_class:
            lines.append(
                f"A low score means a high risk of {self.bad_class} (to change that, edit bad_class in the plan)"
            )

        for table, inputs, _ in self.parties:
            role = "Host" if table.target is None else "Guest"
            columns = format_count(len(inputs.features), "column")
            rows = self._count_shared_rows(table) / table.rows
            overlap = "" if self.outlined else f"; {rows:.0%} of its {table.rows:,} rows are shared"
            lines.append(f"{role} {table.node}: {columns}{overlap}")
            lines += [f"  {line}" for line in inputs.summarize()]

        return lines + [f"Host {host.outline.node}: {join_names(host.features)}" for host in self.outlined]

    def _count_shared_rows(self, table: PartyTable) -> int:
        """Return the number of a table's rows whose ID all parties have, including those that repeat one."""
        index = next(index for index, identifier in enumerate(self.match.identifiers) if identifier.table is table)
        ids = self.match.identifiers[index].normalize(self.match.rule)
        shared = {ids[row] for row in self.match.rows[:, index].tolist()}
        return sum(key in shared for key in ids)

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
    tables: Sequence[PartyTable],
    outlines: Sequence[Outline],
    folder: Path,
    *,
    private: bool,
    codebook: Mapping[str, Any],
    text: Sequence[str],
    model: str,
) -> VerticalDraft:
    """Draft a plan that is to be written into ``folder``. The guest's table comes first.

    Raises:
        ConfigError: the tables cannot be matched or trained on, or an argument needs a horizontal plan.
    """
    (target,) = (table.target for table in tables if table.target is not None)
    match, outlined = _match_parties(tables, outlines, target.name)
    tables = [identifier.table for identifier in match.identifiers]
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
    if not outlined:
        _check_overlap(match, target)
    guest, *hosts = (_draft_party(identifier, tables, task) for identifier in match.identifiers)

    needs_trees = bool(guest.options.keys() & {"event", "exposure"})
    if model == "linear" and needs_trees:
        raise ConfigError("only boosted trees fit survival times and rates here; omit --model linear")

    is_linear = model != "trees" and not needs_trees
    draft = VerticalDraft(target, task, [guest, *hosts], match, folder, outlined=outlined, is_linear=is_linear)
    return _choose_classes(draft)


def _choose_classes(draft: VerticalDraft) -> VerticalDraft:
    """Return the draft with its event and, for a scorecard, its bad class, if the target has two classes."""
    options = draft.parties[0].options
    has_classes = draft.task == "classification" and "threshold" not in options
    event = choose_event(draft.target) if has_classes else None
    if event is None:
        return draft

    stated_event = options.get("positive_class", "")
    if not draft.is_linear:
        return draft if stated_event else draft.with_event(event)

    bad_class = choose_bad_class(count_classes(draft.target), stated_event)
    if bad_class is None:
        return replace(draft, bad_class=UNDECIDED)
    return draft.with_bad_class(bad_class, event.reason if bad_class == event.name else "the class that means true")


def _match_parties(
    tables: Sequence[PartyTable], outlines: Sequence[Outline], target: str
) -> tuple[Match, list[HostColumns]]:
    """Match the tables' rows. If some host has none to match, return only the guest's identifier, and the hosts' columns."""
    guest, *hosts = tables
    if not outlines:
        are_ids_stated = all(table.file.modelling.get("ids") for table in tables)
        has_few_rows = any(host.rows < MIN_EVIDENCE for host in hosts)
        match = None if has_few_rows else match_tables(tables, target)
        if match is not None and (len(match.rows) or not are_ids_stated):
            return match, []

        warnings.warn("the tables share too few IDs, so only the names of the hosts' columns are used", stacklevel=2)

    guest_ids, outlined = choose_ids(guest, [*(host.to_outline() for host in hosts), *outlines])
    identifier = Identifier(guest, [guest.columns[fold(name)] for name in guest_ids])
    return Match([identifier], DEFAULT_RULE, np.zeros((0, 1), np.int64)), outlined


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
            f"only {shared} rows are shared, so the joint model's score will be uncertain, and the model reveals more"
            " about each person",
            stacklevel=2,
        )

    for identifier in match.identifiers[1:]:
        duplicates = identifier.count_duplicates(match.rule)
        if duplicates:
            raise DataError(
                f"'{identifier.name}' repeats in {format_count(duplicates, 'row')} of {identifier.table.file.path}, but only"
                " the table with the target may have several rows for an ID; combine each ID's rows into one"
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
    located = Located({table.node: table.file.path}, {}, fixed | stated, {table.node: table.file.path.parent})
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

    # With a list, a column that the party's real table has beyond these does not become a feature.
    kept = [name for name, choice in inputs.choices.items() if choice.action != "drop"]
    if 0 < len(kept) <= _MAX_LISTED_FEATURES and not any("," in name for name in inputs.choices):
        options |= {"drop": "", "features": stated.get("features") or ",".join(kept)}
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
