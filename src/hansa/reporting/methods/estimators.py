"""Each query's estimator as a noun phrase, from the settings that the plan records."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final, TypeAlias

from hansa.config.built_in_entries import QUERIES
from hansa.presentation.answer_view import AnswerView
from hansa.presentation.model_layout import RISK_RATIO
from hansa.reporting.facts import format_setting, get_table, look_up

Settings: TypeAlias = Mapping[str, Any]

SITE_COLUMNS: Final = ("site", "@site")
_PROPENSITY_WEIGHTS: Final = {
    "ate": "inverse probability weights for the average treatment effect",
    "att": "inverse probability weights for the effect in the treated",
    "overlap": "overlap weights",
}
_MODEL_VALUES: Final = {"mean": "the prediction", "link": "the linear predictor", "residual": "the residual"}


def get_name(query: Settings) -> str:
    """Return the name of a query."""
    return look_up("queries", query.get("name")).name


def list_inner_queries(query: Settings) -> list[Settings]:
    """Return a query, and those that it repeats per site or per fold, as they run."""
    queries = [query]
    for key in ("query", "model"):
        inner = get_table(query, key)
        if inner and get_name(query) == "meta_analysis" and get_name(inner) == "cox":
            inner = {
                **inner,
                "strata": "site",
            }  # A meta-analysis adds this stratum, to keep the event times at the sites.
        if inner:
            queries += list_inner_queries(inner)
    return queries


def list_names(setting: object) -> list[str]:
    """Return a setting that holds one name or several as a list."""
    if isinstance(setting, list | tuple):
        return [str(name) for name in setting]
    return [str(setting)] if setting else []


def describe_estimator(query: Settings, variables: Settings) -> str:
    """Return what a query estimates, and how. ``variables`` are those that a study computes from its models.

    >>> describe_estimator({"name": "statistics", "columns": ["age", "chol"], "by": "sex"}, {})
    'the counts, means and standard deviations of age and chol, separately for each value of sex'
    """
    name = get_name(query)

    # A study gives sandwich errors to every analysis with propensity weights, whatever that analysis's own setting is.
    weights = query.get("weights")
    is_expression = isinstance(variables.get(str(weights)), str)
    if is_expression or get_table(variables, str(weights)).get("value") in _PROPENSITY_WEIGHTS:
        query = {**query, "robust": True}

    if name in _DESCRIBERS:
        phrase = _DESCRIBERS[name](query, variables)
    elif name == "attrition" and query.get("by_site"):
        phrase = f"{QUERIES[name].estimator} at each site"
    elif name in QUERIES and QUERIES[name].estimator:
        columns = query.get("columns", query.get("column", ""))
        phrase = QUERIES[name].estimator.format(
            columns=format_setting(columns), rows=query.get("rows"), by=query.get("by")
        )
    else:
        phrase = f"the query {name}"

    if query.get("where"):
        phrase += f", restricted to the records where {query['where']}"
    if weights:
        phrase += f", weighted by {weights}"
    has_own_groups = name in QUERIES and QUERIES[name].has_own_groups
    if query.get("by") and not has_own_groups:
        phrase += f", separately for each value of {query['by']}"
    return phrase


def describe_clusters(query: Settings, answer: AnswerView) -> list[str]:
    """Return the sentence on a model's clusters. Only its answer shows whether people had several rows."""
    is_clustered = any("clusters" in table.notes for _, table in answer.walk())
    if get_name(query) == "survival" and is_clustered:
        unit = query.get("cluster") or "person"
        return [f"The infinitesimal jackknife by {unit} took the place of the variance for independent rows."]
    if get_name(query) not in ("regression", "cox") or not is_clustered:
        return []

    sentence = f"Its standard errors were clustered by {query.get('cluster') or 'person'} (sandwich, HC0)"
    if query.get("likelihood_ratio_tests"):
        sentence += ", and robust Wald tests took the place of likelihood-ratio tests"
    return [f"{sentence}."]


def describe_risk_ratios(answer: AnswerView) -> list[str]:
    """Return the sentence on a Poisson model of a binary outcome. Only its answer shows that the outcome is binary."""
    if any(f"{RISK_RATIO}_low" in table.names and "coefficient" in table.names for _, table in answer.walk()):
        return ["Its outcome was binary, so it estimated risk ratios (modified Poisson regression)."]
    return []


def describe_variable(name: str, variable: Settings) -> str:
    """Return the sentence on a variable that a study computes from one of its models."""
    value = str(variable.get("value", "mean"))
    meaning = _PROPENSITY_WEIGHTS.get(value) or _MODEL_VALUES.get(value, value)
    sentence = f"Each site computed {name} as {meaning} from the model “{variable.get('model')}”"

    clip = variable.get("clip")
    if isinstance(clip, float) and clip:
        sentence += f", with propensity scores limited to the range from {clip:g} to {1 - clip:g}"
    return f"{sentence}."


def _describe_terms(query: Settings) -> str:
    if query.get("formula"):
        return f"({query['formula']})"

    covariates = format_setting(query.get("columns", ())) or "an intercept"
    return f"of {query['target']} on {covariates}" if "target" in query else f"on {covariates}"


def _name_family(query: Settings) -> str:
    return str(query.get("family", "linear")).replace("poisson", "Poisson")


def _describe_regression(query: Settings, _: Settings) -> str:
    family = _name_family(query)
    method = "least squares" if family == "linear" else "maximum likelihood"
    if query.get("firth"):
        method = "Firth's penalized likelihood"

    features = []
    if query.get("ridge"):
        features.append(f"a ridge penalty of {format_setting(query['ridge'])}")
    if query.get("exposure"):
        features.append(f"the logarithm of {query['exposure']} as an offset")
    if query.get("offset"):
        features.append(f"{query['offset']} as an offset")
    if query.get("robust"):
        features.append("sandwich (HC0) standard errors")
    if query.get("likelihood_ratio_tests"):
        features.append(f"likelihood-ratio tests of {format_setting(query['likelihood_ratio_tests'])}")

    return f"a {family} regression {_describe_terms(query)}, fitted by {method}{_list_features(features)}"


def _list_features(features: list[str]) -> str:
    return f", with {format_setting(features)}" if features else ""


def _describe_cox(query: Settings, _: Settings) -> str:
    features = [f"{str(query.get('ties', 'efron')).capitalize()}'s method for ties"]
    if query.get("strata"):
        features.append(f"strata by {format_setting(query['strata'])}")
    if query.get("entry"):
        features.append(f"delayed entry at {query['entry']}")
    if query.get("grid"):
        features.append("times rounded up to a grid")
    if query.get("ridge"):
        features.append(f"a ridge penalty of {format_setting(query['ridge'])}")
    if query.get("robust"):
        features.append("sandwich standard errors")

    outcome = f"of {query.get('event')} over {query.get('time')}"
    return f"a Cox proportional hazards model {outcome} {_describe_terms(query)}{_list_features(features)}"


def _describe_survival(query: Settings, _: Settings) -> str:
    has_competing = query.get("competing") is not None
    is_robust = query.get("robust") or query.get("cluster") or has_competing
    variance = "robust variances" if is_robust else "Greenwood's variance"
    features = [f"{query.get('interval', 'linear')} confidence intervals from {variance}"]
    if query.get("entry"):
        features.append(f"delayed entry at {query['entry']}")
    if query.get("horizon"):
        area = "mean time lost" if has_competing else "restricted mean survival"
        features.append(f"the {area} up to {format_setting(query['horizon'])}")
    if query.get("by"):
        features.append("the log-rank test of the cause-specific hazard" if has_competing else "the log-rank test")
    if query.get("by") and query.get("strata"):
        features.append(f"a log-rank test stratified by {format_setting(query['strata'])}")

    if has_competing:
        features.insert(
            0, f"{format_setting(query['competing'])} as competing with {format_setting(query['event_value'])}"
        )

    estimates = "Aalen-Johansen estimates of cumulative incidence" if has_competing else "Kaplan-Meier estimates"
    phrase = f"{estimates} for {query.get('event')} over {query.get('time')}"
    if query.get("by"):
        phrase += f" by {query['by']}"
    if query.get("grid"):
        phrase += " on a grid of times (actuarial where events and censoring fall between the same two)"
    return phrase + _list_features(features)


def _describe_mixed_model(query: Settings, _: Settings) -> str:
    family = _name_family(query)
    uses_ml = query.get("method") == "ml" or query.get("likelihood_ratio_tests")
    method = "maximum likelihood" if uses_ml else "restricted maximum likelihood"
    if family == "logistic":
        method = "maximum likelihood with quadrature"

    cluster = query.get("cluster") or "site"
    return f"a {family} mixed model {_describe_terms(query)} with a random intercept per {cluster}, fitted by {method}"


def _describe_meta_analysis(query: Settings, variables: Settings) -> str:
    terms = format_setting(query.get("terms", ())) or "the coefficients"
    model = describe_estimator(get_table(query, "model"), variables)
    return (
        f"a meta-analysis of {terms} by inverse-variance weighting, with a fixed effect and with random effects"
        f" (DerSimonian-Laird and REML), from each site's own fit of {model}"
    )


def _describe_per_site(query: Settings, variables: Settings) -> str:
    return f"{describe_estimator(get_table(query, 'query'), variables)}, separately at each site"


def _describe_measures(family: object) -> str:
    if family == "logistic":
        return "the AUC with DeLong's standard error, the Brier score and calibration"
    return "the RMSE, the MAE, R² and calibration"


def _describe_performance(query: Settings, _: Settings) -> str:
    return f"{_describe_measures(query.get('family'))} of {query.get('prediction')} against {query.get('target')}"


def _describe_validation(query: Settings, variables: Settings) -> str:
    model = get_table(query, "model")
    design = f"{query.get('folds') or 5}-fold cross-validation"
    if query.get("by"):
        design = f"validation that leaves out one {str(query['by']).removeprefix('@')} at a time"
    return f"{_describe_measures(model.get('family'))}, from {design} of {describe_estimator(model, variables)}"


def _describe_table_one(query: Settings, _: Settings) -> str:
    phrase = "means, standard deviations and quartiles of continuous variables, and counts of categorical ones"
    if query.get("by"):
        phrase += (
            f", by {query['by']}, compared by Welch's t-test or ANOVA, the Kruskal-Wallis test, the chi-squared test"
            " or Fisher's exact test, and standardized differences"
        )
    return phrase


def _describe_balance(query: Settings, _: Settings) -> str:
    covariates = format_setting(query.get("columns", ()))
    return f"the standardized mean differences of {covariates} between the arms of {query.get('treatment')}"


_DESCRIBERS: Final[Mapping[str, Callable[[Settings, Settings], str]]] = {
    "regression": _describe_regression,
    "cox": _describe_cox,
    "survival": _describe_survival,
    "mixed_model": _describe_mixed_model,
    "meta_analysis": _describe_meta_analysis,
    "per_site": _describe_per_site,
    "performance": _describe_performance,
    "validation": _describe_validation,
    "table_one": _describe_table_one,
    "balance": _describe_balance,
}
