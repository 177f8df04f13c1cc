"""The output checker, which applies a site's disclosure rules to the sums that the site is about to send.

This is statistical disclosure control: a number that rests on a few people, such as a small cell of a table, is
suppressed. The owner's policy sets the rules, and a program finds the checker in ``me.data.output_checker``.

A computation declares the :mod:`supports <hansa.core.disclosure.supports>` of its sums, which are the sets of rows
behind them. A *tally* is what a site counts of a support, such as the people in each cell. A *finding* is the verdict
on a tally, such as which cells to suppress. Tallies are judged in one of two scopes:

- **Site.** The site judges its own tallies, and sends zeros in place of what fails, because a withdrawal would tell which
  site has the rare rows. This trusts no one. It always applies if the server sees each site's sums.
- **Pooled.** The sites first add up their tallies in a secure sum (:meth:`OutputChecker.tally`). The server judges the total
  (:func:`assess`) and sends the findings, which every site applies. This trusts the server with the small counts, and to
  report the findings truthfully.

Start reading at :meth:`OutputChecker.release`. In a query (:mod:`hansa.analytics.rounds`), the calls come in this
order:

1. Each site calls :meth:`~OutputChecker.require_allowed` on the query's *outline*, which is what the plan alone says of
   it.
2. For the pooled scope, each site contributes its :meth:`~OutputChecker.tally`, and the server calls :func:`assess`
   with the *criteria*, the thresholds and switches that the sites have asked for.
3. Each site computes its sums, and sends what :meth:`~OutputChecker.release` returns.

Training uses only a part of this. Boosting reads ``min_rows`` and the scope, and applies them to its histograms itself
(:mod:`hansa.horizontal.gbdt.site_checks`). Metrics are checked in :mod:`hansa.learners.evaluation.metric_checks`.

Neither scope prevents differencing: two permitted results may differ in a single row. Only DP bounds that.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any, Final, NamedTuple, NewType, NoReturn, TypeAlias, final

import numpy as np

from hansa.core.disclosure.outline import (
    PER_SITE_REASON,
    Outline,
    Violation,
    describe_unlisted_column,
    find_violations,
    is_allowed_column,
    outline_round,
)
from hansa.core.disclosure.rules import MIN_ROWS_ONLY, Criteria, DisclosureRules
from hansa.core.disclosure.study_supports import Sites
from hansa.core.disclosure.supports import CohortRows, DisclosureError, RowSource, Source, Subset, Sums, Support
from hansa.core.disclosure.tallies import count_people
from hansa.core.tensor import Array
from hansa.errors import MessageRefused, PolicyRefused

Findings: TypeAlias = Mapping[str, Array]
"""The finding of each support, by its name."""

Released = NewType("Released", Mapping[str, float])
"""Metrics that have passed the output checker. Only :mod:`hansa.learners.evaluation.metric_checks` builds them.

The messages with a party's evaluation take this type, so a sender that skips the checker, or changes its result, fails the
type check. At run time and on the wire it is a plain dict, because users' own protocols build those messages too.
"""

REFUSALS: Final[Mapping[str, str]] = {
    "per_site_output": "is not true, so no result may show a single site's share",
    "min_parties": "does not allow a sum to which so few sites add rows",
    "columns": "does not list a column that the query reads",
    "require_declarations": "does not allow a query that does not declare the rows behind its sums",
    "scope": "does not allow a query whose counts jointly reveal individual rows to the server",
    "max_levels": "does not allow a column with so many levels",
    "max_levels_per_row": "does not allow so many levels or bins for the number of rows",
    "max_parameters_per_row": "does not allow so many parameters, or variables from one column, for the number of rows",
}
"""The rules that can refuse a query from public values alone. A rule's name and its text form a sentence."""


class DisclosureRefusal(PolicyRefused):
    """A rule in :data:`REFUSALS` has refused a query. Such a refusal reveals nothing about the site's rows."""

    def __init__(self, message: str, setting: str = "") -> None:
        super().__init__(message)
        self.setting = setting


def has_limits(support: Support[Any]) -> bool:
    """Return whether :meth:`OutputChecker.require_allowed_findings` limits this support's finding.

    Such findings are counts, of sites or of rows.
    """
    return isinstance(support, Sites | Subset)


class Release(NamedTuple):
    """The sums that may leave a site, and whether it withheld some because of its own rows."""

    sums: dict[str, Array]
    is_partial: bool


def assess(supports: Sequence[Support[Any]], totals: Mapping[str, Array], criteria: Criteria) -> dict[str, Array]:
    """Return the findings for the pooled tallies ``totals``.

    Raises:
        DisclosureError: nothing of this round may be released.
    """
    # A support that is not judged keeps the finding that suppresses nothing.
    findings = {support.name: support.pass_all() for support in supports}
    for support in _select_judged(supports, criteria):
        findings[support.name] = support.assess(totals[support.name], criteria)
    return findings


def _select_judged(supports: Sequence[Support[Source]], criteria: Criteria) -> list[Support[Source]]:
    """Return the supports to check. Those that guard against inference are checked only with ``check_inference``."""
    return [support for support in supports if criteria.check_inference or not support.guards_inference]


@final
@dataclass(frozen=True)
class OutputChecker:
    """A site's disclosure control. The runtime puts it into the party's :class:`~hansa.core.examples.Shard`.

    Args:
        min_rows: the minimum number of rows behind a released number.
        rules: the further rules.
        check_inference: whether to withhold, beyond small cells, the numbers from which a few people's values can be
            inferred, such as adjacent steps of a survival curve, or a cohort that leaves out one person. An empty cohort,
            level or bin is then suppressed like a small one.
        min_parties: the minimum number of sites that must add to a secure sum over a plan's cohort or variables.
        allows_per_site_output: whether a result may show this site's share on its own.
        allows_site_terms: whether a model may adjust for site even so. The server then sees that share, and hides it.
    """

    min_rows: int
    rules: DisclosureRules = MIN_ROWS_ONLY
    check_inference: bool = True
    min_parties: int = field(default=1, kw_only=True)
    allows_per_site_output: bool = field(default=False, kw_only=True)
    allows_site_terms: bool = field(default=False, kw_only=True)

    def for_plan(self, min_rows: int) -> OutputChecker:
        """Return the checker for a plan whose own threshold is ``min_rows``, which may be the stricter one."""
        if self.min_rows > 1:
            if min_rows <= self.min_rows:
                return self
            return replace(self, min_rows=min_rows)

        # An owner who allows results from single rows has no use for rules that protect them.
        rules = replace(MIN_ROWS_ONLY, columns=self.rules.columns, check_implied_counts=self.rules.check_implied_counts)
        return OutputChecker(min_rows, rules, check_inference=False, allows_per_site_output=self.allows_per_site_output)

    @property
    def checks_training(self) -> bool:
        """Whether the metrics and boosting histograms of a training run are checked too."""
        return self.rules.check_training and self.min_rows > 1

    def passes_locally(self, supports: Sequence[Support[Source]], source: Source) -> bool:
        """Return whether this site's own rows allow any release with these supports."""
        own = {support.name: support.tally(source) for support in supports}
        return self._assess_locally(supports, own) is not None

    @cached_property
    def criteria(self) -> Criteria:
        """The criteria that this site asks for."""
        # An empty cohort, level or bin must look like one of a single person, or a query could test who is in the data.
        return Criteria(
            min_rows=self.min_rows,
            check_inference=self.check_inference,
            hide_empty_cells=self.rules.hide_empty_cells or self.check_inference,
            hide_inner_zeros=self.rules.hide_empty_cells,
            check_complements=self.rules.check_complements,
            check_dominance=self.rules.check_dominance,
            check_implied_counts=self.rules.check_implied_counts,
        )

    @cached_property
    def _local_criteria(self) -> Criteria:
        """The criteria for this site's own tallies."""
        # A zero is what the site sends for a suppressed cell, so its empty cells already look like small ones.
        return replace(self.criteria, hide_empty_cells=False)

    def require_allowed(self, outline: Outline) -> None:
        """Apply the rules that need no rows.

        Raises:
            PolicyRefused: the outline breaks one.
        """
        for violation in find_violations(self.rules, outline):
            _refuse(violation)

    def require_allowed_columns(self, names: Collection[str]) -> None:
        """Check the columns that a query reads, as the table spells them.

        Raises:
            PolicyRefused: the rule ``columns`` does not list one.
        """
        if not self.rules.columns:
            return

        for name in sorted(names):
            if not is_allowed_column(self.rules, name):
                _refuse(describe_unlisted_column(name))

    def require_per_site_output(self) -> None:
        """Raise ``PolicyRefused`` unless a result may show this site's share on its own."""
        if not self.allows_per_site_output:
            raise DisclosureRefusal(f"[policy] per_site_output {PER_SITE_REASON}", "per_site_output")

    def require_allowed_findings(self, supports: Sequence[Support[Any]], findings: Findings) -> None:
        """Apply this site's limits to the server's findings.

        Raises:
            PolicyRefused: the pooled rows, or the sites that have them, are too few.
            MessageRefused: the findings do not match the supports.
        """
        _require_matching(findings, supports)
        self._require_within_limits(supports, findings)
        self._require_enough_sites(supports, findings)

    def tally(self, supports: Sequence[Support[Source]], source: Source) -> dict[str, Array]:
        """Return this site's part of the pooled tallies. With the site scope, it holds only what the site will release.

        Raises:
            PolicyRefused: the site takes no part.
        """
        self.require_allowed(outline_round(supports))
        self._require_site_size(source)

        own = {support.name: support.tally(source) for support in supports}
        if not self.judges_locally(supports, source):
            return own

        # The server must judge the rows that will be in the sums, so the tallies omit what this site will withhold.
        findings = self._assess_locally(supports, own)
        if findings is None:
            return {name: np.zeros_like(tally) for name, tally in own.items()}
        return {support.name: support.censor(own[support.name], findings[support.name]) for support in supports}

    def release(
        self, sums: Sums, supports: Sequence[Support[Source]], source: Source, pooled: Findings | None = None
    ) -> Release:
        """Return the sums as they may leave the site.

        Args:
            sums: the site's sums, by name.
            supports: their supports.
            source: the site's rows.
            pooled: the server's findings; None if the server sees this site's sums, which must then be safe on their own.

        Raises:
            PolicyRefused: the rules allow no part of these sums, for a reason that concerns no single row.
            MessageRefused: the findings do not match the supports.
        """
        self.require_allowed(outline_round(supports, sums.keys()))
        self._require_site_size(source)

        # The site scope: withhold what fails on this site's own rows.
        released = dict(sums)
        is_partial = False
        if pooled is None or self.judges_locally(supports, source):
            released = self._withhold_locally(sums, supports, source)
            is_partial = not all(_is_unchanged(released[name], sums[name]) for name in sums)

        # The pooled scope: withhold what the server has found to fail on all sites' rows.
        if pooled is not None:
            self.require_allowed_findings(supports, pooled)
            released = _withhold(released, supports, pooled)

        return Release(released, is_partial)

    def judges_locally(self, supports: Sequence[Support[Source]], source: Source) -> bool:
        """Return whether the site applies the rules to its own rows before a secure sum.

        It does so if its scope is ``site``, or if its rows fail a support that must be judged locally.
        """
        is_strict = self.rules.check_implied_counts
        local_supports = [
            support for support in supports if support.is_local or (is_strict and support.is_local_if_strict)
        ]
        return self.rules.scope == "site" or not self.passes_locally(local_supports, source)

    def _withhold_locally(self, sums: Sums, supports: Sequence[Support[Source]], source: Source) -> dict[str, Array]:
        """Return the sums with zeros in place of whatever fails on this site's own rows."""
        tallies = {support.name: _tally_once(support, source) for support in _select_judged(supports, self.criteria)}
        findings = self._assess_locally(supports, tallies)
        if findings is None:
            return {name: np.zeros(np.shape(values)) for name, values in sums.items()}
        return _withhold(sums, supports, findings)

    def _assess_locally(self, supports: Sequence[Support[Any]], own: Mapping[str, Array]) -> Findings | None:
        """Return the findings for this site's own tallies; None if nothing may be released."""
        findings = {support.name: support.pass_all() for support in supports}
        try:
            for support in _select_judged(supports, self.criteria):
                findings[support.name] = support.assess_locally(own[support.name], self._local_criteria)
            self._require_within_limits(supports, findings)
        except DisclosureError, PolicyRefused:
            return None
        return findings

    def is_small_site(self, source: RowSource) -> bool:
        """Return whether the site has some rows, but fewer than ``min_site_rows``."""
        return self.count_people_if_small(source) > 0

    def count_people_if_small(self, source: RowSource) -> int:
        """Return the number of the site's people if they are fewer than ``min_site_rows``, and otherwise 0."""
        if not self.rules.min_site_rows:
            return 0

        # The size is that of the whole site, before the plan's criteria select a cohort. Otherwise the submitter could
        # find out which site has the rare rows.
        site = source.before_criteria() if isinstance(source, CohortRows) else source
        people = count_people(site.persons, np.ones(len(site), bool))
        return people if people < self.rules.min_site_rows else 0

    def _require_site_size(self, source: RowSource) -> None:
        if self.is_small_site(source):
            minimum = self.rules.min_site_rows
            raise PolicyRefused(f"[policy.disclosure] min_site_rows = {minimum} allows no exact query on this dataset")

    def _require_enough_sites(self, supports: Sequence[Support[Any]], findings: Findings) -> None:
        """Raise ``PolicyRefused`` if some sites, but fewer than ``min_parties``, add to one of the sums."""
        for support in supports:
            if not isinstance(support, Sites):
                continue

            for label, sites in zip(support.labels, findings[support.name], strict=True):
                if 0 < sites < self.min_parties:
                    raise DisclosureRefusal(
                        f"[policy] min_parties = {self.min_parties} does not allow a sum to which fewer sites add {label};"
                        " a site without such rows does not count",
                        "min_parties",
                    )

    def _require_within_limits(self, supports: Sequence[Support[Any]], findings: Findings) -> None:
        """Raise ``PolicyRefused`` if a subset has too few rows for its parameters, levels or bins."""
        for support in supports:
            if not isinstance(support, Subset):
                continue

            rows = findings[support.name].item()
            requests = (
                ("max_parameters_per_row", support.parameters, "parameters"),
                ("max_parameters_per_row", support.derived_terms, "variables or weightings of one column"),
                ("max_levels_per_row", support.levels, "levels"),
                ("max_levels_per_row", support.bins, "bins"),
            )
            for setting, count, noun in requests:
                # A limit of 0 turns the rule off. The factor keeps rounding from rejecting a count at the limit itself.
                limit = getattr(self.rules, setting)
                if limit and rows and count > limit * rows * (1 + 1e-9):
                    raise DisclosureRefusal(
                        f"[policy.disclosure] {setting} = {limit:g} does not allow {count} {noun} for {rows:.0f}"
                        f" {support.description}; use at most {int(limit * rows)}",
                        setting,
                    )


NEW_NODE_CHECKER: Final = OutputChecker(5, DisclosureRules(), min_parties=2, allows_site_terms=True)
"""The checker of a node whose owner has not changed its policy."""


def _tally_once(support: Support[Source], source: Source) -> Array:
    """Return a site's own tally, which it needs in every round. A source that can remember it is spared the work."""
    if support.tally_key is None or not isinstance(source, CohortRows):
        return support.tally(source)

    return source.remember(f"tally/{support.name}", support.tally_key, lambda: support.tally(source))


def _is_unchanged(released: Array, original: Array) -> bool:
    return released is original or np.array_equal(released, original, equal_nan=True)


def _refuse(violation: Violation) -> NoReturn:
    raise DisclosureRefusal(f"[policy.disclosure] {violation.setting} {violation.reason}", violation.setting)


def _require_matching(findings: Findings, supports: Sequence[Support[Any]]) -> None:
    """Raise ``MessageRefused`` unless the server's findings have the form of the supports' own."""
    for support in supports:
        expected = support.pass_all()
        finding = findings.get(support.name)
        if finding is None or finding.shape != expected.shape or finding.dtype != expected.dtype:
            raise MessageRefused(f"the server sent no valid finding for '{support.name}'")


def _withhold(sums: Sums, supports: Sequence[Support[Any]], findings: Findings) -> dict[str, Array]:
    """Return the sums with zeros in place of what the findings suppress."""
    released = dict(sums)
    for support in supports:
        released.update(support.withhold(released, findings[support.name]))
    return released
