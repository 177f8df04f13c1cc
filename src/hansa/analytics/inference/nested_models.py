"""Likelihood-ratio tests of a regression's terms.

To test a term, the model is fitted again without it and without every interaction that contains it, so that the result does
not depend on reference levels or on the origin of a covariate. The smaller model still requires the same columns, so both
fits have the same rows. Twice the difference of their log-likelihoods is chi-squared, with the difference of their numbers
of coefficients as its degrees of freedom. All fits share their exchanges. If the full model leaves out a few people, the smaller
ones are fitted again without them.

With clustered rows, that difference is not chi-squared. The robust Wald statistic b^T V^-1 b of the coefficients that the
smaller model lacks then takes its place.

Reference: Wilks, "The large-sample distribution of the likelihood ratio for testing composite hypotheses", Annals of
Mathematical Statistics 9(1), 1938.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final, final

import msgspec
import numpy as np
from msgspec.structs import replace

from hansa.analytics.compound.query import CompoundQuery, Inputs, Outcomes, Part
from hansa.analytics.exclusions import ExclusionRule
from hansa.analytics.formulas.parser import name_term
from hansa.analytics.inference.model_output import get_exact, list_shown, round_like
from hansa.analytics.inference.newton import invert
from hansa.analytics.inference.refitting import Refittable
from hansa.analytics.p_values import run_chi_squared_test
from hansa.analytics.query import Answer, Query
from hansa.analytics.table import Table

_FULL: Final = "full model"
_REFITTED: Final = ", on the same people"
_WALD_TESTS: Final = "These are cluster-robust Wald tests, because a likelihood-ratio test needs independent rows."
_NO_WALD_TEST: Final = (
    "A test is missing if its coefficients are hidden, the clusters are too few for them, or leaving them out recodes"
    " another term."
)


@final
@dataclass(frozen=True)
class NestedModels(CompoundQuery):
    """What runs for a regression with ``likelihood_ratio_tests``."""

    query: Refittable

    def _list_models(self, exclusions: Sequence[ExclusionRule] = ()) -> dict[str, Refittable]:
        """Return the models to fit, by the name of their part."""
        models = {_FULL: self.query.vary(omitted=frozenset())}
        for test in self.query.likelihood_ratio_tests:
            smaller = self.query.vary(omitted=self.query.find_tested_terms(test), exclusions=exclusions)
            if smaller.has_coefficients:
                models[_name_part(test, exclusions)] = smaller
        return models

    def list_stages(self) -> Sequence[Sequence[Query]]:
        return [list(self._list_models().values())]

    def check(self, table: Table) -> None:
        self.query.check(table)

    def list_parts(self, outcomes: Outcomes) -> Mapping[str, Inputs]:
        exclusions = _get_exclusions(outcomes[_FULL]) if _FULL in outcomes.answers else []
        return dict.fromkeys(self._list_models(exclusions), exclusions or None)

    def make_part(self, name: str, inputs: Inputs) -> Part:
        exclusions = msgspec.convert(inputs or [], list[ExclusionRule])
        return Part(self._list_models(exclusions)[name])

    def combine(self, outcomes: Outcomes) -> Answer:
        full = outcomes[_FULL]
        tests = self.query.likelihood_ratio_tests
        results = [_compare(full, outcomes, _name_part(test, _get_exclusions(full))) for test in tests]

        columns = {name: [result[name] for result in results] for name in results[0]}
        remarks = [remark for test in tests for remark in self._describe_test(test)]
        if _is_clustered(full):
            remarks.insert(0, _WALD_TESTS)
            if np.isnan(columns["p_value"]).any():
                remarks.append(_NO_WALD_TEST)

        table = round_like(Answer.of(tests, columns, remarks=remarks), [full])
        return replace(full, tables={**full.tables, "likelihood ratio tests": table})

    def _describe_test(self, test: str) -> list[str]:
        """Return a remark if a test covers several terms."""
        names = sorted(map(name_term, self.query.find_tested_terms(test)), key=lambda name: (len(name), name))
        return [f"The test of {test} covers the terms {', '.join(names)}."] if len(names) > 1 else []


def _name_part(test: str, exclusions: Sequence[ExclusionRule]) -> str:
    return f"without {test}{_REFITTED if exclusions else ''}"


def _get_exclusions(model: Answer) -> list[ExclusionRule]:
    fit = get_exact(model).fit
    return fit.exclusions if fit else []


def _is_clustered(model: Answer) -> bool:
    return "clusters" in model.notes and model.kind != "mixed_model"  # whose likelihood accounts for its clusters


def _compute_wald_statistic(full: Answer, smaller_names: Sequence[str]) -> float:
    """Return the statistic of the coefficients that a smaller model lacks; NaN if they have no test."""
    is_tested = np.array([name not in smaller_names for name in full.rows])
    errors = np.array(full.columns["standard_error"])[is_tested]
    if not set(smaller_names) < set(full.rows) or not (errors > 0).all() or len(errors) >= full.notes["clusters"]:
        return math.nan

    z = np.array(full.columns["coefficient"])[is_tested] / errors
    covariance = np.array(full.tables["covariance"].values)[np.ix_(is_tested, is_tested)]
    inverse = invert(covariance / np.outer(errors, errors))
    return math.nan if inverse is None else float(z @ inverse @ z)


def _compare(full: Answer, outcomes: Outcomes, part: str) -> dict[str, float]:
    """Return the test of a smaller model. One that has no coefficient was not fitted, since it is the null model."""
    exact = get_exact(full)
    smaller_likelihood = exact.notes.get("null_log_likelihood", math.nan)
    smaller_names = []
    if part.endswith(_REFITTED) and part in outcomes.failures:
        smaller_likelihood = math.nan
    elif part in outcomes:
        smaller = get_exact(outcomes[part])
        smaller_likelihood = smaller.notes.get("log_likelihood", math.nan)
        smaller_names = smaller.rows
        if part.endswith(_REFITTED) and len(smaller_names) >= len(exact.rows):  # the tested columns are redundant
            smaller_likelihood = math.nan

    # A linear model that fits perfectly has no finite log-likelihood.
    statistic = 2 * (exact.notes.get("log_likelihood", math.nan) - smaller_likelihood)
    if _is_clustered(exact) and not math.isnan(statistic):
        statistic = _compute_wald_statistic(exact, smaller_names)
    result = run_chi_squared_test(0.0 if statistic < 0 else statistic, len(exact.rows) - len(smaller_names))

    # The test of a hidden coefficient would tell as much as the coefficient.
    is_shown = set(exact.rows) <= {*smaller_names, *list_shown(full)}
    return result if is_shown else dict.fromkeys(result, math.nan)
