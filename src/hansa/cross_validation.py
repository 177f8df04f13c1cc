"""K-fold and leave-one-site-out validation of a plan that trains a model: one run for each fold or site, and their table.

Each run is an ordinary plan that names what it holds out, in :class:`~hansa.Evaluation` or, in vertical FL, in
:class:`~hansa.vertical.Split`. This module only derives those plans and combines their metrics.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final, Literal, TypeAlias

import numpy as np

from hansa import plan as plans
from hansa.analytics.answer import Answer
from hansa.artifacts.records import RoundRecord
from hansa.config import validation
from hansa.core.assessment import FROM_SCORES
from hansa.core.introspection import get_field_values
from hansa.core.metric_names import get_split, read_figures, select_split
from hansa.core.protocol import get_protocol_facts
from hansa.core.terms import PartyShare
from hansa.errors import ConfigError, RunError
from hansa.learners.evaluation.calibration import tabulate_calibration
from hansa.learners.evaluation.metric_distribution import distribution, pool_sums
from hansa.learners.evaluation.pooled_totals import FOLD_TOTALS, pool_folds
from hansa.learners.metrics import TOTAL_WEIGHT, WITHHELD, own_metrics, values
from hansa.plan import Plan
from hansa.simulation.parties import assign_to_roles
from hansa.simulation.plan_data import load_role_data
from hansa.simulation.run import Run
from hansa.simulation.settings import TABLES, build_settings
from hansa.simulation.simulate import simulate

Folds: TypeAlias = int | Literal["sites"]
Runner: TypeAlias = Callable[[Plan, Mapping[str, Run]], Run]
"""Runs a plan with these earlier runs as further inputs, and raises if it fails."""

_POOLED_ROW: Final = "all predictions"
_COLUMN_NAMES: Final = {"examples": "rows", "pooled_roc_auc": "auc"}
"""The columns that the validation of a regression query names differently from a learner's metrics."""


def cross_validate(
    plan: Plan | str | Path,
    data: Any = None,
    *,
    folds: Folds = 5,
    selection: Plan | str | Path | None = None,
    **options: Any,
) -> Answer:
    """Simulate a plan once for each fold or site, and return the metrics on the held-out rows as a table.

    The table has a row for each fold or site, and their ``mean`` and ``std`` (with n - 1). In horizontal FL, the row
    ``all predictions`` pools all held-out rows, and the metric ``calibration_error`` adds the table ``calibration``.
    :meth:`hansa.remote.Federation.cross_validate` does the same on nodes.

    >>> import hansa as hs
    >>> data = hs.data.load("sklearn:iris").partition(hs.data.IID(), parties=3)
    >>> table = cross_validate(hs.Plan(hs.FedAvg(rounds=1, cohort=3), hs.learners.Softmax()), data, folds=2)
    >>> table.rows, table["rows"]["all predictions"]
    (['fold=0', 'fold=1', 'mean', 'std', 'all predictions'], 150.0)

    Args:
        plan, data: as for :func:`hansa.simulate`.
        folds: the number of folds, or ``"sites"`` to hold out each party of a horizontal plan in turn.
        selection: in vertical FL, the plan of a feature selection. It runs on the training rows of each fold, and its result
            is the ``columns`` input of that fold's training.
        options: further arguments of :func:`hansa.simulate`.

    Raises:
        ConfigError: the plan cannot be cross-validated.
        RunError: a run failed.
    """
    if not isinstance(plan, Plan):
        plan, tables = plans.load(plan, TABLES)
        options.setdefault("settings", build_settings(tables))
    if selection is not None and not isinstance(selection, Plan):
        selection, _ = plans.load(selection, TABLES)

    def list_sites() -> Sequence[str]:
        if data is None and plan.data is None:
            raise ConfigError("the run has no data: pass some, or give the plan a [data] table")
        roles = plan.protocol.roles(plan.learner, plan.aggregation)
        return assign_to_roles(roles, load_role_data(plan) if data is None else data)["client"].names

    common_inputs = options.pop("inputs", None) or {}

    def run(fold_plan: Plan, inputs: Mapping[str, Run]) -> Run:
        return simulate(fold_plan, data, inputs={**common_inputs, **inputs}, **options)

    return run_folds(plan, folds, selection, run, list_sites)


def run_folds(
    plan: Plan, folds: Folds, selection: Plan | None, run: Runner, list_sites: Callable[[], Sequence[str]]
) -> Answer:
    """Do as :func:`cross_validate` does, given the functions that run a plan and that name the parties with data."""
    if folds != "sites":
        validation.count("folds", folds, least=2)

    settings = set(get_field_values(plan.protocol))
    if {"align", "test"} <= settings:
        return _validate_vertically(plan, folds, selection, run)
    if "evaluation" not in settings:
        raise ConfigError(
            f"{type(plan.protocol).__name__} cannot be cross-validated: that needs a horizontal protocol with the setting"
            " evaluation, or a vertical training"
        )
    if selection is not None:
        raise ConfigError("selection= is for vertical training; remove it")

    if folds == "sites":
        sites = list_sites()
        fold_plans = {f"site={site}": _hold_out_site(plan, site, len(sites)) for site in sites}
    else:
        fold_plans = {f"fold={fold}": _hold_out_fold(plan, folds, fold) for fold in range(folds)}

    return _tabulate_horizontal(plan, {label: run(fold_plan, {}) for label, fold_plan in fold_plans.items()})


def _hold_out_fold(plan: Plan, folds: int, fold: int) -> Plan:
    """Return the plan in which all parties evaluate one fold."""
    protocol: Any = plan.protocol
    evaluation = replace(protocol.evaluation, parties=PartyShare(), folds=folds, fold=fold, held_out_site="")
    return replace(plan, protocol=replace(protocol, evaluation=evaluation))


def _hold_out_site(plan: Plan, site: str, n_sites: int) -> Plan:
    """Return the plan in which one site only evaluates. A cohort of all sites shrinks to the others."""
    if n_sites < 2:
        raise ConfigError("folds='sites' needs at least two sites with data; use a number of folds")

    protocol: Any = plan.protocol
    changes: dict[str, Any] = {"evaluation": replace(protocol.evaluation, folds=None, fold=0, held_out_site=site)}
    for setting in set(get_field_values(plan.protocol)) & {"cohort", "concurrency", "buffer_size"}:
        if getattr(protocol, setting) == n_sites:
            changes[setting] = n_sites - 1
    return replace(plan, protocol=replace(protocol, **changes))


def _tabulate_horizontal(plan: Plan, runs: Mapping[str, Run]) -> Answer:
    """Return the table of the runs' final evaluations. The pooled row combines runs as a server combines parties."""
    evaluations = {label: _find_final_evaluation(label, run) for label, run in runs.items()}
    reports = {label: _to_report(record) for label, record in evaluations.items()}
    metric_names = {name for report in reports.values() for name in values(report)}
    names = ["examples", *sorted(metric_names - {"examples"}, key=lambda name: _COLUMN_NAMES.get(name, name))]

    measured = {label: report for label, report in reports.items() if report["examples"]}
    pooled = distribution(measured, own_metrics(plan.learner))
    pooled_row = {name: pooled.get(f"party_{name}", math.nan) for name in names}
    pooled_row["examples"] = sum(report["examples"] for report in reports.values())

    # A metric is withheld where events are few, so the other runs alone would misstate it.
    for label, report in measured.items():
        if any(name.endswith(WITHHELD) for name in evaluations[label].metrics):
            pooled_row |= dict.fromkeys(metric_names - report.keys(), math.nan)

    # A metric of ranks has no sums of its own, but follows from the runs' histograms.
    from_totals = pool_folds([evaluations[label].sums.get(FOLD_TOTALS, ()) for label in measured])
    summed = {name for name in names if all(f"{name}:0" in report for report in measured.values())}
    ranked = [name for name in names if name in FROM_SCORES and name != "calibration_error"]
    pooled_row |= {name: from_totals[FROM_SCORES[name]] for name in ranked if FROM_SCORES[name] in from_totals}
    averaged = [name for name in ranked if name not in summed and FROM_SCORES[name] not in from_totals]

    tables = {}
    calibration_sums = pool_sums(list(measured.values())).get("calibration_error")
    if calibration_sums:
        columns = tabulate_calibration(calibration_sums)
        bins = columns.pop("bin").tolist()
        tables["calibration"] = Answer.of(bins, {name: column.tolist() for name, column in columns.items()})

    remarks = _group_notes({label: record.note for label, record in evaluations.items()})
    if averaged:
        remarks.append(f"For {', '.join(averaged)}, the row '{_POOLED_ROW}' is a weighted mean over the runs.")
    stopping_metric = get_protocol_facts(plan.protocol).stopping_metric
    if stopping_metric and get_split(stopping_metric) != "train":
        remarks.append("Early stopping has watched the held-out rows, which makes these metrics too good.")

    return _build_table(reports, names, {_POOLED_ROW: pooled_row}, remarks, tables)


def _find_final_evaluation(label: str, run: Run) -> RoundRecord:
    """Return the record of the last round in which the parties evaluated their held-out rows.

    Raises:
        RunError: there is none.
    """
    record = next((record for record in reversed(run.history) if record.sums), None)
    if record is None:
        raise RunError(f"{label}: the sites evaluated no model", remedy="use a protocol with federated evaluation")
    if "party_unseen_count" in record.metrics and not record.parties:
        raise RunError(
            f"{label}: the held-out site does not consent to metrics under its name",
            remedy="ask its owner for per_site_output = true or for manual approval, or use a number of folds",
        )
    return record


def _to_report(record: RoundRecord) -> dict[str, float]:
    """Return a round's metrics over all held-out rows, with their sufficient statistics, as a party would report them."""
    n_examples, total_weight = record.sums["examples"]
    report = {"examples": n_examples, TOTAL_WEIGHT: total_weight}
    is_single_party = record.metrics.get("party_unseen_count") == 1

    for figure in read_figures(record.metrics).values():
        if figure.spread is not None:
            name = figure.name.stem
            # A single party's own value is exact, even if its node has coarsened the sums behind the pooled one.
            report[name] = figure.spread.median if is_single_party else figure.value
            report |= {f"{name}:{index}": part for index, part in enumerate(record.sums.get(name, ()))}

    return report


def _validate_vertically(plan: Plan, folds: Folds, selection: Plan | None, run: Runner) -> Answer:
    """Run the selection, if there is one, and the training for each fold of the aligned rows."""
    if folds == "sites":
        raise ConfigError(
            "folds='sites' is for horizontal FL, because every vertical model needs all sites; use a number"
        )
    if selection is None and "columns" in plan.inputs:
        raise ConfigError(
            "[inputs] columns: one feature selection has seen the test rows of most folds; pass its plan as selection=,"
            " so that it runs for each fold"
        )

    from hansa.vertical.engine.split import DEFAULT_TEST, Split

    # The training's split says whether to stratify, or else the selection's.
    protocols: list[Any] = [step.protocol for step in (plan, selection) if step is not None]
    splits = [protocol.align.split for protocol in protocols]
    base_split = next(filter(None, splits), Split())

    runs = {}
    for fold in range(folds):
        split = replace(base_split, test=DEFAULT_TEST, folds=folds, fold=fold)
        inputs = {} if selection is None else {"columns": run(_with_split(selection, split), {})}
        runs[f"fold={fold}"] = run(_with_split(plan, split, test=DEFAULT_TEST), inputs)

    reports = {}
    for label, finished in runs.items():
        reports[label] = select_split(finished.metrics, "test")

    names = sorted({name for report in reports.values() for name in report})
    remarks = _group_notes({label: finished.history[-1].note for label, finished in runs.items()})
    return _build_table(reports, names, {}, remarks, {})


def _with_split(plan: Plan, split: object, **changes: Any) -> Plan:
    """Return a vertical plan with another split, and these other settings of its protocol."""
    protocol: Any = plan.protocol
    return replace(plan, protocol=replace(protocol, align=replace(protocol.align, split=split), **changes))


def _group_notes(notes: Mapping[str, str]) -> list[str]:
    """Return each distinct note of the runs, such as that of withheld metrics, with the labels of the runs that have it."""
    labels_by_note: dict[str, list[str]] = {}
    for label, note in notes.items():
        if note:
            labels_by_note.setdefault(note, []).append(label)
    return [f"{', '.join(labels)}: {note}" for note, labels in labels_by_note.items()]


def _build_table(
    reports: Mapping[str, Mapping[str, float]],
    names: Sequence[str],
    further_rows: Mapping[str, Mapping[str, float]],
    remarks: Sequence[str],
    tables: Mapping[str, Answer],
) -> Answer:
    """Return the table with a row for each report, the mean and standard deviation over them, and the further rows."""
    columns = {}
    for name in names:
        by_run = [report.get(name, math.nan) for report in reports.values()]

        # A NaN loss means that training diverged, which must show. Any other NaN is a metric that is undefined there.
        defined = [report[name] for report in reports.values() if name in report]
        if name != "loss":
            defined = [value for value in defined if not math.isnan(value)]
        mean = float(np.mean(defined)) if defined else math.nan
        std = float(np.std(defined, ddof=1)) if len(defined) > 1 else math.nan

        heading = _COLUMN_NAMES.get(name, name)
        if heading in names:  # the learner has another metric of that name
            heading = name
        columns[heading] = [*by_run, mean, std, *(row[name] for row in further_rows.values())]

    labels = [*reports, "mean", "std", *further_rows]
    return Answer.of(labels, columns, remarks=remarks, kind="validation", tables=tables)
