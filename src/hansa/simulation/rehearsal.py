"""A rehearsal: a simulation whose sites follow the rules of a node, and which ends by naming what those rules cost."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from pkgutil import resolve_name
from typing import Any, Final, Protocol, final

from hansa.artifacts.records import RoundRecord
from hansa.config import schema
from hansa.config.built_in_entries import OFFLINE_NODE
from hansa.core.disclosure import OutputChecker
from hansa.core.disclosure.checker import NEW_NODE_CHECKER
from hansa.core.round_notes import RoundNote, Topic
from hansa.core.study.definitions import fold_name
from hansa.data import FederatedData
from hansa.errors import ConfigError, PolicyRefused, join_names
from hansa.monitoring.notes import get_form
from hansa.plan import Plan
from hansa.plan.deadlines import find_deadline, has_default_deadline
from hansa.plan.queries import only_queries
from hansa.presentation.answer_view import COLLECTIONS, AnswerView, format_path
from hansa.presentation.incomplete_answers import states_omission
from hansa.presentation.plain_words import CHECK_CODING, drop_advice
from hansa.simulation.engine.scheduler import Failure
from hansa.simulation.estimates import list_estimates
from hansa.simulation.plan_data import MAX_SITES, has_site_tables, list_queried_columns
from hansa.simulation.settings import Simulation

_MAX_DRAWN_SITES: Final = 10
_MIN_ROWS: Final = "min_rows"
"""The setting that a remark names if the output checker has changed a result."""
_LABELS: Final = {Topic.PER_SITE_OUTPUT: "withheld", Topic.LEVERAGE: "changed"}
"""The label of each other topic of a note on what the output checkers did."""


class Node(Protocol):
    """A node's decisions on one plan. The runtimes do not import each other, so the implementation is found by name."""

    @property
    def checker(self) -> OutputChecker:
        """The output checker that the node gives the plan's runs."""

    @property
    def asks_owner(self) -> bool:
        """Whether the owner approves each run."""

    @property
    def published_only(self) -> bool:
        """Whether the node allows only published constructions."""

    @property
    def admits_okamoto_uchiyama(self) -> bool:
        """Whether the node lets SecureBoost use that scheme."""

    def refuses_site_output(self, plan: Plan) -> bool:
        """Return whether the node refuses the whole plan for showing single sites' shares."""

    def review(
        self, plan: Plan, role_data: Mapping[str, FederatedData], *, reads_rows: bool
    ) -> tuple[list[str], list[str]]:
        """Return why such nodes would refuse a plan, and remarks on how they would receive it, merged across sites."""


def open_node(plan: Plan, file: Path | None) -> Node:
    """Return the node that has the settings in ``file``; without one, a new node.

    Raises:
        ConfigError: the file is invalid.
    """
    node: Node = resolve_name(OFFLINE_NODE)(plan, file)
    return node


def open_given_node(plan: Plan, settings: Simulation) -> Node | None:
    """Return the node of the setting ``node``, if it is set."""
    if not settings.node:
        return None
    if plan.protocol.terms().has_devices:
        raise ConfigError("[simulation] node has no effect on a fleet, whose data is on devices; remove it")

    folder = plan.data.folder if plan.data is not None else None
    return open_node(plan, Path(folder or "", Path(settings.node).expanduser()))


def choose_checker(plan: Plan, data: FederatedData, node: Node | None) -> OutputChecker | None:
    """Return the output checker of each simulated site: the given node's, a new node's in a rehearsal, or none."""
    if node is None and not has_site_tables(data):
        return None

    # An obstacle of the policy is named at the end and does not stop the run, but the checker enforces this one too.
    checker = NEW_NODE_CHECKER if node is None else node.checker
    if plan.shows_site_metrics and (node is None or node.asks_owner):
        return replace(checker, allows_per_site_output=True)
    if only_queries(plan) and "@site" in list_queried_columns(plan, data):
        with suppress(ConfigError):
            if (node or open_node(plan, None)).refuses_site_output(plan):
                return replace(checker, allows_per_site_output=True)
    return checker


@final
@dataclass(frozen=True)
class Rehearsal:
    """What nodes would make of a run. They are asked only on a call, so the many runs of a grid or an audit pay nothing.

    Args:
        plan, role_data: the run's plan, and its data by role.
        node: the node of the setting ``node``; None for a new node.
        follows_rules: whether the parties had that node's output checker.
        losses: the result of :func:`list_losses`.
        has_failed: whether the run failed.
        parameters: the size of the run's model; 0 if it has none.
        longest_call: the seconds of one party's longest computation.
    """

    plan: Plan
    role_data: Mapping[str, FederatedData]
    node: Node | None
    follows_rules: bool
    losses: Sequence[str]
    has_failed: bool
    parameters: int = 0
    longest_call: float = 0.0

    def __call__(self) -> tuple[str, ...]:
        """Return the lines with which the run's summary ends."""
        try:
            node = self.node or open_node(self.plan, None)
        except ConfigError as error:
            return (f"rehearsal: {error}", *_indent(self.losses)) if self.follows_rules else ()

        obstacles, remarks = node.review(self.plan, self.role_data, reads_rows=self.follows_rules)
        if not self.has_failed:
            remarks += list_estimates(
                self.plan,
                self.role_data,
                self.parameters,
                published_only=node.published_only,
                admits_okamoto_uchiyama=node.admits_okamoto_uchiyama,
            )
        if not (obstacles or remarks or self.follows_rules):
            return self._compare_with_deadline(only_risks=True)

        details = [f"refused: {obstacle}" for obstacle in obstacles]
        details += [*self.losses, *remarks, *self._compare_with_deadline(only_risks=False)]
        details += _check_labels(self.plan, self.role_data)
        details += [f"note: {note}" for data in self.role_data.values() for note in data.origin.notes]

        nodes = "new nodes" if self.node is None else "nodes with these settings"
        verdict = "refuse this plan" if obstacles else "admit this plan"
        if self.has_failed and not obstacles:
            verdict += ", but the run fails"
        return (f"rehearsal: {nodes} would {verdict}", *_indent(details))

    def __reduce__(self) -> tuple[Any, ...]:
        return tuple, (self(),)  # a pickled run must not hold the parties' data

    def conclude(self) -> Rehearsal | tuple[str, ...]:
        """Return this function if nodes are to be asked, and otherwise the lines with which the summary ends."""
        if self.plan.protocol.terms().has_devices:  # devices hold its data, and no node does
            return ()

        # Dealing one source out to many clients is research, which should not wait for a node's modules to load.
        is_research = self.plan.data is not None and (self.plan.data.parties or 0) > _MAX_DRAWN_SITES
        is_cross_silo = not is_research and sum(map(len, self.role_data.values())) <= MAX_SITES
        if self.follows_rules or is_cross_silo:
            return self
        return self._compare_with_deadline(only_risks=True)

    def _compare_with_deadline(self, *, only_risks: bool) -> tuple[str, ...]:
        """Return a line on whether nodes would meet the plan's deadline. On the virtual clock, computing takes no time."""
        protocol = self.plan.protocol
        deadline = find_deadline(schema.write(protocol, defaults=True)) if self.longest_call else None
        if deadline is None:
            return ()

        measured = f"deadline: a site computed for up to {self.longest_call:.1f} s in a round"
        if has_default_deadline(protocol):
            remark = f"{measured}; nodes wait that long only if the plan has no deadline setting"
            return (remark,) if self.longest_call > deadline / 2 else ()

        remedy = "raise it, or remove it to wait for every site that is still training"
        if self.longest_call > deadline:
            return (f"{measured}, so nodes would miss the deadline of {deadline:g} s; {remedy}",)
        # Sending the model takes time too, and secure aggregation keeps up to half of a round for itself.
        if self.longest_call > deadline / 2:
            return (f"{measured}, so nodes may miss the deadline of {deadline:g} s; {remedy}",)
        return () if only_risks else (f"{measured}, well within the deadline of {deadline:g} s",)


def _check_labels(plan: Plan, role_data: Mapping[str, FederatedData]) -> list[str]:
    """Return a line on the labels that the report cannot show, which are usually misspelt."""
    if not plan.labels:
        return []
    if plan.protocol.question is None:
        return ["note: only the report of an analysis shows labels, so those of this plan have no effect"]

    def list_unused(texts: Sequence[str]) -> list[str]:
        mentions = fold_name(" ".join(texts))
        return [name for name in plan.labels if not re.search(rf"(?<!\w){re.escape(fold_name(name))}(?!\w)", mentions)]

    # Only a label that the plan does not mention needs the data, of which a query may read all columns.
    stated = [str(schema.write(plan.protocol)), *plan.variables]
    unused = list_unused(stated)
    if unused:
        columns = [column for data in role_data.values() for column in list_queried_columns(plan, data)]
        unused = list_unused([*stated, *columns])
    return [f"check: no analysis uses {join_names(unused)}; correct the name in [labels]"] if unused else []


def list_losses(history: Sequence[RoundRecord], answer: AnswerView | None, failures: Sequence[Failure]) -> list[str]:
    """Return what the output checkers stopped, withheld or changed in a run, with the remedies."""
    sites_by_error: dict[str, set[str]] = {}
    for failure in failures:
        if isinstance(failure.error, PolicyRefused):
            sites_by_error.setdefault(str(failure.error), set()).add(failure.party)
    losses = [
        f"stopped at {join_names(sorted(sites))}: {error}; leave such sites out, or ask their owners"
        for error, sites in sites_by_error.items()
    ]

    # Rounds repeat their notes with other counts, so the last of each form stands for all.
    notes = [note for record in history for note in record.notes]
    changes = {get_form(note): note for note in notes if note.topic == Topic.MIN_ROWS}
    losses += map(describe_loss, changes.values())
    losses += dict.fromkeys(describe_loss(note) for note in notes if note.topic in _LABELS)

    return losses if answer is None else [*losses, *_list_answer_losses(answer)]


def describe_loss(note: RoundNote) -> str:
    """Return the summary's line for a round's note on what the output checkers did."""
    if note.topic == Topic.MIN_ROWS:
        return f"changed: {note.text}; more rows or a lower min_rows avoid this"
    return f"{_LABELS[note.topic]}: {note.text}"


def _list_answer_losses(answer: AnswerView) -> Iterator[str]:
    """Yield each reason for which tables of an answer are missing or incomplete, once, with those tables."""
    missing: dict[str, list[str]] = {}
    changed: dict[str, list[str]] = {}
    to_check: dict[str, list[str]] = {}
    for path, table in answer.walk():
        name = format_path(path) or "answer"
        if table.kind == "withheld":
            missing.setdefault(" ".join(table.remarks), []).append(name)
        elif table.kind not in COLLECTIONS:  # a collection repeats the failures of its parts
            for remark in table.remarks:
                if remark.endswith(CHECK_CODING):
                    to_check.setdefault(remark, []).append(name)
                elif _MIN_ROWS in remark or states_omission(remark):
                    changed.setdefault(remark, []).append(name)
                elif drop_advice(remark) != remark:  # the report folds the advice away
                    to_check.setdefault(remark, []).append(name)

    named = {name for names in (*missing.values(), *changed.values()) for name in names}

    from hansa.reporting.methods.withheld import list_withheld

    with_gaps = [name for name, _ in list_withheld(answer, may_suppress=True) if name not in named]
    if with_gaps:
        changed["Some values or counts are suppressed or undefined."] = with_gaps

    for label, names_by_reason in (("withheld", missing), ("check", to_check), ("changed", changed)):
        for reason, names in names_by_reason.items():
            yield f"{label}: {', '.join(names)}: {reason}"
    if changed:
        yield "to avoid these changes, use coarser groups, bins or grids, or more rows"


def _indent(lines: Sequence[str]) -> list[str]:
    return [f"  {line}" for line in lines]
