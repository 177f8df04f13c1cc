import numpy as np
import pytest

from hansa.core.disclosure.leverage import MAX_LEVERAGE, compute_gram, find_blamed_columns

ROWS = 120
IS_HER = np.arange(ROWS) == 0
SITES = (slice(0, 60), slice(60, 117), slice(117, 120), slice(0, 0))


def blame(rows, persons=None, weights=None):
    sites = [[None if array is None else array[site] for array in (rows, persons, weights)] for site in SITES]
    gram = sum(compute_gram(rows, weights) for rows, _, weights in sites)
    return np.any([find_blamed_columns(gram, *site) for site in sites], axis=0)


def measure_largest_leverage(rows, persons, weights):
    design = np.column_stack([np.ones(ROWS), rows]) * np.sqrt(weights)[:, None]
    hat = design @ np.linalg.pinv(design)
    return max(np.linalg.norm(hat[np.ix_(persons == person, persons == person)], 2) for person in set(persons))


@pytest.mark.parametrize("rows_per_person", [1, 3])
def test_columns_are_blamed_exactly_if_the_pooled_hat_matrix_exceeds_the_limit(rows_per_person):
    rng = np.random.default_rng(0)
    persons = np.arange(ROWS) // rows_per_person
    verdicts = set()
    for _ in range(15):
        rows = rng.standard_t(1.5, (ROWS, 4))
        weights = rng.uniform(0.2, 3, ROWS)
        is_blamed = blame(rows, persons if rows_per_person > 1 else None, weights)

        assert is_blamed.any() == (measure_largest_leverage(rows, persons, weights) > MAX_LEVERAGE)
        assert measure_largest_leverage(rows[:, ~is_blamed], persons, weights) <= MAX_LEVERAGE
        verdicts.add(is_blamed.any())
    assert verdicts == {False, True}


@pytest.mark.parametrize(("scale", "offset"), [(1, 0), (1e-20, 0), (1e20, 0), (1, 1e4)])
@pytest.mark.parametrize("difference", [0, 1e-4, 10])
def test_later_of_two_similar_columns_is_blamed_in_a_singular_design(scale, offset, difference):
    planned = np.random.default_rng(0).normal(50, 10, ROWS) + offset
    wards = np.eye(3)[np.arange(ROWS) % 3]
    rows = np.column_stack([planned * scale, (planned + difference * IS_HER) * scale, wards, np.zeros(ROWS)])
    assert np.flatnonzero(blame(rows)).tolist() == ([1] if difference else [])


def test_copy_of_a_blamed_column_is_blamed_too():
    assert blame(np.column_stack([IS_HER, np.arange(ROWS), IS_HER])).tolist() == [True, False, True]


def test_visits_of_one_person_count_together():
    persons = np.arange(ROWS) // 10
    flag = 1.0 * (persons == 0)[:, None]
    assert not blame(flag).any()
    assert blame(flag, persons).all()
