"""The options that all table sources share, declared once."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np

from hansa.core.horizon import parse_horizon
from hansa.core.study import Study
from hansa.data import codebook as codebooks
from hansa.data.option_values import Names, parse_flag, parse_list, parse_mapping, parse_number
from hansa.data.readers.table_options import Linkable, PlannedOptions, TableOptions
from hansa.data.readers.value_format import ValueFormat
from hansa.errors import ConfigError, DataError


def parse_table_options(
    *,
    target: str = "",
    party: str = "",
    drop: Names = "",
    encode: Names = "",
    decimal: str = ".",
    thousands: str = "",
    na_values: Names | Mapping[str, Names] = "",
    keep_default_na: str | bool = True,
    parse_dates: Names = "",
    date_format: str = "",
    missing: str = "error",
    categories: str = "onehot",
    drop_first: str | bool = False,
    codebook: str | Mapping[str, Any] = "",
    codebook_mismatch: str = "error",
    threshold: str | float | None = None,
    positive_class: str | int = "",
    features: Names = "",
    task: str = "auto",
    standardize: str = "none",
    split_by: str = "random",
    weight: str = "",
    ids: Names = "",
    event: str = "",
    event_value: Names = "",
    competing_value: Names = "",
    horizon: float | None = None,
    exposure: str = "",
    person: str = "",
    columns: str | Mapping[str, Any] = "",
    tables: Mapping[str, Any] | None = None,
    study: Study | Mapping[str, Any] | None = None,
) -> TableOptions:
    """Parse the options that define how a table becomes a dataset.

    Args:
        target: the column to predict.
        party: the column that names each row's party, used by a plan without a partitioner; not a feature.
        drop: comma-separated columns to exclude.
        encode: columns to treat as categorical even if they are numeric.
        decimal, thousands: the decimal and thousands separators, where a column leaves them ambiguous.
        na_values: additional strings that mean a missing value, such as ``-9``; a mapping sets them per column.
        keep_default_na: whether an empty field, ?, NA, NaN, null and similar count as missing, as well as ``.``, ``-``
            and None in numeric columns.
        parse_dates: columns that must be dates. Dates become days since 1970-01-01.
        date_format: their format, such as ``%d/%m/%Y``; empty detects it.
        missing: "error", "drop" (the row), "mean" (impute the party's column mean) or "keep" (for boosted
            trees).
        categories: the categorical encoding, "onehot" or "ordinal".
        drop_first: omit the first category of each one-hot column.
        codebook: the per-column categories, imputation values and scales that the parties agreed on, as a mapping or a
            TOML or JSON file.
        codebook_mismatch: "error", or "adjust" to warn instead: a category that the codebook does not list becomes zeros, a
            row of such a class is left out, and a number that it scales beyond float32 is clipped. Zeros mean the first
            category under ``categories=ordinal`` or ``drop_first``, and a query that reads the column as a number sees a
            missing value. A plan's codebook always adjusts.
        threshold: binarize the target: 1 if it exceeds this value, otherwise 0.
        positive_class: which of the target's two classes is the event. It becomes the second class, whose probability
            thresholds, the precision and the curves are about. By default, that is the one which sorts last.
        features: the only columns to read besides those with a role, so that further ones in the table do no harm.
        task: "classification", "regression" or "auto", which treats strings, or at most 20 distinct integers, as classes.
        standardize: "none", "global" or "party", as in :class:`Dataset`.
        split_by: how each party's test rows are chosen: "random", "time" (the last rows), "time:COLUMN" (latest by a
            column), "group:COLUMN" (equal values stay together) or "column:COLUMN" (which holds train or test). That
            column is not a feature.
        weight: the column of sample weights for training and evaluation, such as survey weights; not a feature.
        ids: the row identifier columns, on which a vertical protocol computes the intersection; not features. A table
            with ids needs no target.
        event: for a survival model, the column that says whether the time in ``target`` is that of an
            event or is censored; not a feature. The targets are then the times, negated if censored.
        event_value: the values of ``event`` that mean an event; needed unless it holds 0/1, true/false or yes/no.
        competing_value: the values of ``event`` that mean a competing event, which rules the event out; needs ``horizon``.
        horizon: the time by which the risk of the event is predicted, in the target's unit. Later follow-up is censored.
        exposure: for a Poisson loss, the column with the exposure of the count in ``target``; not a feature. The
            targets and predictions are then rates per unit of exposure, which multiplies the sample weights.
        person: the column that identifies each row's person, so that ``min_rows`` counts people and not rows, and a
            random split keeps their rows together. It is not a feature, and no query can read it.
        columns: a mapping from agreed column names to SQL expressions or recodings of the file's columns, or its JSON text.
            Only these columns are visible, and the options above that give columns a role use their names.
        tables: further tables with the same persons, from which a plan's variables can take values. Each name has a
            source, or a mapping with ``source`` and any of ``person``, ``options`` and ``columns``.
        study: a plan's cohort, variables, target and features, as ``plan.study``. A run sets this option itself.
    """
    linked = tuple((tables or {}).values())
    if not all(isinstance(source, Linkable) for source in linked):
        raise DataError("only hs.data.load opens linked tables; pass the source and the option tables to it")

    return TableOptions(
        target=_parse_column("target", target),
        party=_parse_column("party", party),
        drop=parse_list(drop),
        encode=parse_list(encode),
        missing=missing,
        categories=categories,
        drop_first=parse_flag("drop_first", drop_first),
        threshold=parse_number("threshold", threshold),
        positive_class=str(positive_class),
        task=task,
        standardize=standardize,
        spelling=_parse_value_format(decimal, thousands, na_values, keep_default_na, parse_dates, date_format),
        codebook=codebooks.read(codebook),
        codebook_mismatch=codebook_mismatch,
        split_by=split_by,
        weight=_parse_column("weight", weight),
        ids=parse_list(ids),
        event=_parse_column("event", event),
        event_value=parse_list(str(event_value) if isinstance(event_value, int) else event_value),
        competing_value=parse_list(str(competing_value) if isinstance(competing_value, int) else competing_value),
        horizon=None if horizon is None else parse_horizon(horizon),
        exposure=_parse_column("exposure", exposure),
        person=_parse_column("person", person),
        columns=parse_mapping(columns),
        study=_parse_study(study),
        tables=linked,
        planned=PlannedOptions(features=parse_list(features)),
    )


def _parse_study(study: Study | Mapping[str, Any] | None) -> Study:
    if isinstance(study, Study):
        return study
    if study is not None and not isinstance(study, Mapping):
        raise DataError("study must be a plan's study, as in study=plan.study")

    try:
        return Study.from_dict(study or {})
    except ConfigError as error:
        raise DataError(str(error)) from None


def takes_table_options[Function: Callable[..., Any]](source: Function) -> Function:
    """Show the parameters of :func:`parse_table_options` in a source's signature, in place of ``**options``.

    Option validation and ``hansa list`` read the signature.
    """
    signature = inspect.signature(source)
    location, *format_specific, _ = signature.parameters.values()
    shared = inspect.signature(parse_table_options).parameters.values()
    vars(source)["__signature__"] = signature.replace(
        parameters=[location, *shared, *format_specific], return_annotation="Dataset"
    )
    source.__annotations__ = {**parse_table_options.__annotations__, **source.__annotations__, "return": "Dataset"}

    return source


def _parse_column(option: str, value: object) -> str:
    """Normalize a column name to a string; many data frames have integer column names."""
    if isinstance(value, bool) or not isinstance(value, str | int | np.integer):
        raise DataError(f"option '{option}' must name one column, not {value!r}")
    return str(value)


def _parse_value_format(
    decimal: str,
    thousands: str,
    na_values: Names | Mapping[str, Names],
    keep_default_na: str | bool,
    parse_dates: Names,
    date_format: str,
) -> ValueFormat:
    if isinstance(na_values, Mapping):
        markers: Mapping[str, Sequence[str]] | tuple[str, ...] = {
            key: parse_list(values) for key, values in na_values.items()
        }
    else:
        markers = parse_list(na_values)

    default = parse_flag("keep_default_na", keep_default_na)
    return ValueFormat(
        decimal=decimal,
        thousands=thousands,
        na_values=markers,
        keep_default_na=default,
        parse_dates=parse_list(parse_dates),
        date_format=date_format,
    )
