"""Other names of functions and units, and what to tell the author of an expression that uses a forbidden one."""

from __future__ import annotations

from typing import Final

from hansa.core.escaping import printable
from hansa.core.expressions.signatures import FUNCTIONS
from hansa.errors import find_closest

ALIASES: Final = {
    "CEILING": "CEIL",
    "CHAR_LENGTH": "LENGTH",
    "DATEDIFF": "DATE_DIFF",
    "DATEPART": "DATE_PART",
    "DATESUB": "DATE_SUB",
    "DATETRUNC": "DATE_TRUNC",
    "DAYOFMONTH": "DAY",
    "DOW": "DAYOFWEEK",
    "DOY": "DAYOFYEAR",
    "EXTRACT": "DATE_PART",
    "IFNULL": "COALESCE",
    "INSTR": "STRPOS",
    "LCASE": "LOWER",
    "LEN": "LENGTH",
    "POW": "POWER",
    "SUBSTR": "SUBSTRING",
    "TRY_STRPTIME": "STRPTIME",
    "UCASE": "UPPER",
    "WEEKOFYEAR": "WEEK",
}
SPECIAL_FORMS: Final = frozenset({"CAST", "TRY_CAST", "POSITION", "SUBSTRING", "TRIM"})
"""The functions whose arguments may be separated by keywords."""
KNOWN_FUNCTIONS: Final = frozenset({*FUNCTIONS, *ALIASES, *SPECIAL_FORMS, "DATE", "DATE_PART", "IF", "MOD"})

ONE_ROW: Final = "an expression reads only one row"
NO_CLOCK: Final = "would differ between sites and runs; write the date, as in DATE '2024-01-31'"

_REASONS: Final = {
    "AVG MEAN SUM COUNT MEDIAN MODE STD STDDEV STDDEV_POP STDDEV_SAMP VARIANCE VAR_POP VAR_SAMP QUANTILE CORR": (
        f"is an aggregate, but {ONE_ROW}; compute it with a query, and write the result as a number"
    ),
    "MIN MAX": f"is an aggregate, but {ONE_ROW}; LEAST and GREATEST compare values within a row",
    "ROW_NUMBER RANK DENSE_RANK NTILE LAG LEAD FIRST LAST FIRST_VALUE LAST_VALUE PERCENT_RANK CUME_DIST": (
        f"is a window function, but {ONE_ROW}; add the column to the file instead"
    ),
    "EXISTS ANY ALL SOME": f"needs a subquery, but {ONE_ROW}; list the values, as in x IN (1, 2)",
    "RANDOM RAND UUID GEN_RANDOM_UUID SETSEED": (
        "is random, but every run must select the same rows; to sample, test a column, as in visit % 10 = 0"
    ),
    "NOW TODAY GETDATE CURRENT_DATE CURRENT_TIME CURRENT_TIMESTAMP GET_CURRENT_TIMESTAMP": NO_CLOCK,
    "AGE": "is not supported; DATE_SUB('year', birth, visit) is the age in completed years",
    "DATE_ADD DATEADD": "is not supported; write day + INTERVAL 3 MONTH",
    "REGEXP_MATCHES REGEXP_LIKE REGEXP_REPLACE REGEXP_EXTRACT REGEXP_FULL_MATCH": (
        "is not supported, since a regular expression can take exponential time; use LIKE, REPLACE or SPLIT_PART"
    ),
    "ISIN": "is not SQL; write x IN (1, 2)",
    "ISNA ISNULL ISNAN NA": "is not supported; write x IS NULL",
    "NOTNA NOTNULL": "is not SQL; write x IS NOT NULL",
    "FILLNA NVL": "is not supported; write COALESCE(x, 0)",
    "BETWEEN": "is not SQL; write x BETWEEN 1 AND 2",
    "WHERE IFELSE IIF": "is not supported; write IF(condition, a, b)",
    "ASTYPE INT FLOAT STR": "is not SQL; write CAST(x AS INTEGER), with DOUBLE or VARCHAR for other types",
}
_REASON_BY_FUNCTION: Final = {name: reason for names, reason in _REASONS.items() for name in names.split()}


def explain_unknown_function(name: str) -> str:
    """Return why a function cannot be called, and what to write instead. ``name`` may be dotted, as a method is."""
    shown = printable(name, 80)
    last = name.rpartition(".")[2].upper()
    if last in _REASON_BY_FUNCTION:
        return f"{shown}() {_REASON_BY_FUNCTION[last]}"

    closest = find_closest(last[:80], KNOWN_FUNCTIONS)
    if closest is None:
        return f"unknown function {shown}(); the functions are {', '.join(sorted(KNOWN_FUNCTIONS))}"
    if last == "LOG":
        return f"unknown function {shown}(); LN(x) is the natural logarithm, and LOG10(x) that to base 10"
    if "." in name:
        return f"{shown}() is not SQL, which has no methods or modules; did you mean {closest}(x)?"
    return f"unknown function {shown}(); did you mean {closest}?"
