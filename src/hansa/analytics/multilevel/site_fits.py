"""The first stage of a meta-analysis: each site's own fit, without the covariates that it lacks.

Every site first fits the plan's model. Only one whose fit fails is asked which covariates it lacks, and then fits again.

Each of these steps is a *part* of a compound query (:mod:`hansa.analytics.compound.query`): a query of its own, to which all
parties answer, but in which only one site's rows are selected. A site has up to three parts, named after its label:

    site=north                  the fit of the plan's model
    covariates of site=north    the *survey*, which flags each covariate that is missing or constant there
    second fit of site=north    the fit without the flagged covariates
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple, final

import msgspec

from hansa.analytics.compound.groups import Group, list_groups, make_site_part
from hansa.analytics.compound.query import Inputs, Outcomes, Part
from hansa.analytics.fit import Fit
from hansa.analytics.inference.cox import Cox
from hansa.analytics.inference.model_output import get_exact
from hansa.analytics.inference.regression import Regression
from hansa.analytics.multilevel.site_covariates import CONSTANT, EMPTY_SITES, MISSING, CovariateSurvey, omit_covariates
from hansa.analytics.query import Answer
from hansa.analytics.table import SITE, Table
from hansa.core.disclosure import DisclosureError
from hansa.core.tensor import Array
from hansa.errors import MessageRefused, RunError

_OMIT: Final = 'rare_terms = "omit"'
_SURVEY: Final = "covariates of "
_REFIT: Final = "second fit of "
"""The prefixes of the names of a site's later parts."""


class SiteFit(NamedTuple):
    """One site's fit.

    Args:
        site: its name.
        model, omitted: the model that it has fitted, and the covariates of the plan's model that have no coefficient there.
        answer, fit: its answer, and its exact parameters.
        references: the reference level that each factor has in it.
    """

    site: str
    model: Regression | Cox
    omitted: Sequence[str]
    answer: Answer
    fit: Fit
    references: Mapping[str, str]


class _RefitInputs(msgspec.Struct, frozen=True):
    """The site that fits again, and the covariates that it has reported as lacking."""

    site: Group
    omitted: list[str]


@final
@dataclass(frozen=True)
class SiteFits:
    """The parts that fit a model at each site."""

    model: Regression | Cox

    def list_parts(self, outcomes: Outcomes) -> Mapping[str, Inputs]:
        """Return the parts that can run by now, with their inputs."""
        parts: dict[str, Inputs] = {}
        for site in list_groups(SITE, outcomes.sites):
            parts[site.label] = site
            if site.label in outcomes.failures:
                parts[_SURVEY + site.label] = site

            omitted = _list_flagged(outcomes, site.label, MISSING, CONSTANT)
            if omitted and omit_covariates(self.model, omitted) is not None:
                parts[_REFIT + site.label] = _RefitInputs(site, omitted)
        return parts

    def make_part(self, name: str, inputs: Inputs) -> Part:
        """Return one of the parts, from a name and inputs that a party must not trust."""
        survey = CovariateSurvey.of(self.model)
        if not name.startswith(_REFIT):
            return make_site_part(survey if name.startswith(_SURVEY) else self.model.tolerate_empty_cells(), inputs)

        refit = msgspec.convert(inputs, _RefitInputs)
        site = msgspec.structs.replace(refit.site, column=SITE)
        model = omit_covariates(self.model, refit.omitted)
        if model is None:
            raise MessageRefused("the server asks for a model without any of the plan's terms")

        def find_rows(table: Table) -> Array:
            # The server must not choose another model than the plan's, so the site checks that it lacks exactly these
            # covariates. If it does not, the mask is false everywhere, and the fit gets no rows.
            is_confirmed = set(survey.list_lacking(table)) == set(refit.omitted)
            return site.find_rows(table) & is_confirmed

        return Part(model.tolerate_empty_cells(), rows=find_rows, rows_label=site.label)

    def collect(self, outcomes: Outcomes) -> tuple[list[SiteFit], list[str]]:
        """Return the fits, and remarks on the sites that have another model or no estimate.

        Raises:
            RunError: no site has a fit, or a disclosure rule withholds one.
        """
        labels = [site.label for site in list_groups(SITE, outcomes.sites)]
        last_fits = [_REFIT + label if _REFIT + label in outcomes else label for label in labels]
        outcomes.collect(last_fits)  # called only for its error, which it raises if all of them have failed

        fits = []
        remarks = []
        withheld = {}
        for site, label, part in zip(outcomes.sites, labels, last_fits, strict=True):
            survey = outcomes.answers.get(_SURVEY + label)
            omitted = _list_flagged(outcomes, label, MISSING, CONSTANT)
            model = omit_covariates(self.model, omitted)

            # A survey selects no rows at the other sites, so they always count as empty. If all do, so does this one.
            has_no_outcomes = survey is not None and survey.notes[EMPTY_SITES] == len(labels)
            if has_no_outcomes:
                remarks.append(f"The site {site} is left out: it has no values of the outcome.")
            elif model is None:  # no term remains
                remarks.append(f"The site {site} is left out: it lacks different values of {', '.join(omitted)}.")
            elif outcomes.may_be_withheld(part):
                withheld[site] = outcomes.failures[part]
            elif part in outcomes.failures:
                remarks.append(f"The site {site} is left out: {outcomes.failures[part]}.")
            else:
                fit = get_exact(outcomes[part]).fit
                assert isinstance(fit, Fit)
                site_fit = SiteFit(
                    site=site,
                    model=model,
                    omitted=[*omitted, *fit.left_out],
                    answer=outcomes[part],
                    fit=fit,
                    references=model.list_reference_levels(fit),
                )
                fits.append(site_fit)
                remarks += _describe_omissions(outcomes, site, label)

        if withheld:
            raise self._build_refusal(withheld, outcomes)
        return fits, remarks

    def count_sites_with_covariates(self, outcomes: Outcomes) -> int:
        """Return the number of sites that have the values for some term, whether or not they have a fit."""
        missing_by_site = [_list_flagged(outcomes, site.label, MISSING) for site in list_groups(SITE, outcomes.sites)]
        return sum(omit_covariates(self.model, missing) is not None for missing in missing_by_site)

    def _build_refusal(self, withheld: Mapping[str, RunError], outcomes: Outcomes) -> DisclosureError:
        one_stage_model = 'a Cox model with strata = "site"'
        if isinstance(self.model, Regression):
            one_stage_model = "a regression that adjusts for site (or that does not, to include very small sites)"

        remedy = (
            f"fit all sites together, as {one_stage_model}, or choose the sites by a criterion other than their results"
        )
        if any(_OMIT in error.remedy for error in withheld.values()):
            remedy += f". With {_OMIT} in the analysis, each site omits its rare terms"

        causes = "; ".join(f"at {site}: {error.what}" for site, error in withheld.items())
        return DisclosureError(
            f"no fit may be released for {', '.join(withheld)}, and pooling only the other sites could bias the estimate"
            f" ({causes})",
            remedy=remedy,
        )


def _list_flagged(outcomes: Outcomes, label: str, *flags: str) -> list[str]:
    """Return the covariates that have one of these flags in a site's survey; none if it has no survey."""
    survey = outcomes.answers.get(_SURVEY + label)
    if survey is None:
        return []
    return [name for name in survey.rows if any(survey[flag][name] for flag in flags)]


def _describe_omissions(outcomes: Outcomes, site: str, label: str) -> list[str]:
    remarks = []
    if missing := _list_flagged(outcomes, label, MISSING):
        remarks.append(f"The estimate of {site} is not adjusted for {', '.join(missing)}, which that site lacks.")
    for name in _list_flagged(outcomes, label, CONSTANT):
        remarks.append(f"The model of {site} omits {name}, which is constant there.")
    return remarks
