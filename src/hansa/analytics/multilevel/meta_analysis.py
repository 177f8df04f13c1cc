"""Two-stage meta-analysis: each site fits the same regression, and the server pools the sites' coefficients.

A coefficient can mean different things at two sites. If a site lacks a factor's reference level, its contrasts are against
another level, and so are the main effects of whatever interacts with that factor. Such a site is left out for these terms.
:mod:`hansa.analytics.multilevel.pooling` has the formulas.
"""

from __future__ import annotations

import dataclasses
import math
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass
from typing import Final, NamedTuple, final

import numpy as np
from msgspec.structs import replace

from hansa.analytics.compound.groups import PerSite, count_rows_used
from hansa.analytics.compound.query import CompoundQuery, Inputs, Outcomes, Part
from hansa.analytics.compound.selected import Selectable, Selected
from hansa.analytics.inference.coefficients import PERFECT_FIT, add_ratios
from hansa.analytics.inference.cox import Cox
from hansa.analytics.inference.model_output import (
    CHOSEN_CLUSTERS,
    LAST_DIGITS,
    NO_COVARIANCE,
    SPARSE_LEVEL,
    get_exact,
    hide_lines,
    is_infinite,
    is_rounded,
    list_shown,
    round_like,
)
from hansa.analytics.inference.newton import INTERCEPT
from hansa.analytics.inference.regression import Regression
from hansa.analytics.multilevel import pooling
from hansa.analytics.multilevel.site_counts import add_site_columns
from hansa.analytics.multilevel.site_covariates import list_omitted_terms
from hansa.analytics.multilevel.site_fits import SiteFit, SiteFits
from hansa.analytics.p_values import compute_q, run_chi_squared_test, tabulate_coefficients
from hansa.analytics.query import Answer, Query
from hansa.analytics.table import SITE, SITE_ALIAS, Table
from hansa.config.settings import coerce_fields
from hansa.core.privacy.threat_model import ThreatModel
from hansa.errors import ConfigError, RunError, nearest

THREAT_MODEL: Final = ThreatModel(
    "The server sees each site's whole fit, with the sums of every step, and not only the terms that are pooled. It also"
    " learns which covariates a site lacks. The pooled estimates include hidden sites, whose counts a reader may find by"
    " trying all possible ones.",
    extends="hansa.analytics.compound.groups",
)

_FIXED: Final = "fixed"
_REML: Final = "REML"
_METHODS: Final = (_FIXED, "DerSimonian-Laird", _REML)
_WALD_COLUMNS: Final = ("coefficient", "standard_error", "p_value", "ci_lower", "ci_upper")
_MIN_HIDDEN_LINES: Final = 2
"""A single hidden estimate would follow from the pooled one and those that are shown."""
_ON_HIDDEN_LINES: Final = (SPARSE_LEVEL, NO_COVARIANCE, PERFECT_FIT)
"""The beginnings of the remarks that would tell which of the hidden sites has the small count."""
_INFINITE_ADVICE: Final = "Such a site has a group with only one outcome, which a model of all sites together can use"
_RATIO_BY_FAMILY: Final = {"logistic": "odds_ratio", "poisson": "rate_ratio"}


class _Coding(NamedTuple):
    """The coding that the pooled coefficients share: each factor's reference level, and the key by which names match."""

    references: Mapping[str, str]
    key: Callable[[str], str]


@final
@dataclass(frozen=True)
class MetaAnalysis(Selectable, CompoundQuery):
    """Each site's own estimate of a regression's coefficients, pooled with a fixed effect and with random effects.

    The answer has a row for each site, and the rows ``fixed``, ``DerSimonian-Laird`` and ``REML``. With several terms it shows
    the first, and its ``tables`` have all. A site omits a covariate that it lacks. The pooled rows include the sites whose
    own rows are hidden, and the query is refused if a disclosure rule withholds a whole fit. A site that has no finite estimate,
    or whose coefficient has another meaning, is left out with a remark. Every site's policy must set ``per_site_output = true``.

    Args:
        model: the :class:`Regression` or :class:`Cox` that each site fits.
        terms: the names of the coefficients to pool, such as ``"age"`` or ``"arm[T.drug]"``. A factor's name stands for all
            of its contrasts. By default, all but the intercept are pooled.
    """

    model: Query
    _: KW_ONLY
    terms: tuple[str, ...] | str = ()

    def __post_init__(self) -> None:
        coerce_fields(self)
        if isinstance(self.terms, str):
            object.__setattr__(self, "terms", (self.terms,))
        if not isinstance(self.model, Regression | Cox):
            raise ConfigError(f"MetaAnalysis: model must be a Regression or a Cox, not {type(self.model).__name__}")
        if self.model.by is not None:
            raise ConfigError("MetaAnalysis: the model is already fitted per site; remove its setting by")

    @property
    def _regression(self) -> Regression | Cox:
        assert isinstance(self.model, Regression | Cox)
        return self.model

    @property
    def site_model(self) -> Regression | Cox:
        """The model that a site fits if it has every covariate."""
        model = self._regression

        # Within one site, a stratum per site changes no estimate, and it keeps the event times from the server.
        if isinstance(model, Cox) and not {SITE, SITE_ALIAS} & set(model.strata):
            return dataclasses.replace(model, strata=(SITE, *model.strata))
        return model

    def expand(self) -> Query:
        # What a site lacks depends on the rows that the model selects.
        criterion = self._regression.where_criterion
        if criterion is None:
            return self
        return Selected(dataclasses.replace(self, model=dataclasses.replace(self._regression, where=None)), criterion)

    def list_stages(self) -> Sequence[Sequence[Query]]:
        # A fit that lacks a covariate fails by its first step, so the rounds of one fit suffice for the second too.
        return [[self.site_model]]

    def check(self, table: Table) -> None:
        PerSite(self.site_model).check(table)

    def list_parts(self, outcomes: Outcomes) -> Mapping[str, Inputs]:
        return SiteFits(self.site_model).list_parts(outcomes)

    def make_part(self, name: str, inputs: Inputs) -> Part:
        return SiteFits(self.site_model).make_part(name, inputs)

    def combine(self, outcomes: Outcomes) -> Answer:
        fits, remarks = SiteFits(self.site_model).collect(outcomes)
        remarks += _merge_remarks(fits)
        coding = _Coding(_choose_references(fits), _choose_key(fits))

        for spline in self._regression.list_open_splines():
            remarks.append(f"Each site chooses its own knots for {spline.name}, so those coefficients are not pooled.")

        tables = {}
        for term in self._list_terms(fits, coding):
            tables[term] = self._pool_term(term, fits, coding).with_remarks(*remarks)

        models = {site_fit.site: site_fit.answer for site_fit in fits}
        n_sites = SiteFits(self.site_model).count_sites_with_covariates(outcomes)
        tables = {term: add_site_columns(table, term, models, n_sites) for term, table in tables.items()}

        pooled_tables = [table for table in tables.values() if table.rows]
        if not pooled_tables:
            reasons = " ".join(next(iter(tables.values())).sentences)
            raise RunError(f"no term can be pooled. {reasons.removesuffix('.')}")

        answer = pooled_tables[0]
        return replace(answer, tables=tables) if len(tables) > 1 else answer

    def _list_terms(self, fits: Sequence[SiteFit], coding: _Coding) -> list[str]:
        """Return the names of the coefficients to pool.

        Raises:
            RunError: no site has one of ``terms``.
        """
        names_by_key: dict[str, str] = {}
        for site_fit in fits:
            for name in site_fit.fit.names:
                if not self._find_other_scale(site_fit, name, coding):
                    names_by_key.setdefault(coding.key(name), name)

        all_names = list(dict.fromkeys(name for site_fit in fits for name in site_fit.fit.names))
        names = list(names_by_key.values())
        if not self.terms:
            return [name for name in names if name != INTERCEPT] or all_names[-1:]

        terms = []
        for term in self.terms:
            matches = _match_term(term, names) or _match_term(term, all_names)
            if not matches:
                raise RunError(f"no site's fit has the term {term!r}", remedy=nearest(term, all_names))
            terms += matches
        return list(dict.fromkeys(terms))

    def _find_other_scale(self, site_fit: SiteFit, name: str, coding: _Coding) -> str:
        """Return why a site's coefficient does not mean what it does at the other sites; empty if it does."""
        variables = site_fit.model.find_variables(site_fit.fit, name)
        if any(variables <= set(term) for term in list_omitted_terms(self._regression, site_fit.omitted)):
            return f"that coefficient has another meaning without {', '.join(site_fit.omitted)}"

        if interactions := site_fit.model.list_omitted_interactions(site_fit.fit, name):
            return f"that coefficient has another meaning without {', '.join(interactions)}"

        factors, splines = site_fit.model.list_coding_dependencies(site_fit.fit, name)
        if splines:
            return f"it chooses its own knots for {splines[0]}; give the knots and their bounds in the formula"

        for column in factors:
            level = site_fit.references[column]
            if coding.key(level) != coding.key(coding.references[column]):
                return f"its reference level of {column} is {level}, and not {coding.references[column]}"
        return ""

    def _pool_term(self, term: str, fits: Sequence[SiteFit], coding: _Coding) -> Answer:
        """Return the meta-analysis of one coefficient; an empty answer if fewer than two sites estimate it."""
        rows = {}
        hidden = []
        remarks = []
        for site_fit in fits:
            name = next((name for name in site_fit.fit.names if coding.key(name) == coding.key(term)), None)
            if name is None:
                reason = "its fit lacks that term, for which it has no people or only a few"
            elif is_infinite(site_fit.answer, name) and not is_rounded(site_fit.answer):
                reason = f"its estimate is infinite. {_INFINITE_ADVICE}"
            elif (
                not is_infinite(site_fit.answer, name)
                and not 0 < get_exact(site_fit.answer)["standard_error"][name] < math.inf
            ):
                reason = "its estimate has no standard error"
            else:
                reason = self._find_other_scale(site_fit, name, coding)

            if reason or name is None:
                remarks.append(f"The site {site_fit.site} is left out for {term}, because {reason}.")
                continue

            row = {column: get_exact(site_fit.answer)[column][name] for column in _WALD_COLUMNS}
            if is_infinite(site_fit.answer, name):
                row["standard_error"] = math.inf
            rows[site_fit.site] = row | {"rows": site_fit.answer.notes.get("rows", count_rows_used(site_fit.answer))}
            if name not in list_shown(site_fit.answer):
                hidden.append(site_fit.site)

        estimating = [site for site, row in rows.items() if math.isfinite(row["standard_error"])]
        if len(estimating) < len(rows):
            remarks.append(
                f"At {len(rows) - len(estimating)} of the sites with hidden lines, the estimate is infinite and is left out."
                f" {_INFINITE_ADVICE}."
            )
        if len(estimating) < 2:
            lead = f"Pooling {term} needs at least 2 sites with an estimate, and there are {len(estimating)}."
            return Answer.of([], {}, kind="withheld", remarks=[lead, *remarks])

        model = self._regression
        ratio = "hazard_ratio" if isinstance(model, Cox) else _RATIO_BY_FAMILY.get(model.family, "")
        table = _tabulate(term, rows, ratio).with_remarks(*remarks)
        if hidden:
            table = _hide_sites(table, list(rows), hidden)

        # The pooled estimates and the weights would restore the digits of a single rounded site.
        return round_like(table, [site_fit.answer for site_fit in fits if site_fit.site in rows])


def _hide_sites(table: Answer, sites: Sequence[str], sparse_sites: Sequence[str]) -> Answer:
    """Return a term's table without the estimates of some sites, and of the smallest others that must cover them."""
    weights = table["weight"]
    labels = list(map(_label_site, sparse_sites))
    for label in sorted(map(_label_site, sites), key=table["rows"].__getitem__):
        if label not in labels and sum(weights[other] > 0 for other in labels) < _MIN_HIDDEN_LINES:
            labels.append(label)

    columns = hide_lines(table, labels).columns | {"rows": table.columns["rows"]}
    return replace(table, values=list(columns.values())).with_remarks(
        f"The lines of {len(labels)} sites are hidden, because some would describe very few people. The pooled estimates"
        " include them."
    )


def _label_site(site: str) -> str:
    return f"site={site}" if site in _METHODS else site


def _choose_references(fits: Sequence[SiteFit]) -> dict[str, str]:
    """Return each factor's reference level: the most common among the sites that have the most levels of it."""
    references = {}
    for column in dict.fromkeys(column for site_fit in fits for column in site_fit.references):
        with_factor = [site_fit for site_fit in fits if column in site_fit.references]
        most_levels = max(len(site_fit.fit.levels[column]) for site_fit in with_factor)
        votes = Counter(
            site_fit.references[column] for site_fit in with_factor if len(site_fit.fit.levels[column]) == most_levels
        )
        ((references[column], _),) = votes.most_common(1)
    return references


def _choose_key(fits: Sequence[SiteFit]) -> Callable[[str], str]:
    """Return what identifies a name across sites. They may spell a level in different case, unless one has both spellings."""
    for site_fit in fits:
        name_lists: list[Sequence[float | str]] = [site_fit.fit.names, *site_fit.fit.levels.values()]
        for names in name_lists:
            if len({str(name).casefold() for name in names}) < len(names):
                return str
    return str.casefold


def _match_term(term: str, names: Sequence[str]) -> list[str]:
    """Return the coefficient of this name, or else the contrasts of the factor of this name."""
    if term in names:
        return [term]

    prefixes = (f"{term}[", f"C({term})[", f"C({term},")
    return [name for name in names if name.startswith(prefixes) and "]:" not in name]


def _merge_remarks(fits: Sequence[SiteFit]) -> list[str]:
    """Return the remarks of the sites' fits, each once, and with the sites' names unless all have it."""
    sites_by_remark: dict[str, list[str]] = {}
    for site_fit in fits:
        for remark in site_fit.answer.sentences:
            # Each term's table says for itself whether it is rounded, or has hidden lines.
            if not remark.startswith(_ON_HIDDEN_LINES) and LAST_DIGITS not in remark and CHOSEN_CLUSTERS not in remark:
                sites_by_remark.setdefault(remark, []).append(site_fit.site)

    return [
        remark if len(sites) == len(fits) else f"At {', '.join(sites)}: {remark}"
        for remark, sites in sites_by_remark.items()
    ]


def _tabulate(term: str, sites: Mapping[str, Mapping[str, float]], ratio: str) -> Answer:
    """Return the table of one term, given each site's row, and the name of the coefficient's exponential if it has one."""
    errors = np.array([row["standard_error"] for row in sites.values()])
    is_finite = np.isfinite(errors)
    estimates = np.array([row["coefficient"] for row in sites.values()])[is_finite]
    variances = errors[is_finite] ** 2
    between_variances = [
        0.0,
        pooling.estimate_dersimonian_laird(estimates, variances),
        pooling.estimate_reml(estimates, variances),
    ]
    pooled = [pooling.pool(estimates, variances, tau2) for tau2 in between_variances]
    q = compute_q(estimates, variances)
    reml = pooled[-1]

    pooled_estimates = np.array([result.estimate for result in pooled])
    pooled_errors = np.array([result.standard_error for result in pooled])
    pooled_columns = tabulate_coefficients(pooled_estimates, pooled_errors, math.inf)
    columns = {name: [*(row[name] for row in sites.values()), *pooled_columns[name]] for name in _WALD_COLUMNS}
    columns = add_ratios(columns, ratio)

    sizes = [row["rows"] for row in sites.values()]
    site_gaps = [math.nan] * len(sites)
    columns["rows"] = sizes + [sum(sizes)] * len(pooled)
    weights = np.zeros(len(sites))
    weights[is_finite] = 100 * reml.weights
    columns["weight"] = weights.tolist() + [math.nan] * len(pooled)
    columns["tau2"] = [*site_gaps, *between_variances]
    columns["hartung_knapp_margin"] = [*site_gaps, math.nan, *(result.hartung_knapp_margin for result in pooled[1:])]
    columns["prediction_margin"] = [*site_gaps, math.nan, *(result.prediction_margin for result in pooled[1:])]

    degrees = len(estimates) - 1
    i_squared = 1 - degrees / q if q > degrees else 0.0
    notes = {"Q": q, "p_value": run_chi_squared_test(q, degrees)["p_value"], "I2": i_squared}

    labels = list(map(_label_site, sites))
    remarks = [f"The estimates are those of {term}, and the weights those of REML.", _describe_intervals(reml, ratio)]
    return Answer.of([*labels, *_METHODS], columns, notes, remarks=remarks, kind="meta_analysis")


def _describe_intervals(pooled: pooling.Pooled, ratio: str) -> str:
    """Return the remark with the intervals that allow for the uncertainty of tau^2, on the scale that a paper reports."""

    def format_interval(margin: float) -> str:
        ends = np.array([pooled.estimate - margin, pooled.estimate + margin])
        with np.errstate(over="ignore"):
            low, high = np.exp(ends) if ratio else ends
        return f"{low:.4g} to {high:.4g}"

    quantity = ratio.replace("_", " ") or "coefficient"
    remark = f"With REML, the 95 % Hartung-Knapp interval of the {quantity} is {format_interval(pooled.hartung_knapp_margin)}"
    if math.isnan(pooled.prediction_margin):
        return f"{remark}; a prediction interval needs 3 sites."
    return f"{remark}, and the prediction interval for a new site is {format_interval(pooled.prediction_margin)}."
