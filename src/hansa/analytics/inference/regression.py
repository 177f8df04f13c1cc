"""Generalized linear models (GLMs) by federated IRLS, with the standard errors and p-values of the pooled fit.

For the canonical links used here, iteratively reweighted least squares (IRLS) is Newton's method. With the sample
weights W, the fitted means mu and their variances V, each party sends its log-likelihood, the gradient X^T W (y - mu)
and the information I = X^T W V X. The robust covariance is I^-1 M I^-1 with M = X^T W^2 diag(y - mu)^2 X. With clusters, M is
that of :mod:`~hansa.analytics.cluster_robust`.

An earlier round pools each column's mean and standard deviation. The fit runs on standardized columns, so no result
depends on a unit or an offset.

After that *summary round*, the public state has the entries of :func:`hansa.analytics.inference.newton.start`, among
them the current coefficients ``at``, and these:

- ``centre`` and ``scale``: the standardization of each covariate, of the response and of the offset.
- ``weight``: the sum of the sample weights, and ``unit``: a power of two near their mean, by which they are divided.
- ``mean``: that of the response, and ``null deviance``: that of the model with only the intercept and the offset.
- ``has offset``: whether the offset varies.
- ``start``: the first coefficients of the full model. It is present only while the null model is being fitted, which
  takes steps of its own if there is an offset.
- ``inverse``: for :mod:`~hansa.analytics.inference.firth`, the inverse of the last step's information.

References: Nelder and Wedderburn, "Generalized Linear Models", Journal of the Royal Statistical Society A 135(3), 1972;
White, "A Heteroskedasticity-Consistent Covariance Matrix Estimator", Econometrica 48(4), 1980.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field
from typing import Annotated, ClassVar, Final, Literal, final

import numpy as np

from hansa.analytics.cluster_robust import CLUSTERED, sum_by_cluster
from hansa.analytics.factors.labels import Label
from hansa.analytics.factors.query import PREPARATION_ROUNDS, Design
from hansa.analytics.fit import Fit, NoEstimate
from hansa.analytics.formulas.special_terms import move_special_terms
from hansa.analytics.inference import events, families, firth, newton
from hansa.analytics.inference.clustered_model import ClusteredModel
from hansa.analytics.inference.coefficients import Estimates, describe_ridge, estimate_residual_rounding
from hansa.analytics.inference.design_matrix import ModelSettings, describe_errors, flag_weights
from hansa.analytics.inference.events import EventValue
from hansa.analytics.inference.model_cells import list_penalties
from hansa.analytics.query import Answer, State, Sums, require_rows
from hansa.analytics.table import TARGET, Table
from hansa.analytics.wide_sums import (
    MOMENTS_SHAPE,
    Moments,
    choose_weight_unit,
    decode_moments,
    encode_moments,
)
from hansa.config import validation
from hansa.config.families import R_SPELLINGS, normalize_family
from hansa.config.settings import coerce_fields
from hansa.core.disclosure import Support
from hansa.core.privacy.threat_model import ThreatModel, ThreatStatement
from hansa.core.tensor import Array
from hansa.errors import ConfigError, DataError, RunError

THREAT_MODEL: Final = ThreatModel(
    "The server sees the pooled log-likelihood, gradient and Hessian of every step. The parties receive the row count,"
    " each column's pooled mean and standard deviation, and every step's coefficients and log-likelihood.",
    extends="hansa.analytics.inference.clustered_model",
    statements=(
        ThreatStatement(
            "With ``firth``, the server also sees the sums of the products of any three columns, and the parties"
            " receive each step's Hessian.",
            when=lambda run: run.component.firth,
        ),
    ),
)

_MAX_SUM: Final = 2.0**39
"""A larger sum over standardized rows comes from a step that overshot. It is within the default range of a secure sum."""
_ROWS_PER_COEFFICIENT: Final = 10
"""With p coefficients each round reveals about p^2 / 2 sums, and most fits converge within 10 rounds."""
_SMALLEST_RESIDUAL: Final = 1e-10
"""Standardized residuals below this size count as rounding errors. A secure sum of their squares has few digits left."""
_SANDWICH_PRECISION: Final = 1e-13
"""A robust variance below this fraction of the usual one is what rounding leaves of a difference of larger terms."""

_BLOCK_ROWS: Final = 8192
"""The rows of a step are summed in blocks of this size, whose intermediate arrays stay in the processor's cache."""
_OTHER_ROUNDS: Final = 2
"""The rounds that the bound on a run's length allows beside the preparation and the Newton steps."""

# The pooled moments, and the state's centres and scales, cover the covariates, then the response, then the offset.
_COVARIATES: Final = slice(None, -2)
_RESPONSE: Final = -2
_OFFSET: Final = -1


@final
@dataclass(frozen=True)
class Regression(ClusteredModel):
    """Linear, logistic or Poisson regression, with the coefficients of the pooled fit.

    Rows with a missing value are excluded. The source's weights count as frequencies unless ``robust`` is set. If people
    have several rows, the standard errors are clustered by person, except with ``firth``.

    Args:
        columns: the covariates. An intercept is added. A column of strings is a factor.
        target: the response column.
        family: ``"linear"``, ``"logistic"`` for a binary response, or ``"poisson"`` for counts.
        ridge: the coefficient of the L2 penalty ``|b|**2 / 2`` on the log-likelihood; 0 for none. The intercept is not
            penalized.
        event_value: the value or values of the response that count as 1. Not needed for 0/1, booleans, or an
            unambiguous pair such as no/yes.
        exposure: for Poisson regression, the column with each row's time at risk. Its logarithm is an offset.
        offset: a column that is added to the linear predictor with the coefficient 1.
        factors: the numeric covariates that are categorical codes.
        levels: for some factors, the levels to use. Otherwise those with at least ``min_rows`` rows are discovered.
        reference: for some factors, the reference level. Otherwise it is the first.
        formula: the model in place of ``columns`` and ``target``, such as ``"ill ~ age * sex + C(ward)"``.
        robust: whether to report sandwich (HC0) standard errors, which sampling weights need.
        cluster: the column by which to cluster the standard errors, in place of the person. Equal values at two sites are
            two clusters, and a row without a value is left out.
        firth: for logistic regression, whether to reduce the bias by Firth's penalty, which gives finite coefficients
            under separation.
        contrasts: linear combinations of coefficients to estimate and test, such as ``"age + age:sex[T.male]"``.
        likelihood_ratio_tests: terms to test, such as ``"ward"``, ``"age:sex"`` or ``"age + sex"``. Each is left out
            together with the interactions that contain it. With clusters, the tests are robust Wald tests.
    """

    columns: tuple[str, ...] = ()
    target: str = TARGET
    family: Annotated[Literal["linear", "logistic", "poisson"], R_SPELLINGS] = "linear"
    ridge: float = 0.0
    _: KW_ONLY
    formula: str = ""
    event_value: EventValue = None
    exposure: str | None = None
    offset: str | None = None
    factors: tuple[str, ...] = ()
    levels: Mapping[str, tuple[Label, ...]] = field(default_factory=dict, hash=False)
    reference: Mapping[str, Label] = field(default_factory=dict, hash=False)
    robust: bool = False
    cluster: str | None = None
    firth: bool = False
    contrasts: tuple[str, ...] = ()
    likelihood_ratio_tests: tuple[str, ...] = ()

    cells: ClassVar[frozenset[str]] = frozenset({"rows", "level rows"})
    _supports_offset: ClassVar[bool] = True
    _supports_computed_response: ClassVar[bool] = True
    _may_omit_intercept: ClassVar[bool] = True

    def __post_init__(self) -> None:
        coerce_fields(self)
        move_special_terms(self, ("cluster",))
        normalize_family(self, ("linear", "logistic", "poisson"))
        validation.not_negative("Regression.ridge", self.ridge)
        if self.exposure is not None and self.family != "poisson":
            raise ConfigError(f"Regression: exposure needs family='poisson', not {self.family!r}; use offset instead")
        if self.firth and self.family != "logistic":
            raise ConfigError(f"Regression: firth needs family='logistic', not {self.family!r}")
        if self.firth and (self.ridge or self.robust or self.cluster is not None):
            raise ConfigError("Regression: firth cannot be combined with cluster, ridge or robust; remove one")

        object.__setattr__(self, "event_value", events.normalize_event("Regression", self.event_value))
        self._normalize_factors()

    @property
    def model_settings(self) -> ModelSettings:
        return ModelSettings(
            family=self.family,
            outcome_columns=(self.target, self.exposure, self.offset),
            target=self.target,
            has_event_value=self.event_value is not None,
            ridge=self.ridge,
            firth=self.firth,
            robust=self.robust,
            cluster=self.cluster,
        )

    @property
    def fewest(self) -> int:
        """The minimum number of rows at a party whose local sums are visible, if no covariate is a factor."""
        return _ROWS_PER_COEFFICIENT * (1 + len(self._formula.terms))

    def get_min_local_rows(self, cell: str, state: State) -> int:
        if cell != "rows":
            return 1

        size = 1 + len(self._name_coefficients(self._read_design(state)))
        third_order_factor = math.ceil(size / 3) if self.firth else 1  # a round then has about p^3 / 6 sums
        return _ROWS_PER_COEFFICIENT * size * third_order_factor

    @property
    def rounds(self) -> int:
        return PREPARATION_ROUNDS + _OTHER_ROUNDS + newton.MAX_STEPS

    def _needs_clusters(self, total: Sums) -> bool:
        # Under separation, which Firth's method is for, the residuals vanish, and so would a sandwich estimate.
        return not self.firth and super()._needs_clusters(total)

    def _is_binary(self, table: Table) -> bool:
        return self.family == "logistic" or self.event_value is not None or events.is_coded_as_text(table, self.target)

    def list_labels(self) -> Sequence[tuple[str, Label]]:
        return [*super().list_labels(), *events.list_event_labels(self.target, self.event_value)]

    def _name_numbers(self) -> Sequence[str]:
        response = self.target if self.computed_response is None else self.computed_response.text
        return [response, *self._name_offsets()]

    def _name_offsets(self) -> list[str]:
        names = [name for name in (self.offset, self.exposure) if name is not None]
        return [*names, *(offset.text for offset in self._formula.offsets)]

    def _describe_incomplete_rows(self) -> str:
        reason = super()._describe_incomplete_rows()
        return reason if self.exposure is None else f"{reason}, or an exposure of zero"

    def read_response(self, table: Table) -> Array:
        """Return each row's response as the model reads it, with 1 for an event, and NaN where it is missing."""
        if self.computed_response is not None:
            return self.computed_response.evaluate(table)
        if self._is_binary(table):
            return events.read_events(table, self.target, self.event_value)
        return table.columns([self.target])[:, 0]

    def predict_mean(self, table: Table, fit: Fit) -> Array:
        """Return each row's fitted mean, such as its probability of the event; NaN where :meth:`predict` has it."""
        predictor = self.predict(table, fit)
        if self.family == "linear":
            return predictor

        with np.errstate(all="ignore"):
            log_mean = predictor if self.family == "poisson" else -np.logaddexp(0, -predictor)
            return np.asarray(np.exp(log_mean))

    def _read_offset(self, table: Table) -> Array:
        """Return the sum of all offsets. It is NaN in a row without exposure."""
        offset = super()._read_offset(table)
        if self.offset is not None:
            offset += table.columns([self.offset])[:, 0]
        if self.exposure is not None:
            exposure = table.columns([self.exposure])[:, 0]
            offset += np.log(np.where(exposure > 0, exposure, np.nan))
        return offset

    def _read_numbers(self, table: Table) -> Array:
        """Return the response and the offset as columns, shape (rows, 2)."""
        y = families.drop_rare_errors(table, self.family, self.read_response(table))
        offset = self._read_offset(table)
        if self.exposure is not None and not table.excludes_invalid_rows:
            exposure = table.columns([self.exposure])[:, 0]
            if ((exposure < 0) | ((exposure == 0) & (y > 0))).any():
                raise DataError(f"the exposure '{self.exposure}' must be positive, or zero in a row without events")

        if self.family == "linear":  # with the identity link, the offset can move into the response
            return np.column_stack([y - offset, np.zeros(len(y))])
        return np.column_stack([y, offset])

    def _get_shapes(self, design: Design, state: State) -> Mapping[str, tuple[int, ...]]:
        size = 1 + len(self._name_coefficients(design))
        if not _is_fitting(state):
            moments = (size + 1, *MOMENTS_SHAPE)  # the covariates, the response and the offset
            return {"rows": (), "bad": (), "moments": moments, "weighted": (2,), "event": events.SPELLING_SHAPE}

        shapes: dict[str, tuple[int, ...]] = {
            "rows": (),
            "overflow": (),
            "likelihood": (),
            "saturated": (),
            "gradient": (size,),
            "information": (size, size),
        }
        if self.robust or CLUSTERED in state:
            shapes["meat"] = (size, size)  # M, the middle of the sandwich covariance
        if self.firth:
            shapes |= firth.list_shapes(size)
        return shapes

    def _declare_supports(self, design: Design, state: State) -> Sequence[Support[Table]]:
        parameters = 1 + len(self._name_coefficients(design))
        rows = self._declare_rows(design, parameters=parameters, min_local_rows=self.get_min_local_rows("rows", state))
        return [rows, *self._declare_matrix(design, self.target, outcome_index=0)]

    def _compute_sums(self, table: Table, design: Design, state: State) -> Sums:
        x, numbers, weights = self._build_matrix(table, design)
        if _is_fitting(state):
            clusters = self._read_clusters(table, design) if CLUSTERED in state else None
            return self._compute_derivatives(x, numbers, weights, clusters, state)

        is_invalid = not families.find_valid_responses(self.family, numbers[:, 0]).all()
        return {
            "rows": np.asarray(len(x)),
            "bad": np.asarray(is_invalid),  # counts parties, since a row count could be a small cell
            "moments": np.array([encode_moments(column, weights) for column in (*x.T, *numbers.T)]),
            "weighted": flag_weights(table, weights),
            "event": events.spell_event(table, self.target, self.event_value),
        }

    def _compute_derivatives(
        self, x: Array, numbers: Array, weights: Array, clusters: Array | None, state: State
    ) -> Sums:
        """Return the log-likelihood and its derivatives on standardized columns; zeros if they overflow."""
        block_rows = _BLOCK_ROWS if clusters is None else max(len(x), 1)  # no block may divide a cluster

        sums: dict[str, Array] = {}
        with np.errstate(all="ignore"):
            for start in range(0, max(len(x), 1), block_rows):  # a party without rows has one empty block
                rows = slice(start, start + block_rows)
                block = self._sum_block(x[rows], numbers[rows], weights[rows], clusters, state)
                sums = {name: sums.get(name, 0.0) + value for name, value in block.items()}

        overflow = not all((np.abs(value) < _MAX_SUM).all() for value in sums.values())
        if overflow:
            sums = {name: np.zeros_like(value) for name, value in sums.items()}
        return {"rows": np.asarray(len(x)), "overflow": np.asarray(overflow), **sums}

    def _sum_block(
        self, covariates: Array, numbers: Array, weights: Array, clusters: Array | None, state: State
    ) -> Sums:
        """Return the share of some rows in :meth:`_compute_derivatives`."""
        centre = state["centre"]
        scale = state["scale"]
        x = np.ones((len(covariates), len(state["at"])), order="F")
        x[:, 1:] = (covariates - centre[_COVARIATES]) / scale[_COVARIATES]
        y = (numbers[:, 0] - centre[_RESPONSE]) / scale[_RESPONSE]
        offset = (numbers[:, 1] - centre[_OFFSET]) / scale[_OFFSET]
        weights = weights / state["unit"]

        eta = x @ state["at"] + offset  # the linear predictor
        residual, variance, likelihood = families.evaluate_rows(self.family, y, eta, is_first=not state["steps"])
        saturated = weights @ families.compute_saturated_likelihood(numbers[:, 0]) if self.family == "poisson" else 0.0
        sums = {
            "likelihood": np.asarray(weights @ likelihood),
            "saturated": np.asarray(saturated),
            "gradient": (weights * residual) @ x,
            "information": (x * (weights * variance)[:, None]).T @ x,
        }

        if self.robust or CLUSTERED in state:
            scores = sum_by_cluster(x * (weights * residual)[:, None], clusters)
            sums["meat"] = scores.T @ scores / _choose_meat_unit(state)
        if self.firth:
            sums |= firth.compute_sums(x, weights, y - residual, variance, state["inverse"])
        return sums

    def _advance(self, design: Design, state: State, total: Sums) -> State | Answer:
        names = [newton.INTERCEPT, *self._name_coefficients(design)]
        if not _is_fitting(state):
            return self._start_fit(design, total, names)

        has_overflowed_party = total["overflow"] > 0.5
        if has_overflowed_party:
            total = {**total, "likelihood": np.array(np.nan)}  # NaN halves the step
        if "start" in state:
            return self._step_null_model(state, total, names)

        may_diverge = self.family != "linear" and not self.ridge and not self.firth
        penalized = self._penalize(state, total, names)
        result = newton.step_within(self._free, state, penalized, names, may_diverge=may_diverge)
        if isinstance(result, newton.Maximum):
            return self._report(design, state, total, result)

        if self.firth and (inverse := self._invert_information(total)) is not None:
            result = {**result, "inverse": inverse}
        return _forget_first_step(state, result)

    @property
    def _free(self) -> slice:
        """The coefficients that are estimated. The parties' matrix has a column of ones even if the model lacks it."""
        return slice(0 if self._formula.has_intercept else 1, None)

    def _get_multiplier(self, state: State) -> float:
        """Return the factor that the log-likelihood has lost, since the parties divide weights and counts by their mean."""
        response_scale = state["scale"][_RESPONSE] if self.family == "poisson" else 1.0
        return float(state["unit"] * response_scale)

    def _penalize(self, state: State, total: Sums, names: Sequence[str]) -> Sums:
        """Return the log-likelihood and its derivatives with the penalty, on the scale of the parties' sums."""
        if self.firth and state["steps"]:
            return firth.penalize(total, self._free, float(state["unit"]))

        penalties = self.ridge / state["scale"][_COVARIATES] ** 2 / self._get_multiplier(state)
        penalties += list_penalties(state, names[1:])
        return newton.penalize(total, state["at"], np.append(0.0, penalties))  # the intercept has none

    def _invert_information(self, total: Sums) -> Array | None:
        """Return the inverse of the information without a penalty, padded with zeros; None if there is none."""
        free = self._free
        block = newton.invert(total["information"][free, free])
        if block is None:
            return None

        inverse = np.zeros_like(total["information"])
        inverse[free, free] = block
        return inverse

    def _step_null_model(self, state: State, total: Sums, names: Sequence[str]) -> State:
        """Take a step towards the model with only the intercept and the offset, and then start the full model."""
        full_model = {name: value for name, value in state.items() if name != "start"} | {
            **newton.start(state["start"])
        }
        try:
            result = newton.step_within(slice(1), state, total, names, may_diverge=False)
        except RunError:  # An extreme offset can prevent this fit, while the covariates make up for it in the full one.
            return full_model

        if isinstance(result, newton.Maximum):
            return {**full_model, "null deviance": np.array(-2 * result.likelihood * self._get_multiplier(state))}
        return _forget_first_step(state, result)

    def _start_fit(self, design: Design, total: Sums, names: Sequence[str]) -> State:
        """Check the pooled summary, choose how to standardize each column, and return the state of the first step."""
        rows = np.nan_to_num(total["rows"]).item()
        self._check_summary(total, rows, names[self._free])

        moments = decode_moments(total["moments"])
        mean = float(moments.mean[_RESPONSE])
        self._require_mixed_outcomes(mean)

        design = design.add_remarks(
            *events.describe_event(self.target, self.event_value, total["event"]),
            *self._describe_factors(design),
        )
        is_clustered = self._needs_clusters(total)
        is_weighted = total["weighted"][0] > 0.5
        if is_weighted or not is_clustered:
            design = design.add_remarks(*describe_errors(total["weighted"], self.robust or is_clustered))
        self._require_contrasts(design, names[self._free])

        centre, scale = self._choose_standardization(moments)
        weight = float(moments.weight[0])
        state = {
            "centre": centre,
            "scale": scale,
            "weight": np.asarray(weight),
            "unit": np.asarray(choose_weight_unit(weight, rows)),
            "mean": np.asarray(mean),
        }
        if self.firth:
            state["inverse"] = np.zeros((len(names), len(names)))

        beta = np.zeros(len(names))
        if not self._formula.has_intercept:
            beta[0] = -self._get_intercept_shift(state) / (scale[_RESPONSE] if self.family == "linear" else 1.0)
        elif self.family == "logistic" and 0 < mean < 1:
            beta[0] = math.log(mean / (1 - mean))

        has_offset = moments.squares[_OFFSET] > 0  # the intercept makes up for a constant one
        state["has offset"] = np.asarray(has_offset, np.float64)
        if has_offset and (len(names) > 1 or self.firth):
            return design.to_state({**state, **newton.start(np.zeros(len(names))), "start": beta})

        if self.family == "linear":
            state["null deviance"] = np.asarray(moments.squares[_RESPONSE])
        elif self.family == "logistic" and not has_offset:
            state["null deviance"] = np.asarray(2 * weight * families.compute_entropy(mean))
        return design.to_state({**state, **newton.start(beta)})

    def _check_summary(self, total: Sums, rows: float, names: Sequence[str]) -> None:
        """Raise ``RunError`` if the rows are too few for these coefficients, or some response is invalid."""
        require_rows(rows, len(names) + 1)
        if self.firth and len(names) > firth.MAX_COEFFICIENTS:
            raise RunError(
                f"firth takes at most {firth.MAX_COEFFICIENTS} coefficients, not {len(names)}",
                remedy="remove terms, or set ridge instead",
            )

        invalid_parties = round(total["bad"].item())
        if invalid_parties:
            raise RunError(
                f"at {invalid_parties} of the sites, rows have a target that is invalid for {self.family} regression",
                remedy="set event_value to the code or codes of the event" if self.family == "logistic" else "",
            )

    def _require_mixed_outcomes(self, mean: float) -> None:
        """Raise if the response's mean shows that the intercept would be infinite."""
        if self.firth:
            return

        remedy = "check the column, and event_value"
        if mean == 0 and self.family != "linear":
            raise NoEstimate(f"no row has the event in '{self.target}'", remedy=remedy)
        if mean == 1 and self.family == "logistic":
            raise NoEstimate(f"every row has the event in '{self.target}'", remedy=remedy)

    def _choose_standardization(self, moments: Moments) -> tuple[Array, Array]:
        """Return the centre and the scale of each covariate, of the response and of the offset."""
        centre = moments.mean.copy()
        scale = moments.scale
        if not self._formula.has_intercept:  # no coefficient could make up for a shift
            root_mean_squares = np.hypot(centre, np.sqrt(moments.squares / moments.weight))[_COVARIATES]
            scale[_COVARIATES] = np.where(root_mean_squares > 0, root_mean_squares, 1.0)
            centre[_COVARIATES] = 0.0

        # The offset is only centred. A binary response stays as it is, and a count is divided by its mean.
        scale[_OFFSET] = 1.0
        if self.family != "linear":
            scale[_RESPONSE] = centre[_RESPONSE] if self.family == "poisson" else 1.0
            centre[_RESPONSE] = 0.0
        return centre, scale

    def _report(self, design: Design, state: State, total: Sums, fit: newton.Maximum) -> Answer:
        """Build the answer, in the columns' own units."""
        free = self._free
        names = [newton.INTERCEPT, *self._name_coefficients(design)][free]
        remarks = [*design.remarks, *describe_ridge(self.ridge)]

        rounding_variance = self._estimate_rounding_variance(state, total, fit)
        mean_deviance = -2 * total["likelihood"].item() * float(state["unit"] / state["weight"])
        if self.family == "linear" and mean_deviance <= rounding_variance:
            # Without residuals, the likelihood is unbounded, which also leaves the AIC and its tests undefined.
            total = {**total, "likelihood": np.array(0.0), "meat": np.zeros_like(fit.covariance)}

        dof = math.inf
        rounding = None
        covariance = fit.covariance / self._get_multiplier(state)
        if self.firth:
            inverse = self._invert_information(total)
            assert inverse is not None  # or the penalty would have rejected this step
            covariance = inverse / state["unit"]
            remarks.append(firth.REMARK)
        elif self.robust or CLUSTERED in state:
            covariance = newton.compute_sandwich(fit.covariance, total["meat"] * _choose_meat_unit(state))

            # A robust variance depends on the residuals of only some rows, such as those of one group.
            negligible_variance = rounding_variance + _SANDWICH_PRECISION * abs(mean_deviance)
            _, rounding = self._undo_standardization(fit.coefficients, negligible_variance * fit.covariance, state)
            rounding = rounding[free, free]
        elif self.family == "linear":
            dof = float(state["weight"]) - len(names)
            if dof <= 0:
                dof = math.nan
                remarks.append("The weights sum to too little for standard errors; set robust.")
            residual_variance = -2 * total["likelihood"].item() / dof
            covariance = fit.covariance * residual_variance

        beta, covariance = self._undo_standardization(fit.coefficients, covariance, state)
        estimates = Estimates(names, beta[free], covariance[free, free], dof, families.RATIOS[self.family], rounding)
        notes = self._list_notes(state, total, len(names)) | {"rounds": float(fit.steps)}
        return self._build_answer(design, estimates, "regression", notes, remarks)

    def _estimate_rounding_variance(self, state: State, total: Sums, fit: newton.Maximum) -> float:
        """Return the variance that the standardized residuals of a perfect fit can have."""
        # The sums are from before the last Newton step, so their residuals include what that step removes.
        decrement = float(total["gradient"] @ fit.covariance @ total["gradient"]) if not self.ridge else 0.0
        variance = _SMALLEST_RESIDUAL**2 + decrement
        if self.family != "linear":
            return variance

        beta, _ = self._undo_standardization(fit.coefficients, fit.covariance, state)
        residual = estimate_residual_rounding(beta[1:], state["centre"][:_OFFSET], state["scale"][:_OFFSET])
        return variance + float(residual / state["scale"][_RESPONSE]) ** 2

    def _list_notes(self, state: State, total: Sums, n_coefficients: int) -> dict[str, float]:
        """Return the number of rows and events, and the measures of fit, none of which includes a penalty."""
        weight = float(state["weight"])
        notes = {"rows": float(np.rint(total["rows"]))}
        if self.family != "linear":
            name = "events" if weight == notes["rows"] else "weighted_events"
            notes[name] = float(f"{state['mean'] * weight:.12g}")

        deviance = max(0.0, -2 * total["likelihood"].item() * self._get_multiplier(state))
        if self.family == "linear":
            deviance *= float(state["scale"][_RESPONSE]) ** 2
        notes["deviance"] = deviance

        saturated = float(total["saturated"] * state["unit"])
        null_deviance = self._find_null_deviance(state, total, deviance)
        for name, value in (("log_likelihood", deviance), ("null_log_likelihood", null_deviance)):
            notes[name] = families.compute_log_likelihood(self.family, value, saturated, weight)

        if not self.ridge and not self.firth:  # AIC assumes the maximum likelihood estimate
            notes["aic"] = 2 * n_coefficients - 2 * notes["log_likelihood"]
        return {name: value for name, value in notes.items() if math.isfinite(value)}

    def _find_null_deviance(self, state: State, total: Sums, deviance: float) -> float:
        """Return the deviance of the model with only the intercept and the offset; NaN if it is unknown."""
        if "null deviance" in state:
            return float(state["null deviance"])
        if len(state["at"]) == 1 and not self.firth:
            return deviance
        if self.family != "poisson" or state.get("has offset", bool(self._name_offsets())):
            return math.nan

        # The counts have the mean 1, so the null model has the linear predictor 0. Its log-likelihood is less than the
        # fit's by the sum of w (y eta - mu + 1), and the sum of w mu x is the first row of the information.
        fitted_moments = total["information"][0]
        observed_moments = total["gradient"] + fitted_moments
        gain = state["at"] @ observed_moments - fitted_moments[0] + observed_moments[0]
        return deviance + 2 * float(gain) * self._get_multiplier(state)

    def _get_intercept_shift(self, state: State) -> float:
        """Return what the standardization of the response and of the offset has taken from the intercept."""
        if self.family == "linear":
            return float(state["centre"][_RESPONSE])
        return math.log(state["scale"][_RESPONSE]) - float(state["centre"][_OFFSET])

    def _undo_standardization(self, beta: Array, covariance: Array, state: State) -> tuple[Array, Array]:
        """Convert the coefficients and their covariance to the columns' own units."""
        centre = state["centre"]
        scale = state["scale"]
        transform = np.diag(np.append(1.0, 1 / scale[_COVARIATES]))
        transform[0, 1:] = -centre[_COVARIATES] / scale[_COVARIATES]
        if self.family == "linear":
            transform *= scale[_RESPONSE]

        beta = transform @ beta
        beta[0] += self._get_intercept_shift(state)
        return beta, transform @ covariance @ transform.T


def _choose_meat_unit(state: State) -> float:
    """Return the divisor that keeps M below ``_MAX_SUM``, since with large clusters it grows with the square of the rows."""
    rows = float(state["weight"] / state["unit"])
    return max(1.0, rows**2 / 2**28) if CLUSTERED in state else 1.0


def _forget_first_step(state: State, result: State) -> State:
    """Return the next state. The first step's likelihood is not that of its coefficients, so the second need not beat it."""
    if state["steps"]:
        return result
    return {**result, "likelihood": np.array(-np.inf), "decrement": np.array(np.inf)}


def _is_fitting(state: State) -> bool:
    """Return whether the summary round is over, so that the state has coefficients."""
    return "at" in state
