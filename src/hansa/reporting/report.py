"""Generate a run's self-contained HTML report from its folder.

A summary comes first, and then the result: the model's quality, what the sites gain, and the curves. Then follow its thresholds
and columns, the participants, the guarantee and the cost. Messages and settings are folded on a screen. In print, only the
technical details and an answer's unrounded numbers stay folded, so no text may refer to them. The Content Security Policy forbids
scripts and external resources, and party and plan names are always escaped.

The console shows the same sections live. It passes ``at``, the URL prefix of the run's pages, which is empty for the
static report. A folder may be incomplete, so :mod:`hansa.reporting.facts` derives what the
sections state. In particular, ``facts.has_started`` is None if that is unknown, and so is compared with ``is False``.
"""

from __future__ import annotations

import math
import re
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeAlias

from markupsafe import Markup

from hansa.artifacts import emulation_labels, metric_series, result_table, saved_run
from hansa.artifacts.assessment_text import is_accuracy_misleading
from hansa.artifacts.chat_scores import read_chat_scores
from hansa.artifacts.comparison_file import read_own_comparison
from hansa.artifacts.gains import Gains
from hansa.artifacts.metric_text import describe_metric, format_metric
from hansa.artifacts.records import mean_message_sizes
from hansa.artifacts.saved_run import SavedRun
from hansa.artifacts.strict_json import finite
from hansa.core.assessment import Assessment
from hansa.core.metric_names import select_split, split_model, strip_split
from hansa.core.plurals import format_count
from hansa.core.privacy.claim import PUBLIC_NOISE
from hansa.errors import ConfigError
from hansa.learners.evaluation.metric_distribution import smaller_is_better
from hansa.presentation import svg_charts
from hansa.presentation.html_blocks import (
    EMPTY,
    captioned,
    chart_grid,
    collapsible,
    definition_list,
    figures,
    paragraph,
)
from hansa.presentation.svg_charts import number
from hansa.presentation.templating import render, render_macro, render_page
from hansa.privacy.query_text import format_study
from hansa.reporting import classification, facts, fleet, model_quality, quality
from hansa.reporting.assessments import SPLITS, list_assessments
from hansa.reporting.attacks import render_attacks
from hansa.reporting.chat_scores import render_chat_scores
from hansa.reporting.column_effects import render_effects
from hansa.reporting.details import DETAILS
from hansa.reporting.disclosures import render_disclosures
from hansa.reporting.facts import get_table
from hansa.reporting.headline import (
    GUEST_ONLY,
    LOCAL_ONLY,
    describe_result,
    describe_split,
    get_baselines,
    get_party_baselines,
    qualify_baselines,
    render_gains,
    render_result_chart,
    render_verdicts,
    tabulate_gains,
)
from hansa.reporting.lineage import render_models
from hansa.reporting.model_comparison import render_model_comparison
from hansa.reporting.participants import render_participants
from hansa.reporting.privacy_cost import describe_saved_cost
from hansa.reporting.scorecard import render_scorecard
from hansa.reporting.summary import render_summary
from hansa.reporting.training_alone import render_overall, render_own
from hansa.reporting.units import duration, short_duration, size

RECENT_ROUNDS: Final = 500
"""The number of recent rounds that a live report scans for outlying updates; the verdicts section covers all rounds."""

_ETA_WINDOW: Final = 20
"""The number of recent rounds used to estimate the remaining time."""
_NO_METRIC: Final = "the run reported no evaluation metric"
_NO_END_RECORDED: Final = "no final status: the run is in progress, or its process was killed and it can be resumed"
_MAX_CAUSE_CHARS: Final = 600
"""A longer cause would push the result off the first printed page, so it has a section of its own."""
_MIN_SAVING_RATIO: Final = 0.99
"""An update counts as compressed only if it is smaller than this fraction of the model."""
_OVERHEAD_RATIO: Final = 1.2
"""From this multiple of the time in rounds, the total time is shown as well."""

_VOWEL_SOUND = re.compile("[aeiouAEIO]|[FHLMNRSX](?![a-z])")
"""The start of a word that takes "an", including abbreviations such as MAE and R²."""
_Points: TypeAlias = list[tuple[int, float | None]]
"""A metric's value by round; None where it is not finite."""
_Figure: TypeAlias = tuple[str, str, str]
"""A headline figure: its label, its value and a note."""


def report(folder: Path) -> str:
    """Render the report for a run folder, whether the run is complete, in progress or was killed.

    Args:
        folder: a folder written by :class:`~hansa.monitoring.run_folder.RunFolder`.

    Returns:
        A single HTML document, responsive and styled for light, dark and print.

    Raises:
        ConfigError: it is not a run folder, or a file is corrupt.
    """
    return render_report(saved_run.read_run(folder))


def result_picture(folder: Path) -> str:
    """Render the report's headline chart, or the plots of an answer, as a standalone SVG document.

    Raises:
        ConfigError: it is not a run folder, a file is corrupt, or the run has nothing to plot.
    """
    run = saved_run.read_run(folder)
    answer = result_table.read_answer(run.status)
    if answer is not None:
        from hansa.presentation.figure import make_figure
        from hansa.reporting.answer_files import list_run_plots

        return make_figure(list_run_plots(run, answer)).svg

    gains = run.gains
    if gains:
        return gains.plot()

    metric, points, baselines = _get_primary_metric(run)
    if not metric:
        raise ConfigError(f"{folder} has nothing to plot: {_NO_METRIC}")

    vertical = facts.get_kind(run).layout == "vertical"
    return svg_charts.standalone(
        render_result_chart(metric, points, baselines, vertical, declared=run.declared_metrics)
    )


def render_report(run: SavedRun) -> str:
    """Render the report of a loaded run."""
    return render_page("report/page.html", name=run.name, sections=render_sections(run))


def render_sections(run: SavedRun, at: str = "") -> dict[str, Markup]:
    """Render the report's sections by name, in display order; sections without content are empty.

    Args:
        run: the run.
        at: the URL prefix of its files and detail sections; empty for a static page stored in the run folder.
    """
    section = partial(render_macro, "report/parts.html", "section")
    assessments = list_assessments(run)
    result = (
        _render_result(run, at, assessments)
        + render_attacks(run)
        + render_model_comparison(run.metrics, declared=run.declared_metrics)
    )

    withheld = EMPTY
    methods = EMPTY
    if result_table.read_answer(run.status) is not None:
        from hansa.reporting import answers

        withheld = answers.render_withheld(run)
        methods = answers.render_methods(run)

    header, long_cause = _render_header(run, live=bool(at))
    return {
        "head": header,
        "summary": render_summary(run),
        "result": section("Result", result),
        "cause": section("The cause in full", long_cause),
        "scorecard": section("The scorecard", render_scorecard(run)),
        "subgroups": section("Decision curves by subgroup", model_quality.render_subgroup_curves(assessments)),
        "effects": section("The effect of each column", render_effects(run)),
        "predictions": section("How the model predicts", model_quality.render_predictions(run, assessments)),
        "withheld": section("Withheld results", withheld),
        "methods": section("Methods", methods),
        "fleet": section("Fleet", fleet.render_fleet(run, with_charts=not at)),
        "members": section("Participants", render_participants(run, RECENT_ROUNDS if at else None)),
        "views": section("Data flows and privacy", render_disclosures(run)),
        "cost": section("Cost", _render_cost(run)),
        "models": section("Model", render_models(run, at)),
        "asked": section("Configuration", _render_configuration(run)),
        "engineers": render("report/details.html", details=DETAILS, run=run, at=at),
    }


def _render_header(run: SavedRun, live: bool) -> tuple[Markup, Markup]:
    """Render the run's name and status, and the cause if it is too long to stand there.

    ``live`` is whether the console shows the run, and keeps it up to date.
    """
    status = facts.get_status(run)
    if run.secure_sum_emulation:
        origin = "simulated with emulated secure sums"
    elif run.virtual:
        origin = "simulated"
    elif facts.has_started(run):
        origin = "networked"
    else:
        origin = "submitted"

    date = _format_date(finite(run.status.get("began")))
    in_progress = live and status == "running"
    done = facts.count_rounds(run)
    planned = _get_planned_rounds(run)
    line, cause = _describe_status(run, status, done, in_progress)

    remedy = run.status.get("remedy")
    advice = EMPTY
    if cause and facts.get_kind(run).output == "answer":
        from hansa.reporting.wording import make_plain_words

        words = make_plain_words(run)
        full_text = f"{cause}. Hint: {remedy}" if remedy else cause
        if words.replace_settings(full_text) != full_text:
            advice = collapsible(
                "For the analyst: the cause with its settings and remedy", paragraph(full_text), "extra"
            )
            cause = words.reword(cause)
            remedy = None

    is_cause_long = len(cause) > _MAX_CAUSE_CHARS
    header = render(
        "report/header.html",
        name=run.name,
        subtitle=f"{facts.get_kind(run).title}, {origin}{date}",
        status=status,
        tone=facts.STATUS_CLASSES.get(status, "open"),
        line=line,
        cause=cause[:_MAX_CAUSE_CHARS],
        is_cause_long=is_cause_long,
        in_progress=in_progress,
        done=done,
        planned=planned,
        estimate=_estimate_remaining_time(run, done, planned) if in_progress else "",
        remedy=remedy,
        advice=advice,
        purpose=facts.read_settings(run).get("purpose"),
        is_snapshot=not (live or run.virtual or status in facts.ENDED),
    )
    return header, paragraph(cause) if is_cause_long else EMPTY


def _describe_status(run: SavedRun, status: str, done: int, in_progress: bool) -> tuple[str, str]:
    """Return how far the run has come, and why it ended or what it waits for."""
    cause = facts.get_state(run)
    if status in ("queued", "waiting"):
        return cause or status, ""

    # A simulation that was killed could not record it, so its folder looks like that of a running one.
    may_be_killed = run.virtual and status in ("running", "unknown") and not in_progress
    if may_be_killed and not cause:
        cause = _NO_END_RECORDED
    return _describe_progress(run, status, done), cause


def _get_planned_rounds(run: SavedRun) -> float | None:
    """Return the plan's number of rounds. That of a query is only a bound, which allows for restarts."""
    return None if facts.get_kind(run).output == "answer" else run.number("rounds")


def _describe_progress(run: SavedRun, status: str, done: int) -> str:
    """Return the status with the number of rounds ``done``, such as "stopped after 3 of at most 10 rounds"."""
    planned = _get_planned_rounds(run)
    if done:
        if planned is None or planned == done:
            return f"{status} after {format_count(done, 'round')}"
        return f"{status} after {done:,} of at most {format_count(planned, 'round')}"

    has_started = facts.has_started(run)  # None if it is unknown
    if has_started is False:
        return f"{status} before it started"
    if status == "running" and has_started is None:
        return "unfinished, with no round reported"
    if status == "completed" or not planned:
        return status
    return f"{status}, with no round completed"


def _estimate_remaining_time(run: SavedRun, done: int, planned: float | None) -> str:
    """Return the sentences below the progress bar."""
    sentences = []
    recent = [record.seconds for record in run.records[-_ETA_WINDOW:] if record.round and record.seconds > 0]
    if recent:
        seconds_per_round = sum(recent) / len(recent)
        estimate = f"A round takes {short_duration(seconds_per_round)}"
        if planned and done < planned:
            remaining = planned - done
            estimate += f", so the remaining {format_count(remaining, 'round')} may take {duration(seconds_per_round * remaining)}"
        sentences.append(f"{estimate}.")

    if run.virtual:
        sentences.append("If progress stalls, the process was killed and the run can be resumed.")

    return " ".join(sentences)


def _format_date(began: float | None) -> str:
    """Return the day of a timestamp after a comma, to end a line with; empty if it is missing or invalid."""
    if not began:
        return ""

    try:
        day = datetime.fromtimestamp(began, UTC)
    except ValueError, OverflowError, OSError:
        return ""

    return f", {day.day} {day:%B %Y}"


def _get_primary_metric(run: SavedRun) -> tuple[str, _Points, Mapping[str, float]]:
    """Return the primary metric, its values by round and its baseline values."""
    metric = metric_series.select_primary_metric(run.records, declared=run.declared_metrics)
    if not metric:
        return "", [], {}

    points = [(record.round, value) for record, value in metric_series.series(run.records, metric)]
    if not points:
        return metric, points, {}
    _, final = points[-1]
    if final is None:  # A diverged model is not compared with baselines.
        return metric, points, {}

    party_counts = [value for _, value in metric_series.series(run.records, "party_count")]
    all_parties_evaluated = bool(party_counts) and party_counts[-1] == run.number("parties")
    baselines = get_baselines(metric, run.table("baselines"), all_parties_evaluated)
    return metric, points, baselines | get_party_baselines(metric, run.metrics)


def _render_result(run: SavedRun, at: str, assessments: Sequence[Assessment]) -> Markup:
    """Render a query's answer, or else what the parties gain on their own test rows and then the primary metric."""
    if facts.get_kind(run).output == "answer" or result_table.get_answer(run.status, "text"):
        from hansa.reporting.answers import render_answer

        return render_answer(run, at)

    if assessments:
        return _render_assessed_model(run, at, assessments)

    lines = quality.summarize_saved(run)
    html = EMPTY.join(paragraph(f"{line}.", "" if index else "lead") for index, line in enumerate(lines))
    html += _render_privacy_cost(run) + _render_own_comparison(run)

    chat_scores = read_chat_scores(run.status)
    if chat_scores is not None:
        return render_chat_scores(chat_scores) + html + _render_primary_metric(run, at, None, is_stated=True)

    gains = run.gains
    if gains is not None:
        html += render_gains(gains) if gains else paragraph(gains.verdict)
    return html + _render_primary_metric(run, at, gains, is_stated=bool(lines) and quality.has_short_summary(run))


def _render_assessed_model(run: SavedRun, at: str, assessments: Sequence[Assessment]) -> Markup:
    """Render the headline, the comparison with training alone, and the curves."""
    first = assessments[0]
    gains = run.gains
    vertical = facts.get_kind(run).layout == "vertical"
    metric, points, baselines = _get_primary_metric(run)
    if gains and (vertical or quality.has_short_summary(run)):  # They compare the same models, on each site's own rows.
        baselines = get_party_baselines(metric, run.metrics)

    html = model_quality.render_headline(run, assessments) + _render_privacy_cost(run)
    charts = model_quality.draw_curves(run, first)

    # A plan that names its metrics also gets the first of them, with its learning curve.
    stem = strip_split(metric)
    is_replaced = stem == first.headline or (stem == "accuracy" and is_accuracy_misleading(first))
    has_own_metric = bool(metric) and not (is_replaced or quality.has_short_summary(run))
    if has_own_metric:
        if gains:  # The verdict comes first, because the central test set can suggest the opposite.
            html += render_verdicts(gains)
        html += _render_lead(run, metric, points, baselines, gains)
    elif not baselines:
        metric = f"{SPLITS[first.source]}_{first.headline}"
        points = [(record.round, value) for record, value in metric_series.series(run.records, metric)]

    needs_curve = len(points) > 1 and not at and (has_own_metric or len(charts) < 2)  # The console draws its own.
    if baselines or needs_curve:
        chart = render_result_chart(metric, points, baselines, vertical, declared=run.declared_metrics)
        charts.append(captioned(chart, qualify_baselines(baselines)))

    own_comparison = _render_own_comparison(run)
    html += own_comparison

    details = EMPTY
    if gains:
        means, gain_by_site = gains.draw()
        if vertical and gains.overall is not None and not has_own_metric:
            html += render_overall(gains.overall)
            charts.insert(0, captioned(means))
            by_site = ""
        elif gains.overall is None or has_own_metric:
            html += EMPTY if has_own_metric else render_verdicts(gains)
            charts.insert(0, captioned(means if vertical else gain_by_site))
            by_site = gains.verdict
        else:  # The chart has a verdict of its own, which rests on a few sites and could seem to contradict this one.
            html += render_overall(gains.overall)
            by_site = gains.primary.explain("federated")

        scope = "in all metrics" if vertical else "as means over sites"
        details = collapsible(
            f"The comparison with training alone, {scope}", paragraph(by_site) + tabulate_gains(gains)
        )
    elif not own_comparison:
        html += paragraph(_suggest_comparison(run, baselines) if gains is None else gains.verdict)

    return html + chart_grid(charts) + details + fleet.render_device_metrics(run) + _render_counters(run)


def _render_privacy_cost(run: SavedRun) -> Markup:
    """Render a rehearsal's comparison with the same job without DP."""
    return paragraph(" ".join(f"{line}." for line in describe_saved_cost(run)))


def _render_own_comparison(run: SavedRun) -> Markup:
    """Render the comparison that only the folder of a node's owner has."""
    own = read_own_comparison(run.folder)
    return EMPTY if own is None else render_own(own)


def _suggest_comparison(run: SavedRun, baselines: Mapping[str, float]) -> str:
    """Return how to get the comparison with training alone, for a run that lacks it; empty if there is no way."""
    kind = facts.get_kind(run)
    is_flower_app = facts.get_table(facts.read_settings(run), "protocol").get("name") == "flower"
    if kind.output != "model" or is_flower_app or facts.get_status(run) != "completed":
        return ""

    if read_chat_scores(run.status) is not None:  # its own notes say how
        return ""
    if LOCAL_ONLY in baselines:
        return "The run has no scores of local models on their sites' own test rows. Run it again to get them."
    party_models = {split_model(name)[0] for name in select_split(run.metrics, "party")}
    if baselines or "local" in party_models:
        return ""
    if run.virtual:
        return "Is it better than training alone? To find out: hansa simulate PLAN --set simulation.baselines=true"
    if kind.layout == "horizontal" and not fleet.is_fleet(run):
        return "Is it better than training alone? Each owner can find out at their node, with hansa fetch."
    return ""


def _render_counters(run: SavedRun) -> Markup:
    counts = metric_series.RESULT_COUNTS
    return figures((label, number(run.metrics[name]), "") for name, label in counts.items() if name in run.metrics)


def _render_primary_metric(run: SavedRun, at: str, gains: Gains | None, is_stated: bool) -> Markup:
    """Render the primary metric with its charts and baselines. Its value is not repeated if it ``is_stated``."""
    kind = facts.get_kind(run)
    metric, points, baselines = _get_primary_metric(run)
    if gains and kind.layout == "vertical":  # the gains have compared the same models on the same rows
        baselines = {}

    counters = _render_counters(run)
    device_metrics = fleet.render_device_metrics(run)
    if not metric:
        explanation = EMPTY if gains or is_stated else paragraph(_explain_no_result(run))
        return counters + device_metrics or explanation

    # The console draws the learning curves itself.
    charts = []
    needs_curve = len(points) > 1 and not at
    if baselines or needs_curve:
        vertical = kind.layout == "vertical"
        charts.append(
            captioned(render_result_chart(metric, points, baselines, vertical, declared=run.declared_metrics))
        )

    caveats = paragraph(classification.explain_absence(run), "faint")
    if gains is None and run.virtual:
        caveats += paragraph(_suggest_comparison(run, baselines), "faint")

    lead = EMPTY if is_stated else _render_lead(run, metric, points, baselines, gains)
    lead += paragraph(qualify_baselines(baselines))
    return lead + device_metrics + counters + chart_grid(charts) + caveats


def _render_lead(
    run: SavedRun, metric: str, points: _Points, baselines: Mapping[str, float], gains: Gains | None
) -> Markup:
    """State the last value of the primary metric, and how it compares with the baselines."""
    stem = strip_split(metric)
    name = describe_metric(stem, run.declared_metrics)
    last_round, final = points[-1]
    if final is None:
        return paragraph(f"The model has diverged: its {name} is not finite.", "lead")

    subject = _choose_subject(run, last_round)
    article = "an" if _VOWEL_SOUND.match(name) else "a"
    value = format_metric(stem, final, run.declared_metrics)
    split = describe_split(metric, vertical=facts.get_kind(run).layout == "vertical")
    split += quality.qualify_site_mean(metric, list_assessments(run))
    lead = render_macro("report/parts.html", "lead", f"{subject} {article} {name} of", value, split)

    first_round, first = points[0]
    initial = first if first_round == 0 else None
    minimize = smaller_is_better(metric, declared=run.declared_metrics)

    # Where the gains have judged the local models, a second verdict from other parties' rows would only mislead.
    judged = {label: value for label, value in baselines.items() if not (gains and label in (LOCAL_ONLY, GUEST_ONLY))}
    return lead + paragraph(describe_result(final, initial, judged, minimize))


def _choose_subject(run: SavedRun, last_round: int) -> str:
    """Return the start of the lead sentence, which says whether the value of ``last_round`` is the run's result."""
    status = facts.get_status(run)
    ended_early = status in facts.ENDED and status != "completed"
    if ended_early or last_round < facts.count_rounds(run):
        return f"After round {last_round:,}, the model had" if last_round else "Before training, the model had"
    if facts.get_kind(run).output != "model":
        return "The evaluation gives"
    if not last_round:
        return "Before training, the model has"
    return "The federation reaches" if status == "completed" else "So far, the federation reaches"


def _explain_no_result(run: SavedRun) -> str:
    ended = facts.get_status(run) in facts.ENDED
    statement = run.statement
    if facts.has_started(run) is False:
        if ended:
            return "There is no result: the run never started."
        return "There is no result yet."

    if not ended:
        return "No evaluation metric has been reported yet."

    explanation = "The run reported no evaluation metric."
    has_dp = statement is not None and statement.dp
    if fleet.is_fleet(run):
        explanation += " Devices report none with metrics_share = 0, and a mean that noise dominates is withheld."
    elif has_dp and not run.virtual and facts.get_status(run) == "completed":
        explanation += (
            " Under differential privacy the sites report none; to measure the model, give the server a test set,"
            " or set evaluation_share in [privacy]."
        )
    return explanation


def _render_configuration(run: SavedRun) -> Markup:
    """Render the query's settings, the data and the rounds, which the summary does not give in full."""
    plan = facts.read_settings(run)
    protocol = get_table(plan, "protocol")
    query, query_settings = facts.get_query(run)

    rows: dict[str, object] = {}  # Empty values are not shown.
    if query == "study":
        rows |= {f"Study: {name}": line for name, line in format_study({**query_settings, "name": query}).items()}
    else:
        for key, value in query_settings.items():
            if value is not None:
                label = "Repeated query" if key == "query" else key.replace("_", " ").capitalize()
                rows[label] = facts.format_setting(value)

    if query:
        rows["Minimum cell size"] = facts.get_min_rows(run)
    elif facts.get_kind(run).layout != "vertical" and (parameters := run.number("parameters")):
        rows["Model"] = format_count(parameters, "parameter")
    rows["Data"] = facts.describe_data(run)
    rows["Data versions"] = facts.describe_data_versions(run)
    rows["Rounds"] = _describe_rounds(run, protocol, query_settings)
    rows["Run ID"] = run.table("settings").get("run")

    unfolded = ("Minimum cell size", "Data") if query else ("Data",)
    visible = {label: rows.pop(label) for label in unfolded}
    return definition_list(visible) + collapsible("Main settings", definition_list(rows))


def _describe_rounds(run: SavedRun, protocol: Mapping[str, Any], query_settings: Mapping[str, Any]) -> str:
    """Return the maximum number of rounds and the size of a cohort."""
    parts = []
    rounds = finite(protocol.get("rounds"))
    if rounds:
        parts.append(f"up to {rounds:,.0f}")

    cohort = finite(protocol.get("cohort"))
    if cohort and fleet.is_fleet(run):
        parts.append(f"{format_count(cohort, 'device')} per round")
    elif cohort:
        if facts.has_started(run):
            cohort = min(cohort, run.number("parties") or cohort)

        sampling = protocol.get("sampling")
        sampling_name = sampling.get("name") if isinstance(sampling, Mapping) else sampling
        on_average = " on average" if sampling_name == "poisson" else ""
        parts.append(f"{format_count(cohort, 'site')} per round{on_average}")

    if query_settings.get("rounds"):  # an iterative query has a limit of its own
        parts.append(f"up to {query_settings['rounds']}")
    return ", ".join(parts)


def _render_cost(run: SavedRun) -> Markup:
    """Render the figures for time, rounds, privacy loss and traffic."""
    if facts.has_started(run) is False:
        return EMPTY

    rounds = facts.count_rounds(run)
    rows = _time_figures(run, rounds)
    if rounds:
        rows.append(("rounds", f"{rounds:,}", ""))
    rows += _privacy_figures(run)

    virtual_seconds = max((record.time for record in run.records), default=0.0)
    if run.virtual and virtual_seconds > 0:
        rows.append(("virtual time", duration(virtual_seconds), "on the simulated clock"))
    rows += _traffic_figures(run)

    html = figures(rows)
    if rows and not run.virtual:
        html += paragraph("Each site's audit log lists the messages it sent: hansa audit.", "faint")
    return html


def _privacy_figures(run: SavedRun) -> list[_Figure]:
    """Return the epsilon spent, with its budget and what it covers; nothing for a run without DP."""
    epsilons = [value for _, value in metric_series.series(run.records, "epsilon")]
    if not epsilons:
        return []
    spent = math.inf if epsilons[-1] is None else epsilons[-1]

    remarks = []
    if run.statement is not None and run.statement.caveat:
        remarks.append(PUBLIC_NOISE)
    if run.statement is not None and run.statement.rating.warnings:
        remarks.append("very weak, as the guarantee below explains")
    if run.statement is not None and run.statement.ancestors:
        remarks.append("for this run alone, without its ancestors")
    limits = [value for _, value in metric_series.series(run.records, "epsilon_limit")]
    if limits and limits[-1] is not None:
        unit = "device" if fleet.is_fleet(run) else "site"
        remarks.append(f"of a budget of {limits[-1]:g} per {unit}")

    scope = "" if run.statement is None else run.statement.budget_scope
    note = ", ".join(part for part in ("; ".join(remarks), scope) if part)
    return [("privacy", f"epsilon {spent:.3g}", note)]


def _traffic_figures(run: SavedRun) -> list[_Figure]:
    """Return the bytes sent: in total, per party and per update."""
    if not run.traffic:
        return []

    n_messages = sum(counts["messages"] for counts in run.traffic.values())
    n_bytes = sum(counts["bytes"] for counts in run.traffic.values())
    remark = emulation_labels.qualify_traffic(run.secure_sum_emulation)
    label = "data sent" if run.virtual else "data through the hub"
    rows = [(label, size(n_bytes), format_count(n_messages, "message") + remark)]

    n_parties = run.number("parties")
    if n_parties and not fleet.is_fleet(run) and (run.virtual or facts.get_kind(run).layout == "horizontal"):
        note = f"the total divided by {format_count(n_parties, 'site')}"
        rows.append(("per site", size(n_bytes / n_parties), note))

    return rows + _update_figures(run)


def _update_figures(run: SavedRun) -> list[_Figure]:
    """Return the mean size of an update, compared with that of the model; nothing if the protocol sends no updates."""
    sizes = mean_message_sizes({name: (counts["messages"], counts["bytes"]) for name, counts in run.traffic.items()})
    if sizes is None:
        return []

    update_bytes, model_bytes = sizes
    note = f"{size(model_bytes)} per model download"

    # A ChangeTask holds no dense model to compare with. The margin allows for the messages' different headers.
    is_comparable = facts.list_compression_stages(run) and "ChangeTask" not in run.traffic
    if is_comparable and update_bytes < _MIN_SAVING_RATIO * model_bytes:
        note += f"; compression saves {1 - update_bytes / model_bytes:.0%}"
    return [("per update", size(update_bytes), note)]


def _time_figures(run: SavedRun, rounds: int) -> list[_Figure]:
    """Return the wall-clock time of the rounds, and the total if it is much longer, for example because of baselines."""
    in_rounds = sum(record.seconds for record in run.records)
    total = run.number("seconds") or 0.0
    if not in_rounds:
        return [("time", duration(total), "wall-clock total")] if total else []

    if total >= _OVERHEAD_RATIO * in_rounds:
        note = f"in rounds; {duration(total)} in total"
    elif rounds:
        training_seconds = sum(record.seconds for record in run.records if record.round)  # Round 0 only evaluates.
        note = f"{short_duration(training_seconds / rounds)} per round"
    else:
        note = ""

    return [("time", duration(in_rounds), note)]
