"""The leverage check of a site's training table.

A gradient is a sum with one term per person, like the sums of a regression. So if a feature, or a linear combination of
features, rests on one person, a single round of training reveals that person's target (:mod:`hansa.core.disclosure.leverage`).

Each site checks its own rows, once, when it loads them. That works under every protocol, and discloses no cross-products.
The site leaves those people out and counts them, so that the model is that of the remaining rows.

A site's own rows can only overstate a pooled leverage, and in a wide table of rare flags most people stand out. If they are
more than a few, the site therefore keeps them, and replaces their values in the blamed columns by those that the other people
predict. The run's note says which of the two has happened. Only the site's owner learns the columns.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator, Sequence
from typing import Final

import numpy as np
from msgspec import structs

from hansa.core.disclosure.leverage import MAX_LEVERAGE, compute_gram, find_blamed_columns, find_isolated_rows
from hansa.core.disclosure.tallies import count_people
from hansa.core.examples import Examples, LocalData, Shard
from hansa.core.learner import TreeLearner
from hansa.core.study.embeddings import collapse_features, find_embedded_column
from hansa.core.table.spelling import fold
from hansa.core.tensor import Array
from hansa.data.signature.affine import ColumnCode, list_columns
from hansa.errors import join_names
from hansa.plan import Plan

_SPARE_PEOPLE: Final = 20
"""With fewer people than this plus two per feature, ordinary people have a high leverage."""
_EXACT_LEVERAGE: Final = 1 - 1e-6
_MAX_JOINT_FEATURES: Final = 1000
_MAX_CELLS: Final = 2**23
"""A larger table is checked in parts, to bound the memory. Each part counts as a site."""
_MAX_PASSES: Final = 10
_BLOCK: Final = 256
_MAX_LEFT_OUT: Final = 0.1
"""The largest fraction of its people that a site leaves out. It can always leave out one."""


def needs_check(plan: Plan, shard: Shard) -> bool:
    """Return whether a site checks this shard before it trains. Trees have a minimum of people per leaf instead."""
    if "learner" not in plan.protocol.uses or isinstance(plan.learner, TreeLearner) or plan.dp_unit:
        return False
    return is_checked(shard)


def is_checked(shard: Shard) -> bool:
    """Return whether a shard's rules and its kind of data call for the check, in a plan that needs one."""
    checker = shard.output_checker
    if checker is None or not (checker.check_inference and checker.checks_training):
        return False

    is_table = shard.recipe is not None and "reading" in shard.recipe and not isinstance(shard.train, LocalData)
    return is_table and shard.train.total > 0


def check_table(shard: Shard, declared: Collection[str]) -> Shard:
    """Return the shard without the few people whom its training features single out, or else with their values replaced.

    The arguments are those of :func:`neutralize_features`.
    """
    neutralized = neutralize_features(shard, declared)
    if neutralized is shard:
        return neutralized

    all_people = _count_people(shard.train)
    remaining = shard
    checked = neutralized
    columns: dict[str, None] = {}

    # Without these people others may stand out, so the remaining rows must pass the check themselves.
    for _ in range(_MAX_PASSES):
        columns |= dict.fromkeys(checked.neutralized)
        remaining = structs.replace(shard, train=_drop_changed_people(remaining.train, checked.train))
        left_out = all_people - _count_people(remaining.train)
        if left_out > max(1, _MAX_LEFT_OUT * all_people) or not remaining.train.total:
            break

        checked = neutralize_features(remaining, declared)
        if checked is remaining:
            return structs.replace(remaining, neutralized=tuple(columns), people_left_out=left_out)
    return neutralized


def describe_check(shard: Shard) -> str:
    """Return what :func:`check_table` has changed, for the site's owner alone; empty if it has changed nothing."""
    if not shard.neutralized:
        return ""

    change = "uses typical values in place of theirs"
    if shard.people_left_out:
        change = "leaves out 1 person" if shard.people_left_out == 1 else f"leaves out {shard.people_left_out} people"
    columns = join_names([repr(column) for column in shard.neutralized])
    return f"a few people stand out in {columns}, so training {change}"


def _count_people(train: Examples) -> int:
    return count_people(train.persons, np.ones(len(train), bool))


def _drop_changed_people(train: Examples, checked: Examples) -> Examples:
    """Return the examples without all rows of the people whose features differ in ``checked``."""
    is_changed = ((train.x != checked.x) & ~np.isnan(checked.x)).any(axis=1)
    if train.persons is not None:
        is_changed = np.isin(train.persons, train.persons[is_changed])

    remaining = train.subset(~is_changed)
    remaining.site = train.site
    return remaining


def neutralize_features(shard: Shard, declared: Collection[str]) -> Shard:
    """Return the shard with training features that single nobody out, and with the names of the changed columns.

    Args:
        shard: one for which :func:`needs_check` holds.
        declared: the columns that have a codebook entry. Any other column's levels were named by a site at which they are
            common, so one that is rare here is no finding.
    """
    assert shard.recipe is not None
    assert shard.output_checker is not None
    columns = list(list_columns(shard.recipe))
    chosen_by_plan = {fold(name) for name in (*declared, *shard.recipe.get("variables", ()))}
    one_hot = [column for column in columns if column.categories and not column.is_ordinal]
    inferred = [column for column in one_hot if fold(column.name) not in chosen_by_plan]

    embedded = shard.recipe.get("embeddings", ())
    ordinary = _list_features([column for column in columns if not find_embedded_column(column.name, embedded)])

    train = shard.train
    x = train.x.copy() if train.rows is None else train.x  # a cache may share the array
    rows = np.arange(len(train)) if train.weights is None else np.flatnonzero(train.weights)
    _, persons = np.unique(rows if train.persons is None else train.persons[rows], return_inverse=True)

    is_changed = np.zeros(train.shape[0], bool)
    n_persons = int(persons.max()) + 1
    n_parts = min(math.ceil(len(rows) * min(len(is_changed), _MAX_JOINT_FEATURES) / _MAX_CELLS), n_persons)
    for part in range(n_parts):
        is_in_part = persons % n_parts == part
        before = _fill_gaps(x[rows[is_in_part]])
        after = before.copy()

        elsewhere = _imagine_other_sites(before, inferred, shard.output_checker.min_rows)
        n_people = len(np.unique(persons[is_in_part]))
        designs = list(_list_designs(before, n_people, one_hot))
        if embedded and ordinary:  # hundreds of further features must not cost these their joint check
            without_embedded = np.zeros_like(before)
            without_embedded[:, ordinary] = before[:, ordinary]
            designs += _list_designs(without_embedded, n_people, one_hot)

        for features, limit in designs:
            after[:, features] = _neutralize(after[:, features], elsewhere[:, features], persons[is_in_part], limit)

        changed_rows, changed_features = np.nonzero(after != before)
        x[rows[is_in_part][changed_rows], changed_features] = after[changed_rows, changed_features]
        is_changed[changed_features] = True

    if not is_changed.any():
        return shard

    names = tuple(
        f"column {number}" if column.name in shard.unshared_columns else column.name
        for number, column in enumerate(columns, 1)
        if is_changed[_list_features([column])].any()
    )
    checked = Examples(x, train.y, weights=train.weights, persons=train.persons)
    checked.site = shard.train.site
    return structs.replace(shard, train=checked, neutralized=tuple(collapse_features(names, embedded)))


def _list_features(columns: Sequence[ColumnCode]) -> list[int]:
    return [column.start + offset for column in columns for offset in range(column.width)]


def _fill_gaps(x: Array) -> Array:
    """Return the features as float64, with a column's mean for its missing values, as a model imputes them."""
    is_present = np.isfinite(x)
    filled = np.where(is_present, x, 0).astype(np.float64)
    for feature in np.flatnonzero(is_present.any(axis=0) & ~is_present.all(axis=0)):
        present = filled[is_present[:, feature], feature]
        filled[~is_present[:, feature], feature] = present[0] + (present - present[0]).mean()  # exact for a constant
    return filled


def _imagine_other_sites(x: Array, inferred: Sequence[ColumnCode], min_rows: int) -> Array:
    """Return rows for the other sites' people with each inferred level that is rare here. Their other features are NaN."""
    imagined = []
    for column in inferred:
        features = _list_features([column])
        levels = x[:, features]
        for has_level in (levels > levels.min(axis=0)).T:
            if 0 < has_level.sum() < min_rows:
                row = np.full(x.shape[1], np.nan)
                row[features] = levels[has_level.argmax()]
                imagined += [row] * min_rows
    return np.reshape(imagined, (len(imagined), x.shape[1]))


def _list_designs(x: Array, n_people: int, one_hot: Sequence[ColumnCode]) -> Iterator[tuple[Array, float]]:
    """Yield the largest sets of features that so many people allow to be checked together, each with its limit."""
    varying = np.flatnonzero(np.ptp(x, axis=0) > 0)
    max_features = min((n_people - _SPARE_PEOPLE) // 2, _MAX_JOINT_FEATURES)
    if len(varying) <= max_features:
        yield varying, MAX_LEVERAGE
        return

    numeric = np.setdiff1d(varying, _list_features(one_hot))
    if max_features < 2:
        for feature in numeric if n_people > 2 else ():  # of two people, neither is the exception
            yield np.array([feature]), _EXACT_LEVERAGE
        return

    for features in (numeric, *(np.array(_list_features([column]), int) for column in one_hot)):
        if len(features) <= max_features:
            yield features, MAX_LEVERAGE

    # Two features that differ for one person are highly correlated, so each is checked with its closest one.
    unit = x[:, varying] - x[:, varying].mean(axis=0)
    unit /= np.linalg.norm(unit, axis=0)
    for start in range(0, len(varying), _BLOCK):
        correlations = np.abs(unit[:, start : start + _BLOCK].T @ unit)
        correlations[correlations > 1 - 1e-12] = -1  # the feature itself, a copy, or the other of two levels
        for feature, closest in enumerate(correlations.argmax(axis=1), start):
            yield np.unique(varying[[feature, closest]]), MAX_LEVERAGE


def _neutralize(x: Array, elsewhere: Array, persons: Array, limit: float) -> Array:
    """Replace, in place, the values that give people a leverage above the limit, and return ``x``."""
    elsewhere = elsewhere[~np.isnan(elsewhere).all(axis=1)]
    if len(elsewhere):
        elsewhere = np.where(np.isnan(elsewhere), _find_typical_row(x, persons), elsewhere)

    # Without one outlier another may stand out, so the check is repeated.
    for passes_left in reversed(range(_MAX_PASSES)):
        # The median keeps the digits of a column with a large offset, and makes a rare flag exactly zero for the others.
        median = np.median(x, axis=0)
        design = x - median
        imagined = elsewhere - median

        gram = compute_gram(design) + compute_gram(imagined)
        is_blamed = find_blamed_columns(gram, design, persons, limit=limit)
        if not is_blamed.any():
            break

        is_isolated = find_isolated_rows(gram, design, persons, limit=limit)
        if not passes_left or is_isolated.all():  # the last resort is to make the features constant at this site
            x[:, is_blamed] = median[is_blamed]
            break

        predicted = _predict(design[is_isolated], np.vstack([design[~is_isolated], imagined]), is_blamed)
        x[np.ix_(is_isolated, is_blamed)] = median[is_blamed] + predicted
    return x


def _find_typical_row(x: Array, persons: Array) -> Array:
    """Return the row nearest to the median that does not stand out. Unlike a mean, it keeps the others' exact relations."""
    design = x - np.median(x, axis=0)
    spread = design.std(axis=0)
    distances = np.abs(design / np.where(spread > 0, spread, 1)).sum(axis=1)
    distances[find_isolated_rows(compute_gram(design), design, persons)] = np.inf
    typical: Array = x[distances.argmin()]
    return typical


def _predict(rows: Array, known: Array, is_blamed: Array) -> Array:
    """Return the blamed features of ``rows``, from a linear regression on the remaining features in the ``known`` rows."""
    predictors = np.column_stack([np.ones(len(known)), known[:, ~is_blamed]])
    norms = np.linalg.norm(predictors, axis=0)
    norms[norms == 0] = 1

    coefficients, *_ = np.linalg.lstsq(predictors / norms, known[:, is_blamed], rcond=1e-10)
    predicted: Array = np.column_stack([np.ones(len(rows)), rows[:, ~is_blamed]]) / norms @ coefficients

    # Where the others keep an exact relation, even a rounding error would set these rows apart again.
    is_whole = np.abs(predicted - np.rint(predicted)) < 1e-6 * np.abs(known[:, is_blamed]).max(axis=0).clip(max=1)
    return np.where(is_whole, np.rint(predicted), predicted)
