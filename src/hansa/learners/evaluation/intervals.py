"""The 95% confidence intervals of a fixed model's AUC and R², from sums over the sites.

**AUC.** A row's *placement* is the share of the other class that it is correctly ordered against. With m positives and
n negatives, Var(AUC) = Var(placements of the positives) / m + Var(placements of the negatives) / n (DeLong, DeLong and
Clarke-Pearson, Biometrics 44, 1988), and the histograms give all placements. The interval is symmetric in logit(AUC).

That formula assumes independent rows of equal weight, and the mean AUC of several classes also has covariances. No
histogram shows these, so each site estimates a *design effect*: the variance with the placements summed by person, as in
Obuchowski, Biometrics 53, 1997, divided by DeLong's. Unlike in that paper, the pooled variance is DeLong's times the
sites' mean design effect, which saves a second exchange.

A few events often lack the badly ranked one that dominates the variance. As a further departure, each variance of
placements is therefore averaged with the one that Newcombe's model (Statistics in Medicine 25, 2006) gives for this AUC,
which counts as four people.

**R².** The interval is symmetric in log(1 - R²) = log RSS - log TSS. By the delta method, a row's influence on that is
e² / RSS - (y - mean)² / TSS. The variance is that of these influences, summed by person, with the sites as strata. With a
skewed target a few people decide it, so Student's t gets Satterthwaite's degrees of freedom, 2 / Var(log variance).
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from statistics import NormalDist
from typing import Final

import numpy as np

from hansa.core.tensor import Array

AUC_SUMS: Final = 2
R2_SUMS: Final = 9
_PRIOR_PEOPLE: Final = 4
_TAIL: Final = 0.025
_UPPER_TRIANGLE: Final = np.triu_indices(3)
_MAX_LOG_MARGIN: Final = 30.0
_MIN_DESIGN_EFFECT: Final = 0.5
_MAX_FOURTH_POWERS: Final = 1e69
"""A secure sum takes no more. Errors above 1e8 reach it, and then get too many degrees of freedom."""


def compute_placements(histogram: Array) -> tuple[float, Array]:
    """Return the AUC of a histogram with both classes, and each cell's placement minus that AUC.

    >>> compute_placements(np.array([[2.0, 2.0], [0.0, 1.0]]))[0]
    0.75
    """
    negatives, positives = histogram / histogram.sum(axis=1, keepdims=True)
    positives_above = 1 - positives.cumsum() + positives / 2
    negatives_below = negatives.cumsum() - negatives / 2

    auc = min(float(positives @ negatives_below), 1.0)
    return auc, np.stack([positives_above, negatives_below]) - auc


def _compute_delong_terms(histogram: Array, rows: Array) -> Array:
    """Return the negatives' and the positives' terms of DeLong's variance, given their numbers of ``rows``."""
    _, deviations = compute_placements(histogram)
    terms: Array = np.average(np.square(deviations), axis=1, weights=histogram) / np.maximum(rows - 1, 1)
    return terms


def sum_auc_design_effect(task_cells: Sequence[Array], bins: int, weights: Array, persons: Array) -> Array:
    """Return a site's design effect minus 1 times its weight among the sites, and that weight.

    Args:
        task_cells: for each task, each row's cell in the flattened histogram.
        bins: the number of bins.
        weights: the positive sample weights.
        persons: each row's person, numbered from 0 without a gap.
    """
    n_people = int(persons.max()) + 1
    if len(task_cells) == 1 and n_people == len(persons) and np.ptp(weights) == 0:
        return np.zeros(AUC_SUMS)

    influences = np.zeros(n_people)
    delong_variance = 0.0
    degrees_of_freedom = 0
    for cells in task_cells:
        sides = cells // bins
        sides_of_people = 2 * persons + sides
        weight_by_person = np.bincount(sides_of_people, weights, 2 * n_people).reshape(-1, 2)
        fewest_people = int(np.count_nonzero(weight_by_person, axis=0).min())
        if fewest_people < 2:
            continue

        histogram = np.bincount(cells, weights, 2 * bins).reshape(2, bins)
        _, deviations = compute_placements(histogram)
        summed = np.bincount(sides_of_people, weights * deviations.ravel()[cells], 2 * n_people).reshape(-1, 2)

        # A person pulls the AUC towards their own placements, by their share of the class.
        side_weights = histogram.sum(axis=1)
        others_share = np.maximum(1 - weight_by_person / side_weights, 1e-12)
        influences += (summed / side_weights / np.sqrt(others_share)).sum(axis=1)
        delong_variance += _compute_delong_terms(histogram, np.bincount(sides)).sum()
        degrees_of_freedom += fewest_people - 1

    if delong_variance < 1e-20:
        return np.zeros(AUC_SUMS)

    design_effect = influences @ influences / delong_variance
    return degrees_of_freedom * np.array([design_effect - 1, 1.0])


def compute_auc_interval(
    auc: float, histograms: Sequence[Array], rows: Array, people: Array, sums: Array
) -> tuple[float, float] | None:
    """Return the interval of the mean AUC of some tasks; None if no task has two people on each side.

    Args:
        auc: that mean, with any correction for merged scores.
        histograms: the pooled, weighted histograms, each with both classes.
        rows, people: the numbers behind each side of each.
        sums: the sites' :func:`sum_auc_design_effect`.
    """
    if people.min(axis=1).max() < 2:
        return None

    if min(auc, 1 - auc) < 1e-12:
        # Without overlap there is no variance to estimate. Of k disjoint pairs, all are in order with probability AUC^k.
        bound = float(_TAIL ** (1 / people.min(axis=1).sum()))
        return (bound, 1.0) if auc > 0.5 else (0.0, 1 - bound)

    observed = np.array(list(map(_compute_delong_terms, histograms, rows, strict=True)))
    is_merged = not math.isclose(auc, np.mean([compute_placements(histogram)[0] for histogram in histograms]))
    if not (observed.sum() > 1e-20 or is_merged):  # all scores are tied
        return auc, auc

    prior_people = _PRIOR_PEOPLE / len(histograms)
    degrees = people - 1 + prior_people
    modelled = auc * (1 - auc) * ((1 - auc) / (2 - auc) + auc / (1 + auc)) / 2 / rows
    if is_merged:  # merged scores vary less than the rows' own
        observed = np.maximum(observed, modelled)
    averaged = ((people - 1) * observed + prior_people * modelled) / degrees

    # If no site could estimate a design effect, a person's rows are taken to be alike.
    excess, weight = sums
    design_effect = max(1 + excess / weight, _MIN_DESIGN_EFFECT) if weight > 0.5 else rows / people
    terms = design_effect * averaged / len(histograms) ** 2
    variance = terms.sum()

    degrees_of_freedom = variance**2 / (np.square(terms) / degrees).sum()  # Welch and Satterthwaite
    margin = find_t_quantile(degrees_of_freedom) * math.sqrt(variance) / (auc * (1 - auc))
    factor = math.exp(min(margin, _MAX_LOG_MARGIN))
    return auc / (auc + (1 - auc) * factor), auc / (auc + (1 - auc) / factor)


def sum_r2_influences(target: Array, errors: Array, weights: Array, persons: Array) -> Array:
    """Return a site's terms of the interval of R².

    They are the upper triangle of the scatter matrix of its people's sums of e², y² and y; the sums of the second and
    the fourth powers of their influences on the site's own R²; and its total weight.

    The arguments are as for :func:`sum_auc_design_effect`.
    """
    n_people = int(persons.max()) + 1
    if n_people < 2:
        return np.zeros(R2_SUMS)

    terms = (np.square(errors), np.square(target), target)
    by_person = np.array([np.bincount(persons, weights * (term - np.average(term, weights=weights))) for term in terms])
    scatter = by_person @ by_person.T * n_people / (n_people - 1)

    mean = np.average(target, weights=weights)
    rss = weights @ np.square(errors)
    tss = weights @ np.square(target - mean)
    unexplained = rss / tss if tss > rss else 1.0
    squares = np.square(np.array([1, -unexplained, 2 * mean * unexplained]) @ by_person)
    fourth_powers = min(squares @ squares, _MAX_FOURTH_POWERS)
    return np.append(scatter[_UPPER_TRIANGLE], [squares.sum(), fourth_powers, weights.sum()])


def compute_r2_interval(moments: Array, sums: Array, people: int) -> tuple[float, float] | None:
    """Return the interval of the R² of a target that varies; None if no site has two people.

    Args:
        moments: the pooled, weighted sums of 1, y, y² and e².
        sums: the sites' :func:`sum_r2_influences`.
        people: the number of people.
    """
    weight, total, sum_squares, rss = moments
    *triangle, second_powers, fourth_powers, covered_weight = sums
    if not covered_weight > 0:
        return None
    if not rss > 0:
        return 1.0, 1.0

    scatter = np.zeros((3, 3))
    scatter[_UPPER_TRIANGLE] = triangle
    scatter += np.triu(scatter, 1).T

    mean = total / weight
    tss = sum_squares - total * mean
    gradient = np.array([1 / rss, -1 / tss, 2 * mean / tss])
    variance = max(gradient @ scatter @ gradient, 0.0) * weight / covered_weight

    degrees_of_freedom: float = max(people - 1, 1)
    if second_powers > 0:
        relative_variance = min(fourth_powers / second_powers / second_powers, 1.0) - 1 / (degrees_of_freedom + 1)
        degrees_of_freedom = 2 / max(relative_variance, 2 / degrees_of_freedom)

    factor = math.exp(min(find_t_quantile(degrees_of_freedom) * math.sqrt(variance), _MAX_LOG_MARGIN))
    unexplained = float(rss / tss)
    return 1 - unexplained * factor, 1 - unexplained / factor


def find_t_quantile(degrees_of_freedom: float) -> float:
    """Return the upper quantile of Student's t, by the expansion 26.7.5 of Abramowitz and Stegun.

    >>> round(find_t_quantile(4), 2), round(find_t_quantile(30), 2)
    (2.77, 2.04)
    """
    z = NormalDist().inv_cdf(1 - _TAIL)
    coefficients = (
        z,
        (z**3 + z) / 4,
        (5 * z**5 + 16 * z**3 + 3 * z) / 96,
        (3 * z**7 + 19 * z**5 + 17 * z**3 - 15 * z) / 384,
    )
    return float(sum(coefficient / degrees_of_freedom**power for power, coefficient in enumerate(coefficients)))
