"""The predicted intercept of each site in a mixed model, which is output per site."""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import ClassVar, Final, final

import msgspec
import numpy as np
from msgspec.structs import replace

from hansa.analytics.compound.groups import Group, list_groups
from hansa.analytics.compound.query import CompoundQuery, Inputs, Outcomes, Part
from hansa.analytics.disclosure.declarations import declare_complete_rows, read_variables
from hansa.analytics.fit import Fit
from hansa.analytics.inference.clustered_model import ClusteredModel
from hansa.analytics.inference.model_output import get_exact, hide_lines, round_like
from hansa.analytics.multilevel import linear, logistic
from hansa.analytics.multilevel.estimates import RESIDUAL_VARIANCE, SITE_VARIANCE, VARIANCE_COMPONENTS
from hansa.analytics.p_values import tabulate_coefficients
from hansa.analytics.query import Answer, Query, State, Sums, require_rows, select_weighted_rows
from hansa.analytics.row_selection import RowSelection, require_all_columns
from hansa.analytics.table import SITE, Table
from hansa.core.disclosure import Support, Variation
from hansa.core.privacy.threat_model import ThreatModel
from hansa.core.tensor import Array

THREAT_MODEL: Final = ThreatModel(
    "A site's effect and its standard error give away that site's mean residual and its size.",
    extends="hansa.analytics.compound.groups",
)

_MODEL: Final = "@model"
"""The name of the part that fits the model."""
_OUTCOME: Final = "@outcome"
_PREDICTOR: Final = "@linear predictor"
_COLUMNS: Final = (_OUTCOME, _PREDICTOR)


class RandomInterceptModel(ClusteredModel):
    """What the prediction of site effects needs of a mixed model, beyond its linear predictor."""

    family: str

    @abstractmethod
    def read_response(self, table: Table) -> Array:
        """Return each row's outcome as the model reads it, with 1 for an event, and NaN where it is missing."""


class _SiteInputs(msgspec.Struct, frozen=True):
    """What a site needs to predict its intercept."""

    site: Group
    fit: Fit
    site_variance: float
    residual_variance: float


@final
@dataclass(frozen=True)
class SiteEffect(Query):
    """The random intercept of the one site whose rows the query sees, from their outcomes and fixed linear predictors."""

    is_logistic: bool = False
    site_variance: float = 0.0
    residual_variance: float = 1.0

    cells: ClassVar[frozenset[str]] = frozenset({"rows"})
    supports_weights: ClassVar[bool] = True
    dynamic_range: ClassVar[int] = 160

    def first(self) -> State:
        """Return the initial public state."""
        return {}

    def shapes(self, state: State) -> Mapping[str, tuple[int, ...]]:
        return {"rows": (), "effect": (2,)}

    def select_rows(self, state: State) -> RowSelection:
        return RowSelection([require_all_columns(_COLUMNS)])

    def supports(self, state: State) -> Sequence[Support[Table]]:
        # In a logistic model, the effect gives away the number of events.
        outcomes = Variation("outcome", ["the outcome"], _read_outcomes, is_fixed=True, guards_inference=True)
        return [declare_complete_rows(_COLUMNS, parameters=1), outcomes]

    def sums(self, table: Table, state: State) -> Sums:
        """Return the site's predicted intercept and its conditional variance; zeros at every other site."""
        rows, weights = select_weighted_rows(table, _COLUMNS, complete=True)
        y, eta = rows.T
        if not len(rows):
            effect = np.zeros(2)
        elif self.is_logistic:
            effect = logistic.predict_site_effect(eta, y, weights, self.site_variance)
        else:
            effect = linear.predict_site_effect(y - eta, weights, self.site_variance, self.residual_variance)
        return {"rows": np.asarray(len(rows)), "effect": effect}

    def next(self, state: State, total: Sums) -> Answer:
        """Return the answer, since the prediction takes a single round."""
        require_rows(np.nan_to_num(total["rows"]).item())
        effect, variance = total["effect"].tolist()
        return Answer.of([], {}, {"effect": effect, "standard_error": math.sqrt(max(variance, 0))})


def _predict_fitted_rows(table: Table, model: RandomInterceptModel, fit: Fit) -> Array:
    """Return the linear predictor, with NaN for the people whom the fit has left out."""
    return np.where(model.find_excluded_rows(table, fit), np.nan, model.predict(table, fit))


def _read_outcomes(table: Table) -> Array:
    return read_variables(table, _COLUMNS, complete=True)[:, :1]


@final
@dataclass(frozen=True)
class WithSiteEffects(CompoundQuery):
    """What runs for a mixed model with ``site_effects``: the model without that setting, and then a part for each site."""

    model: RandomInterceptModel

    def list_stages(self) -> Sequence[Sequence[Query]]:
        return [[self.model], [SiteEffect()]]

    def check(self, table: Table) -> None:
        table.read_column(SITE)
        self.model.resolve().check(table)

    def list_parts(self, outcomes: Outcomes) -> Mapping[str, Inputs]:
        if _MODEL not in outcomes:
            return {_MODEL: None}

        answer = get_exact(outcomes[_MODEL])
        variances = answer.tables[VARIANCE_COMPONENTS]["estimate"]
        assert isinstance(answer.fit, Fit)
        return {
            site.label: _SiteInputs(site, answer.fit, variances[SITE_VARIANCE], variances[RESIDUAL_VARIANCE])
            for site in list_groups(SITE, outcomes.sites)
        }

    def make_part(self, name: str, inputs: Inputs) -> Part:
        if name == _MODEL:
            return Part(self.model)

        site_inputs = msgspec.convert(inputs, _SiteInputs)
        site = replace(site_inputs.site, column=SITE)  # the server must not choose the column
        query = SiteEffect(self.model.family == "logistic", site_inputs.site_variance, site_inputs.residual_variance)
        columns: dict[str, Callable[[Table], Array]] = {
            _OUTCOME: self.model.read_response,
            _PREDICTOR: partial(_predict_fitted_rows, model=self.model, fit=site_inputs.fit),
        }
        return Part(query, columns, rows=site.find_rows, rows_label=site.label)

    def combine(self, outcomes: Outcomes) -> Answer:
        labels = [site.label for site in list_groups(SITE, outcomes.sites)]
        notes = [outcomes.answers[label].notes if label in outcomes.answers else {} for label in labels]
        effects = np.array([site_notes.get("effect", math.nan) for site_notes in notes])
        errors = np.array([site_notes.get("standard_error", math.nan) for site_notes in notes])

        columns = tabulate_coefficients(effects, errors, math.inf)
        del columns["p_value"]  # the effects are predictions, and no parameters to test
        remarks = ["The intervals treat the coefficients and variances as known.", *outcomes.describe_failures(labels)]

        answer = outcomes[_MODEL]
        table = Answer.of(outcomes.sites, columns, remarks=remarks)

        # The effects add up to about zero, so a single hidden one would follow from the others.
        if sum(map(outcomes.may_be_withheld, labels)) == 1 and not np.isnan(errors).all():
            site = outcomes.sites[int(np.nanargmax(errors))]
            table = hide_lines(table, [site]).with_remarks(
                f"The effect of {site} is hidden too, or the missing one would follow."
            )
        table = round_like(table, [answer])
        return replace(answer, tables={**answer.tables, "site effects": table})
