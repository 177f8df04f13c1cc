"""Linear and logistic mixed models with a random intercept per cluster, from pooled sums.

A cluster is a whole site, or lies within one. Clusters are independent, so the marginal likelihood is a sum with one term
for each, which its site computes from its own rows. The answer names none. :mod:`~hansa.analytics.multilevel.linear` and
:mod:`~hansa.analytics.multilevel.logistic` have the two algorithms.

A *summary round* first pools each column's mean and standard deviation, and the fit runs on standardized columns. After it,
the public state has the algorithm's own entries, and these:

- ``centre`` and ``scale``: the standardization of each covariate, of the response and of the offset.
- ``weight`` and ``sites``: the sum of the rows' weights, and the number of sites that have rows.
- ``clusters``: their number, present if they lie within the sites.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Annotated, ClassVar, Final, Literal, final

import numpy as np
from msgspec import structs

from hansa.analytics.cluster_robust import SEVERAL_ROWS
from hansa.analytics.factors.labels import Label
from hansa.analytics.factors.query import PREPARATION_ROUNDS, Design
from hansa.analytics.formulas.special_terms import move_special_terms
from hansa.analytics.formulas.variables import RANDOM_EFFECT
from hansa.analytics.inference import events, families, newton
from hansa.analytics.inference.cluster_counts import ALIGNED_CLUSTERS, read_cluster_counts
from hansa.analytics.inference.coefficients import Estimates, estimate_residual_rounding
from hansa.analytics.inference.design_matrix import ModelSettings, flag_weights
from hansa.analytics.inference.events import EventValue
from hansa.analytics.multilevel import linear, logistic
from hansa.analytics.multilevel.estimates import VARIANCE_COMPONENTS, MixedFit, Sample
from hansa.analytics.multilevel.site_effects import RandomInterceptModel, WithSiteEffects
from hansa.analytics.query import (
    CHECKS_INFERENCE,
    REPEATED_PEOPLE,
    Answer,
    Query,
    State,
    Sums,
    get_min_rows,
    list_weight_remarks,
    require_rows,
)
from hansa.analytics.table import SITE, SITE_ALIAS, TARGET, Table
from hansa.analytics.wide_sums import MOMENTS_SHAPE, decode_moments, encode_moments
from hansa.config import validation
from hansa.config.families import R_SPELLINGS, normalize_family
from hansa.config.settings import coerce_fields
from hansa.core.disclosure import Support
from hansa.core.privacy.threat_model import THE_SERVER, Harm, Leak, ThreatModel, ThreatStatement
from hansa.core.tensor import Array
from hansa.errors import ConfigError, DataError, RunError

THREAT_MODEL: Final = ThreatModel(
    "The answer shows no single site, but secure aggregation does not hide a few sites from the server. Each site's term"
    " depends on its size in a known, nonlinear way, and the server sees the total at 5 to 20 parameter values. With up to"
    " about ten sites, assume that it can solve for each site's number of rows and the means of its outcome and covariates,"
    " or in a logistic model its number of events. The sums carry no names, but a site's size usually identifies it. A site"
    " with fewer than ``min_rows`` complete rows therefore takes no part if the clusters are the sites."
    " The parties receive the pooled means and standard"
    " deviations, and the parameters of every step.",
    extends="hansa.analytics.inference.checked_model",
    statements=(
        ThreatStatement(
            "With clusters within the sites, the server can likewise separate the clusters by their number of rows,"
            " so assume that it learns the means of the outcome and the covariates of a cluster, or a person, whose"
            " number of rows no other has, though not whose they are.",
            when=lambda run: not run.component._is_by_site,
        ),
    ),
    reveals=(Leak(f"{THE_SERVER} may be able to work out the size and the means of each site or cluster", Harm.SITE),),
)

_ROWS_PER_COEFFICIENT: Final = 10
"""The rows that a site needs if the server sees its own sums, as in a regression."""
_FEW_CLUSTERS: Final = 10
_CLUSTER_SUMS: Final = ("clusters", "people in small clusters", "stores site")
"""The sums that the setting ``cluster`` adds to the summary round."""
_IGNORES_PEOPLE: Final = (
    f"{SEVERAL_ROWS}, but the model ignores that, so its standard errors and tests can be far off. Write (1 | person) as the"
    " formula's random effect, or use Regression, which clusters by person."
)
_STORED_SITE: Final = (
    "Each party is one site, whatever its own column 'site' holds. To group by that column, give it another name among the"
    " plan's variables."
)

# The pooled moments, and the state's centres and scales, cover the covariates, then the response, then the offset.
_COVARIATES: Final = slice(None, -2)
_RESPONSE: Final = -2
_OFFSET: Final = -1


@final
@dataclass(frozen=True, kw_only=True)
class MixedModel(RandomInterceptModel):
    """A linear or logistic mixed model with a random intercept per site, per person, or per value of a column.

    The answer has the fixed effects, and tables such as ``variance components``. Rows with a missing value are
    excluded, and the source's weights count as frequencies.

    >>> MixedModel(formula="ill ~ age + sex", family="logistic").target
    'ill'

    Args:
        formula: the outcome and the fixed effects, such as ``"pressure ~ age * sex"``. As in lme4, a term such as
            ``(1 | ward)`` sets ``cluster``.
        cluster: the column whose values have an intercept each, or ``"person"`` for the person column that each site's
            source names. Equal values at two sites are two clusters. By default each site is one cluster.
        family: ``"linear"``, or ``"logistic"`` for a binary outcome.
        method: ``"reml"`` or ``"ml"``. By default a linear model uses REML, unless it has ``likelihood_ratio_tests``. A
            logistic one always uses maximum likelihood.
        site_effects: whether to add the table ``site effects``, with each site's predicted intercept. Every site's policy
            must then set ``per_site_output = true``.
        columns, target: the covariates and the outcome, in place of a formula.
        event_value: the value or values of the outcome that count as 1. Not needed for 0/1, booleans, or an unambiguous
            pair such as no/yes.
        factors: the numeric covariates that are categorical codes.
        levels: for some factors, the levels to use. Otherwise those with at least ``min_rows`` rows are discovered.
        reference: for some factors, the reference level. Otherwise it is the first.
        contrasts, likelihood_ratio_tests: tests of the fixed effects, as in :class:`Regression`.
    """

    formula: str = ""
    cluster: str | None = None
    family: Annotated[Literal["linear", "logistic"], R_SPELLINGS] = "linear"
    method: Literal["reml", "ml"] | None = None
    site_effects: bool = False
    columns: tuple[str, ...] = ()
    target: str = TARGET
    event_value: EventValue = None
    factors: tuple[str, ...] = ()
    levels: Mapping[str, tuple[Label, ...]] = field(default_factory=dict, hash=False)
    reference: Mapping[str, Label] = field(default_factory=dict, hash=False)
    contrasts: tuple[str, ...] = ()
    likelihood_ratio_tests: tuple[str, ...] = ()

    cells: ClassVar[frozenset[str]] = frozenset({"rows", "level rows"})
    _supports_offset: ClassVar[bool] = True
    _supports_computed_response: ClassVar[bool] = True

    def __post_init__(self) -> None:
        coerce_fields(self)
        move_special_terms(self, (RANDOM_EFFECT,))
        normalize_family(self, ("linear", "logistic"))
        if self.method is not None:
            validation.choice("MixedModel.method", self.method, ("reml", "ml"))
        if self.family == "logistic" and self.method == "reml":
            raise ConfigError("MixedModel: REML is defined only for family='linear'; remove method")
        if self.likelihood_ratio_tests and self.method == "reml":
            raise ConfigError(
                "MixedModel: likelihood_ratio_tests are not valid with REML, whose likelihoods are not comparable between"
                " different fixed effects; remove method"
            )
        if self.site_effects and not self._is_by_site:
            raise ConfigError(
                f"MixedModel: the intercepts per {self.cluster} are never released, since they may describe single people;"
                " remove site_effects"
            )

        object.__setattr__(self, "event_value", events.normalize_event("MixedModel", self.event_value))
        self._normalize_factors()
        if not self._is_by_site and self.cluster in self._declare_levels():
            raise ConfigError(
                f"MixedModel: '{self.cluster}' is already the random intercept; remove it from the factors"
            )

    @property
    def model_settings(self) -> ModelSettings:
        return ModelSettings(
            family=self.family,
            outcome_columns=(self.target,),
            target=self.target,
            has_event_value=self.event_value is not None,
            cluster=self.cluster,
        )

    @property
    def separates_sites(self) -> bool:
        return self._is_by_site

    @property
    def _is_by_site(self) -> bool:
        """Whether each site is one cluster. The plan alone decides this, because it determines what is disclosed."""
        return self.cluster in (None, SITE, SITE_ALIAS)

    @property
    def _cluster_column(self) -> str | None:
        return None if self._is_by_site else self.cluster

    @property
    def searches(self) -> bool:  # type: ignore[override]
        """Whether the sums of several rounds jointly reveal a few rows, as those of small clusters do."""
        return not self._is_by_site

    def expand(self) -> Query:
        return WithSiteEffects(replace(self, site_effects=False)) if self.site_effects else super().expand()

    @property
    def rounds(self) -> int:
        steps = linear.MAX_STEPS if self.family == "linear" else newton.MAX_STEPS + 1
        return PREPARATION_ROUNDS + 1 + steps

    @property
    def fewest(self) -> int:
        """The minimum number of rows at a party whose local sums are visible, if no covariate is a factor."""
        return _ROWS_PER_COEFFICIENT * (1 + len(self._formula.terms))

    def list_labels(self) -> Sequence[tuple[str, Label]]:
        return [*super().list_labels(), *events.list_event_labels(self.target, self.event_value)]

    def check(self, table: Table) -> None:
        for name in self.list_covariates():
            if self._is_by_site and table.is_site(name):
                raise DataError(
                    f"MixedModel: '{name}' is already the random intercept; remove it from the covariates, or use"
                    " Regression for a fixed effect per site"
                )
        super().check(table)

    @property
    def _is_reml(self) -> bool:
        return self.family == "linear" and self.method != "ml" and not self.likelihood_ratio_tests

    # A party's sums.

    def read_response(self, table: Table) -> Array:
        """Return each row's outcome as the model reads it, with 1 for an event, and NaN where it is missing."""
        if self.computed_response is not None:
            return self.computed_response.evaluate(table)
        if self.family == "logistic" or self.event_value is not None or events.is_coded_as_text(table, self.target):
            return events.read_events(table, self.target, self.event_value)
        return table.columns([self.target])[:, 0]

    def _name_numbers(self) -> Sequence[str]:
        response = self.target if self.computed_response is None else self.computed_response.text
        return [response, *(offset.text for offset in self._formula.offsets)]

    def _read_numbers(self, table: Table) -> Array:
        """Return the response and the offset as columns, shape (rows, 2)."""
        y = families.drop_rare_errors(table, self.family, self.read_response(table))
        offset = self._read_offset(table)
        if self.family == "linear":  # with the identity link, the offset can move into the response
            return np.column_stack([y - offset, np.zeros(len(y))])
        return np.column_stack([y, offset])

    def _get_shapes(self, design: Design, state: State) -> Mapping[str, tuple[int, ...]]:
        size = 1 + len(self._name_coefficients(design))
        if _is_fitting(state):
            algorithm = linear if self.family == "linear" else logistic
            return {"rows": (), **algorithm.list_shapes(state, size)}

        moments = (size + 1, *MOMENTS_SHAPE)
        return {
            "rows": (),
            "sites": (),
            "bad": (),
            "moments": moments,
            "weighted": (2,),
            "event": events.SPELLING_SHAPE,
            **({} if self.cluster is None else dict.fromkeys(_CLUSTER_SUMS, ())),
        }

    def _declare_supports(self, design: Design, state: State) -> Sequence[Support[Table]]:
        coefficients = 1 + len(self._name_coefficients(design))
        min_local_rows = _ROWS_PER_COEFFICIENT * coefficients
        rows = self._declare_rows(design, parameters=coefficients + 1, min_local_rows=min_local_rows)

        # The server can separate the clusters' terms, so a site that is one cluster needs enough rows of its own.
        site_rows = replace(
            self._declare_rows(design),
            name="site rows",
            levels=0,
            is_local=self._is_by_site,
            is_local_if_strict=True,
        )
        return [rows, site_rows, *self._declare_matrix(design, self.target, outcome_index=0)]

    def _compute_sums(self, table: Table, design: Design, state: State) -> Sums:
        x, numbers, weights = self._build_matrix(table, design)
        if not _is_fitting(state):
            is_invalid = self.family == "logistic" and not np.isin(numbers[:, 0], (0, 1)).all()
            return {
                "rows": np.asarray(len(x)),
                "sites": np.asarray(len(x) > 0),
                "bad": np.asarray(is_invalid),  # counts parties, since a row count could be a small cell
                "moments": np.array([encode_moments(column, weights) for column in (*x.T, *numbers.T)]),
                "weighted": flag_weights(table, weights),
                "event": events.spell_event(table, self.target, self.event_value),
                **({} if self.cluster is None else self._summarize_clusters(table, design)),
            }

        codes = self._read_clusters(table, design)
        order = np.argsort(codes, kind="stable")
        codes = codes[order]
        weights = weights[order]

        standardized = (np.column_stack([x, numbers])[order] - state["centre"]) / state["scale"]
        x = np.column_stack([np.ones(len(x)), standardized[:, _COVARIATES]])
        y = standardized[:, _RESPONSE]
        if self.family == "linear":
            sums = linear.compute_sums(x, y, weights, codes, state, _get_sample(state))
        else:
            sums = logistic.compute_sums(x, y, standardized[:, _OFFSET], weights, codes, state, _get_sample(state))
        return {"rows": np.asarray(len(x)), **sums}

    def _read_clusters(self, table: Table, design: Design) -> Array:
        if not self._is_by_site:
            return super()._read_clusters(table, design)

        mask, _, _ = self._select_rows(table, design)
        return np.zeros(np.count_nonzero(mask), np.intp)

    def _summarize_clusters(self, table: Table, design: Design) -> Sums:
        mask, _, _ = self._select_rows(table, design)
        persons = np.flatnonzero(mask) if table.persons is None else table.persons[mask]
        member_clusters, members = np.unique([self._read_clusters(table, design), persons], axis=1)
        is_small = np.bincount(member_clusters) < (1 if table.checker is None else table.checker.min_rows)

        return {
            "clusters": np.asarray(len(is_small)),
            "people in small clusters": np.asarray(len(np.unique(members[is_small[member_clusters]]))),
            "stores site": np.asarray(self.cluster == SITE_ALIAS and not table.is_site(SITE_ALIAS)),
        }

    # The server's steps.

    def _needs_clusters(self, total: Sums) -> bool:
        return not self._is_by_site

    def _advance(self, design: Design, state: State, total: Sums) -> State | Answer:
        names = [newton.INTERCEPT, *self._name_coefficients(design)]
        if not _is_fitting(state):
            self._require_contrasts(design, names)
            return self._start_fit(design, total, len(names))

        try:
            if self.family == "linear":
                result = linear.advance(state, total, _get_sample(state), names, is_reml=self._is_reml)
            else:
                result = logistic.advance(state, total, _get_sample(state), names)
        except RunError as error:
            # The errors of Newton's method suggest the penalties of Regression, which this model lacks.
            if "ridge" not in error.remedy:
                raise
            raise RunError(error.what, remedy="remove a column, or merge rare levels") from error

        if isinstance(result, MixedFit):
            return self._report(design, state, total, self._undo_standardization(result, state))
        return {**state, **result}

    def _start_fit(self, design: Design, total: Sums, size: int) -> State:
        """Check the pooled summary, choose how to standardize each column, and return the state of the first step."""
        require_rows(np.nan_to_num(total["rows"]).item(), size + 2)
        invalid_parties = round(total["bad"].item())
        if invalid_parties:
            raise RunError(
                f"at {invalid_parties} of the parties, rows have a target that is invalid for a logistic model",
                remedy="set event_value to the code or codes of the event",
            )

        moments = decode_moments(total["moments"])
        counts = {"weight": np.array(float(moments.weight[0])), "sites": np.array(round(total["sites"].item()))}
        if not self._is_by_site:
            counts["clusters"] = np.array(round(total["clusters"].item()))
            self._require_hidden_people(total)

        sample = _get_sample(counts)
        _require_replication(sample, size)

        centre = moments.mean.copy()
        scale = moments.scale
        scale[_OFFSET] = 1.0
        if self.family == "linear":
            first_step = linear.start()
        else:
            first_step = logistic.start(self._guess_coefficients(float(centre[_RESPONSE]), size), sample)
            centre[_RESPONSE] = 0.0
            scale[_RESPONSE] = 1.0

        design = design.add_remarks(
            *events.describe_event(self.target, self.event_value, total["event"]),
            *self._describe_factors(design),
            *list_weight_remarks(bool(total["weighted"][0] > 0.5)),
        )
        if total.get("stores site", 0) > 0.5:
            design = design.add_remarks(_STORED_SITE)
        if self._is_by_site and REPEATED_PEOPLE in total:
            design = design.add_remarks(_IGNORES_PEOPLE)
        return design.to_state({**first_step, "centre": centre, "scale": scale, **counts})

    def _require_hidden_people(self, total: Sums) -> None:
        """Raise ``RunError`` if a few people are one of a few clusters, whose variance would then give their mean."""
        has_few_people = 0 < round(total["people in small clusters"].item()) < get_min_rows(total)
        if CHECKS_INFERENCE in total and has_few_people and round(total["clusters"].item()) < _FEW_CLUSTERS:
            raise RunError(
                f"one of the few clusters by '{self.cluster}' has fewer than min_rows people, and the fit would describe them",
                remedy="merge its rare values, or make it a factor of a Regression",
            )

    def _report_clusters(self, answer: Answer, total: Sums) -> Answer:
        """Add the remarks on clusters within the sites, and on whether they account for the rows of one person."""
        counts = read_cluster_counts(total)
        if counts.is_chosen:
            answer = answer.with_remarks(f"Equal values of {self.cluster} at two sites are two clusters.")
        if counts.is_aligned:
            answer = answer.with_remarks(ALIGNED_CLUSTERS)
        if REPEATED_PEOPLE not in total:
            return answer

        if counts.splits_people or (counts.is_chosen and counts.clusters < total[REPEATED_PEOPLE]):
            return answer.with_remarks(_IGNORES_PEOPLE)
        return answer.with_remarks(f"{SEVERAL_ROWS}, which share that person's random intercept.")

    def _guess_coefficients(self, event_rate: float, size: int) -> Array:
        """Return the coefficients of the logistic model that has only an intercept."""
        if event_rate in (0, 1):
            rows = "every row" if event_rate else "no row"
            raise RunError(f"{rows} has the event in '{self.target}'", remedy="check the column, and event_value")
        return np.append(math.log(event_rate / (1 - event_rate)), np.zeros(size - 1))

    def _undo_standardization(self, fit: MixedFit, state: State) -> MixedFit:
        """Convert a fit to the columns' own units. The response of a logistic model has the centre 0 and the scale 1."""
        centre = state["centre"]
        scale = state["scale"]
        response_scale = float(scale[_RESPONSE])

        transform = np.diag(np.append(1.0, 1 / scale[_COVARIATES]))
        transform[0, 1:] = -centre[_COVARIATES] / scale[_COVARIATES]
        transform *= response_scale
        coefficients = transform @ fit.coefficients
        coefficients[0] += centre[_RESPONSE] - centre[_OFFSET]

        # The restricted likelihood integrates over the coefficients, so it also depends on their units.
        log_jacobian = float(state["weight"]) * math.log(response_scale)
        if self._is_reml:
            log_jacobian -= float(np.log(np.diag(transform)).sum())

        return fit._replace(
            coefficients=coefficients,
            covariance=transform @ fit.covariance @ transform.T,
            cluster_variance=fit.cluster_variance * response_scale**2,
            cluster_variance_error=fit.cluster_variance_error * response_scale**2,
            residual_variance=fit.residual_variance * response_scale**2,
            residual_variance_error=fit.residual_variance_error * response_scale**2,
            log_likelihood=fit.log_likelihood - log_jacobian,
        )

    def _report(self, design: Design, state: State, total: Sums, fit: MixedFit) -> Answer:
        sample = _get_sample(state)
        if self.family == "linear":
            rounding = estimate_residual_rounding(
                fit.coefficients[1:], state["centre"][:_OFFSET], state["scale"][:_OFFSET]
            )
            if fit.residual_variance <= rounding**2:
                raise linear.build_constant_outcome_error(sample)

        names = [newton.INTERCEPT, *self._name_coefficients(design)]
        ratio = "odds_ratio" if self.family == "logistic" else ""
        estimates = Estimates(names, fit.coefficients, fit.covariance, ratio=ratio)

        notes = {
            "rows": float(np.rint(total["rows"])),
            **{name: float(state[name]) for name in ("sites", "clusters") if name in state},
            "rounds": float(state["steps"] + 1),
            "restricted_log_likelihood" if self._is_reml else "log_likelihood": fit.log_likelihood,
        }
        remarks = [*design.remarks, *self._describe_fit(fit, sample)]
        answer = self._build_answer(design, estimates, "mixed_model", notes, remarks)
        return structs.replace(
            answer, tables={VARIANCE_COMPONENTS: fit.tabulate_variances(sample.noun), **answer.tables}
        )

    def _describe_fit(self, fit: MixedFit, sample: Sample) -> list[str]:
        """Return the remarks on the method, and on how far to trust the variance of the intercepts."""
        noun = sample.noun
        model = f"The model has a random intercept per {self._cluster_column or 'site'}"
        if self.family == "linear":
            remarks = [f"{model}, and is fitted by {'REML' if self._is_reml else 'ML'}."]
        else:
            remarks = [
                f"{model}, and is fitted by ML with adaptive Gauss-Hermite quadrature.",
                f"Odds ratios hold within a {noun}, and the ICC is on the latent scale.",
            ]

        if fit.cluster_variance == 0:
            remarks.append(
                f"The {noun} variance is estimated as zero (a singular fit), so the coefficients are those of a model without"
                " the random intercept."
            )
        if self.family == "logistic" and fit.cluster_variance > logistic.LARGEST_ACCURATE_SD**2:
            remarks.append(
                f"The {noun}s differ so much that the quadrature, and with it the fit, has only about three digits."
            )
        if sample.clusters < _FEW_CLUSTERS:
            remarks.append(
                f"With {sample.clusters} {noun}s their variance is imprecise, and the intervals of the intercept and of"
                f" covariates that describe a {noun} are too narrow."
            )
        return remarks


def _is_fitting(state: State) -> bool:
    """Return whether the summary round is over."""
    return "centre" in state


def _get_sample(state: State) -> Sample:
    if "clusters" in state:
        return Sample(float(state["weight"]), int(state["clusters"]), "cluster")
    return Sample(float(state["weight"]), int(state["sites"]), "site")


def _require_replication(sample: Sample, coefficients: int) -> None:
    """Check that there are several clusters, and several rows within them, as it takes to tell two variances apart."""
    if sample.clusters < 2:
        raise RunError(
            f"a random intercept needs at least 2 {sample.noun}s with complete rows, but {sample.clusters} has some",
            remedy="use Regression",
        )

    needed = max(sample.clusters + 1, coefficients + 2)
    if sample.weight < needed:
        raise RunError(
            f"the {sample.clusters} {sample.noun}s have {sample.weight:g} rows in total, but the mixed model needs {needed}",
            remedy="use Regression; if the rows have weights, these must be frequencies",
        )
