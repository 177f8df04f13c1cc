"""Answers of every kind, with numbers from the heart study."""

from __future__ import annotations

from math import exp, nan

from msgspec.structs import replace

from hansa.analytics import Accounting, Answer
from hansa.analytics.fit import Fit
from hansa.presentation.accounting import Exclusion


def tabulate_odds_ratios(estimates: dict[str, tuple[float, float]]) -> dict[str, list[float]]:
    """Return the columns of a model from each term's coefficient and standard error."""
    columns = {
        "coefficient": [beta for beta, _ in estimates.values()],
        "standard_error": [error for _, error in estimates.values()],
        "ci_lower": [beta - 1.959964 * error for beta, error in estimates.values()],
        "ci_upper": [beta + 1.959964 * error for beta, error in estimates.values()],
    }
    for ratio, name in (("odds_ratio", "coefficient"), ("odds_ratio_low", "ci_lower"), ("odds_ratio_high", "ci_upper")):
        columns[ratio] = [exp(value) for value in columns[name]]
    return columns


ACCOUNTING = Accounting(
    rows_read=920,
    excluded=[Exclusion("aged 35 to 75", 25), Exclusion("resting pressure recorded and above 0", 60)],
    left_out=[Exclusion("a missing value in oldpeak", 7)],
    rows_used=828,
    sites=4,
    contributing_sites=4,
)

ATTRITION = Answer.of(
    ["all records", "aged 35 to 75", "resting pressure recorded and above 0", "exercise test recorded"],
    {"cleveland": [303, 298, 298, 298], "others": [617, 597, 537, nan], "total": [920, 895, 835, 828]},
    kind="attrition",
)

_TERMS = {
    "(intercept)": (-1.14158, 0.826928),
    "sex=male": (1.24724, 0.256545),
    "pain=asymptomatic": (1.47817, 0.244843),
    "pain=atypical": (-0.341258, 0.332989),
    "site=switzerland": (2.58084, 0.452701),
    "reserve": (-0.176446, 0.0819145),
}
MODEL = replace(
    Answer.of(
        list(_TERMS),
        {**tabulate_odds_ratios(_TERMS), "p_value": [0.167431, 1.16402e-06, 1.5681e-09, 0.305443, 1.19122e-08, 0.0312]},
        {"rows": 828, "log_likelihood": -323.172},
        remarks=["The event is disease = 1."],
        kind="regression",
        tables={
            "likelihood ratio tests": Answer.of(["pain"], {"statistic": [60.7143], "p_value": [4.13649e-13]}),
            "covariance": Answer.of(["sex=male"], {"sex=male": [0.0658153]}),
        },
        fit=Fit(list(_TERMS), [beta for beta, _ in _TERMS.values()], {"sex": ["female", "male"]}),
    ),
    accounting=ACCOUNTING,
)

_SITES = {
    "cleveland": (0.738891, 0.144363),
    "hungarian": (1.0264, 0.220758),
    "switzerland": (-0.0181195, 0.339998),
    "va": (0.472528, 0.241049),
    "fixed": (0.683433, 0.102943),
    "DerSimonian-Laird": (0.622435, 0.178412),
}
META_ANALYSIS = Answer.of(
    list(_SITES),
    {
        **tabulate_odds_ratios(_SITES),
        "weight": [32.4824, 25.8828, 17.4057, 24.2291, nan, nan],
        "tau2": [nan, nan, nan, nan, 0, 0.0744578],
    },
    {"Q": 7.58441, "p_value": 0.0554287, "I2": 0.604452},
    kind="meta_analysis",
)

SURVIVAL = Answer.of(
    ["0", "180", "360", "540", "720"],
    {
        "female 0 at_risk": [136, 88, 37, 17, 7],
        "female 0 survival": [1, 0.646584, 0.362221, 0.19343, 0.0796475],
        "female 0 ci_lower": [1, 0.55991, 0.276636, 0.123521, 0.0358947],
        "female 0 ci_upper": [1, 0.720477, 0.448212, 0.275127, 0.146014],
        "female 1 at_risk": [90, 71, 33, 16, nan],
        "female 1 survival": [1, 0.842402, 0.560428, 0.367778, nan],
        "female 1 ci_lower": [1, 0.748381, 0.438337, 0.246726, nan],
        "female 1 ci_upper": [1, 0.903504, 0.665948, 0.489218, nan],
    },
    {"chi_squared": 9.88639, "p_value": 0.00166506},
    kind="survival",
)

BALANCE = Answer.of(
    ["age10", "sex=male", "site=cleveland"],
    {"before": [0.480499, 0.107115, -0.127716], "after": [0.0195274, 0.033602, -0.0133789]},
    kind="balance",
    tables={"arms": Answer.of(["hypertension=0", "hypertension=1"], {"rows": [526, 302]})},
)

VALIDATION = Answer.of(
    ["fold=0", "all predictions"],
    {"rows": [165, 828], "auc": [0.847194, 0.874277], "calibration_slope": [0.713687, 0.938704]},
    kind="validation",
    tables={
        "calibration": Answer.of(
            ["(0.0, 0.2]", "(0.2, 0.4]", "(0.4, 0.6]", "(0.6, 0.8]", "(0.8, 1.0]"],
            {
                "rows": [204, 108, 94, 140, 282],
                "predicted": [0.0992319, 0.291178, 0.505875, 0.704126, 0.916424],
                "observed": [19 / 204, 34 / 108, 50 / 94, 97 / 140, 255 / 282],
            },
        )
    },
)

TABLE_ONE = Answer.of(
    ["age mean", "age sd", "sex=male n"],
    {"all": [53.5302, 8.74966, nan]},
    kind="table_one",
    tables={"formatted": Answer.of(["age", "sex=male"], {"all": [nan, nan]}, texts={"all": ["53.5 (8.7)", ""]})},
)

STUDY = Answer.of(
    [],
    {},
    kind="study",
    tables={
        "flow": ATTRITION,
        "table 1": TABLE_ONE,
        "model": MODEL,
        "meta": META_ANALYSIS,
        "curves": SURVIVAL,
        "balance": BALANCE,
        "cv": VALIDATION,
        "rare": Answer.of([], {}, kind="withheld", remarks=["A site's policy allows no output per site."]),
    },
)

FORMULAS = ["=1+1", "@SUM(A1)", "+cmd|' /C calc'!A0", "-2+3", "\t=1", '=HYPERLINK("x")']
CONVERTIBLE = ["007", "1-2", "1/2", "1e5", "1.10", "1,000", "50%", "(5)", "SEPT2", "2 Mar", "12:30", "TRUE", "NA", "+5"]
MARKUP = ["<script>alert(1)</script>", "a&b_c^d~e#f$g%h{i}\\j", "[1]", "*", "a--b", "x\x00y\r\nz", "_x0041_", "Zürich"]


def make_hostile(texts: list[str]) -> Answer:
    """Return an answer with each of the texts in every place that can hold text from data."""
    table = Answer.of(
        texts,
        {text: [1.0] * len(texts) for text in texts},
        dict.fromkeys(texts, 2.0),
        remarks=texts,
        texts={texts[0]: texts},
    )
    return replace(table, tables=dict.fromkeys(texts, table))
