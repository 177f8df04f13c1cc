"""The sentences of the methods paragraph that say what was disclosed to whom.

They follow the threat models of :mod:`hansa.analytics`. Each rests on the run's privacy statement, its plan or its answer,
and none says more than those show: a report does not know the policies of the nodes.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

from hansa.artifacts.saved_run import SavedRun
from hansa.config.built_in_entries import ENTRIES, QUERIES
from hansa.presentation.answer_view import AnswerView
from hansa.presentation.effects import MODEL_KINDS
from hansa.privacy.statement import Statement
from hansa.reporting import facts
from hansa.reporting.methods.estimators import SITE_COLUMNS, Settings, get_name, list_inner_queries, list_names


class Analysis(NamedTuple):
    """One analysis of a study, or a run's only query, whose name is then empty."""

    name: str
    query: Settings
    answer: AnswerView


def name_analyses(analyses: Sequence[Analysis]) -> str:
    """Return how a sentence refers to some analyses, after a preposition."""
    *leading, last = [f"“{analysis.name}”" if analysis.name else "the analysis" for analysis in analyses]
    return f"{', '.join(leading)} and {last}" if leading else last


def describe_disclosure(run: SavedRun, statement: Statement, analyses: Sequence[Analysis]) -> list[str]:
    """Return the sentences on what the server, the sites and the readers of the answer have learnt."""
    is_secure = statement.hides_updates
    answered = [analysis for analysis in analyses if analysis.answer.kind != "withheld"]

    sentences = [_describe_aggregation(statement, is_secure)]
    if run.secure_sum_emulation:
        sentences.append(
            "In this simulation, secure aggregation was emulated without cryptography, which gives the same totals."
        )
    sentences += _describe_protection(run, statement, is_secure)
    sentences.append(_describe_output_per_site(run, answered, is_secure))

    if statement.denies_dp:  # Noisy sums locate no record.
        sentences += _describe_event_times(answered)
        sentences += _describe_further_sums(answered)

    unanswered = [analysis for analysis in analyses if analysis.answer.kind == "withheld"]
    if unanswered:
        sentences.append(
            f"There is no result for {name_analyses(unanswered)}; the server may have received sums for rounds before that"
            " was decided."
        )
    return sentences


def _describe_aggregation(statement: Statement, is_secure: bool) -> str:
    if is_secure:
        return (
            "The sites sent only sums over their records, and secure aggregation let the server see only their totals."
        )
    if statement.senders_add_noise:
        return (
            "The sites sent only sums over their records, and the server saw each site's sums with that site's noise."
        )
    return "The sites sent only sums over their records, without secure aggregation, so the server saw each site's own sums."


def _describe_protection(run: SavedRun, statement: Statement, is_secure: bool) -> list[str]:
    """Return the sentences on DP noise, or else on the suppression of small cells, which noise replaces."""
    if not statement.denies_dp:
        sentences = [statement.caveat, f"The privacy guarantee was: {statement.guarantee}.", *statement.rating.warnings]
        return [sentence for sentence in sentences if sentence]

    min_rows = facts.get_min_rows(run)
    if min_rows <= 1:
        return ["No noise was added, and small cells were not suppressed, so a result may rest on a single record."]

    sentences = [f"No noise was added, and results that rest on fewer than {min_rows} records were suppressed."]
    if is_secure:
        sentences.append("The server could see such small counts in the totals.")
    sentences.append("Smaller numbers of missing values and of excluded records were merged or suppressed.")
    if not run.virtual:
        sentences.append("Each site's own policy could add further rules.")
    return sentences


def _describe_output_per_site(run: SavedRun, analyses: Sequence[Analysis], is_secure: bool) -> str:
    sites = list(run.table("members"))
    concerned = [analysis for analysis in analyses if _shows_sites(analysis, sites)]
    if not concerned:
        return "No result is broken down by the sites' names."

    sentence = f"The results of {name_analyses(concerned)} show values of single sites"
    return f"{sentence}, which secure aggregation does not hide." if is_secure else f"{sentence}."


def _shows_sites(analysis: Analysis, sites: Sequence[str]) -> bool:
    """Return whether an analysis has output per site, by its settings or by a label such as ``C(site)[T.leeds]``."""
    for query in list_inner_queries(analysis.query):
        if get_name(query) in ("per_site", "meta_analysis") or query.get("by_site") or query.get("site_effects"):
            return True

    # A column called "site" may also be one that the tables store, so the labels must have a site's name.
    if not sites:
        return False
    names = "|".join(map(re.escape, sites))
    labels = [label for _, table in analysis.answer.walk() for label in (*table.rows, *table.names)]

    # Another column may have a level that is called like a site, so the name counts only as a level of "site".
    pattern = rf"\bsite\b(?:[^][]*\[(?:T\.)?|[ =:]+)(?:{names})(?!\w)"
    grouping = [list_names(analysis.query.get(key)) for key in ("by", "rows", "column", "columns", "treatment")]
    if any(column.casefold() in SITE_COLUMNS for columns in grouping for column in columns):
        pattern += rf"|^(?:{names})(?!\w)"  # the groups of some queries are named by their level alone
    return any(re.search(pattern, label, re.IGNORECASE) for label in labels)


def _is_cox_by_site(query: Settings) -> bool:
    return get_name(query) == "cox" and any(name in SITE_COLUMNS for name in list_names(query.get("strata")))


def _pools_event_times(query: Settings) -> bool:
    return get_name(query) in ("cox", "survival") and not _is_cox_by_site(query)


def _select(analyses: Sequence[Analysis], applies: Callable[[Settings], bool]) -> str:
    """Return the names of the analyses whose query, or one that it repeats, passes a test; empty if there are none."""
    concerned = [analysis for analysis in analyses if any(map(applies, list_inner_queries(analysis.query)))]
    return name_analyses(concerned) if concerned else ""


def _describe_event_times(analyses: Sequence[Analysis]) -> list[str]:
    sentences = []
    if names := _select(analyses, lambda query: _pools_event_times(query) and not query.get("grid")):
        sentences.append(
            f"For {names}, the server and all sites learnt the exact event times, though not whose they are."
        )

    if names := _select(analyses, lambda query: _pools_event_times(query) and bool(query.get("grid"))):
        sentences.append(
            f"For {names}, the server saw events and censoring counted on the plan's grid of times, which reveals the event"
            " times as far as the grid is fine."
        )

    if names := _select(analyses, lambda query: _pools_event_times(query) and get_name(query) == "cox"):
        sentences.append(
            f"For {names}, the server saw sums over each risk set, from which the covariates of a single record can follow."
        )

    if names := _select(analyses, _is_cox_by_site):
        sentences.append(f"For {names}, the strata include the site, so no event time left a site.")
    return sentences


def _reveals(sentence: str, query: Settings) -> bool:
    name = get_name(query)
    return name in QUERIES and QUERIES[name].reveals == sentence


def _describe_further_sums(analyses: Sequence[Analysis]) -> list[str]:
    """Return the sentences on what the sums of some estimators reveal beyond their results."""
    sentences = []
    for sentence in dict.fromkeys(QUERIES[name].reveals for name in ENTRIES["queries"]):
        if sentence and (names := _select(analyses, partial(_reveals, sentence))):
            sentences.append(sentence.format(names=names))

    if _select(analyses, lambda query: get_name(query) in MODEL_KINDS):
        sentences.append(
            "To fit a model, the sites received the levels of its factors, pooled means and standard deviations, and the"
            " parameters of every iteration."
        )
    return sentences
