"""The subgroups of an evaluation, which divide the people by the values of one column.

The subgroups are a partition, so that the whole minus some of them is always made of the others. The values that cannot
stand alone form one further group, with the empty cells. If that cannot stand alone either, it joins the most frequent value.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, final

import msgspec
import numpy as np
from msgspec import structs

from hansa.core.assessment import Assessment, Subgroup
from hansa.core.examples import Examples, Shard, join_examples
from hansa.core.tensor import Array
from hansa.learners.evaluation.finished_models import Model, predict_rows
from hansa.learners.evaluation.label_means import average_labels
from hansa.learners.evaluation.risk_figures import trace_net_benefit
from hansa.learners.evaluation.score_grid import find_bins
from hansa.learners.evaluation.score_tables import select_cuts
from hansa.learners.evaluation.score_totals import ScoreLayout, ScoreTotals, sum_scores

UNNAMED: Final = ""
"""The value of an empty cell, of a person whose rows have several values, and of any value that is too rare to be named."""
MAX_SUBGROUPS: Final = 20
"""At most this many values stand alone, because each costs two secure sums."""


class Grouping(msgspec.Struct, frozen=True):
    """A partition of a column's values.

    Args:
        separate: the values that each form a subgroup.
        rest: the name of the subgroup of all other values; empty if nobody has one.
    """

    separate: list[str]
    rest: str = ""

    @property
    def names(self) -> list[str]:
        """The name of each subgroup."""
        return [*self.separate, self.rest] if self.rest else self.separate

    def divide(self, values: Array) -> Iterator[Array]:
        """Yield the mask of each subgroup's rows, given each row's value."""
        for value in self.separate:
            yield values == value
        if self.rest:
            yield ~np.isin(values, self.separate)


def choose_grouping(sizes: Mapping[str, int], can_stand: Callable[[Sequence[str]], bool]) -> Grouping:
    """Return the finest partition whose subgroups can each stand alone.

    >>> sizes = {"f": 60, "m": 40, UNNAMED: 3}
    >>> choose_grouping(sizes, lambda values: sum(map(sizes.get, values)) >= 10)
    Grouping(separate=['m'], rest='f and others')

    Args:
        sizes: the people with each value that occurs, or a number that grows with them.
        can_stand: whether the people with any of some values may have totals of their own.
    """
    by_size = sorted(sizes, key=lambda value: (-sizes[value], value))
    separate = [value for value in by_size if value != UNNAMED and can_stand([value])][:MAX_SUBGROUPS]
    others = [value for value in by_size if value not in separate]
    if not others:
        return Grouping(sorted(separate))

    joined: list[str] = []
    while separate and not can_stand([*joined, *others]):
        joined.append(separate.pop(0))

    return Grouping(sorted(separate), f"{', '.join(joined)} and others" if joined else "others")


@final
@dataclass(frozen=True)
class GroupedScores:
    """A model's scores on one site's rows, with each row's value of the column that divides them."""

    layout: ScoreLayout
    examples: Examples
    scores: Array
    values: Array

    def sum_rows(self, mask: Array) -> ScoreTotals:
        """Return the totals of some rows."""
        part = self.examples.subset(mask)
        return sum_scores(self.layout, part.y, self.scores[mask], part.weights, part.persons)

    def count_people(self) -> dict[str, int]:
        """Return the people with each value."""
        return _count_people(self.examples, self.values)

    def choose_own_grouping(self, is_enough: Callable[[ScoreTotals], bool]) -> Grouping:
        """Return the partition of these rows in which the totals of each subgroup are enough."""
        return choose_grouping(
            self.count_people(), lambda values: is_enough(self.sum_rows(np.isin(self.values, values)))
        )


def score_by_value(model: Model, shard: Shard, is_held_out: bool) -> GroupedScores:
    """Return the scores of a site's test rows, and unless ``is_held_out`` also of its training rows."""
    layout, examples, scores = predict_rows(model, shard, is_held_out)

    # A site without test rows has scored the others only to learn the layout.
    is_counted = np.full(len(examples), len(shard.test) > 0 or not is_held_out)
    if examples.weights is not None:
        is_counted &= examples.weights > 0

    examples = examples.subset(is_counted)
    return GroupedScores(layout, examples, scores[is_counted], _read_values(shard, examples))


def list_frequent_values(shard: Shard, min_people: int) -> list[str]:
    """Return the values that enough of a site's people have, in its training or its test rows, for it to name them."""
    examples = join_examples(shard.train, shard.test)
    people = _count_people(examples, _read_values(shard, examples))
    return [value for value, count in people.items() if value != UNNAMED and count >= min_people]


def _read_values(shard: Shard, examples: Examples) -> Array:
    """Return each row's value. A person must be in one subgroup, so a person with several values has none."""
    assert shard.subgroup_values is not None, "the plan names a column"
    values: Array = shard.subgroup_values if examples.rows is None else shard.subgroup_values[examples.rows]
    if examples.persons is None:
        return values

    _, first_rows, persons = np.unique(examples.persons, return_index=True, return_inverse=True)
    mixed_persons = persons[values != values[first_rows][persons]]
    return np.where(np.isin(persons, mixed_persons), UNNAMED, values)


def _count_people(examples: Examples, values: Array) -> dict[str, int]:
    if examples.persons is not None:
        _, first_rows = np.unique(examples.persons, return_index=True)
        values = values[first_rows]

    distinct, counts = np.unique(values, return_counts=True)
    return dict(zip(distinct.tolist(), counts.tolist(), strict=True))


def add_up_subgroups(parts: Sequence[ScoreTotals]) -> ScoreTotals:
    """Return the totals of the whole, given those of its subgroups in bands.

    The whole has no bands of its own, because one of those and a band of a subgroup could differ by one person.
    """
    whole = sum(parts[1:], parts[0] + ScoreTotals.zeros(parts[0].layout))
    if whole.layout.classes:
        # The correction is what the ties within bands have taken from the AUC. A subgroup's applies only to the pairs
        # of rows within it, whose share of all pairs is about the square of its share of the rows.
        shares = np.array([part.rows for part in parts]) / max(whole.rows, 1)
        lost = [part.correction[0] / max(part.correction[1], 1.0) for part in parts]
        whole.correction[:] = shares**2 @ lost, 1.0
    if len(parts) > 1:  # the subgroups' sums lack the pairs between them
        whole.concordance_sums[:] = 0
    return whole


def add_subgroups(
    whole: Assessment, column: str, grouping: Grouping, parts: Sequence[ScoreTotals], results: Sequence[Assessment]
) -> Assessment:
    """Return an assessment with the ``results`` of its subgroups, whose totals are the ``parts``."""
    if len(parts) < 2:
        reason = f"no value of {column!r} has enough people, at enough sites, for a subgroup"
        return structs.replace(whole, caveats=[*whole.caveats, reason])

    if parts[0].layout.is_multilabel:
        results = _protect_labels(whole, parts, results)
    else:
        results = _protect(whole, parts, results)

    subgroups = [
        Subgroup(name, structs.replace(result, curves=[], thresholds=[], confusion=[], calibration=[]))
        for name, result in zip(grouping.names, results, strict=True)
    ]

    caveats = list(whole.caveats)
    if grouping.rest:
        caveats.append(
            f"the others are the people whose {column!r} is empty, differs between their rows, or is too rare to stand alone"
        )
    return structs.replace(whole, by=column, subgroups=subgroups, caveats=caveats)


def _protect(whole: Assessment, parts: Sequence[ScoreTotals], results: Sequence[Assessment]) -> list[Assessment]:
    """Return the subgroups' results for one outcome, without those from which the count of a small class follows."""
    min_rows = whole.min_rows
    hidden = _choose_hidden(parts, min_rows)
    if not hidden:
        return _share_thresholds(whole, parts, results)

    protected = []
    for index, result in enumerate(results):
        if index in hidden:
            reason = f"withheld, so that no count of a class below {min_rows} people follows"
            withheld = Assessment(
                source=result.source, people=result.people, headline=result.headline, caveats=[reason]
            )
            protected.append(withheld)
        else:
            protected.append(_drop_threshold_figures(result))
    return protected


def _protect_labels(whole: Assessment, parts: Sequence[ScoreTotals], results: Sequence[Assessment]) -> list[Assessment]:
    """Return a multi-label model's results with each label protected on its own, so that a rare one hides no other."""
    # A subgroup whose totals could not be assessed has no labels, and gets none back.
    n_labels = parts[0].layout.outputs
    whole_labels = whole.by_label or [whole] * n_labels
    labels_by_subgroup = [result.by_label or [result] * n_labels for result in results]

    subgroups_by_label = []
    for label in range(n_labels):
        label_parts = [part.split()[label] for part in parts]
        label_results = [labels[label] for labels in labels_by_subgroup]
        subgroups_by_label.append(_protect(whole_labels[label], label_parts, label_results))

    # The means are taken again, because a withheld label's figures would follow from them.
    protected = []
    for result, labels in zip(results, zip(*subgroups_by_label, strict=True), strict=True):
        averaged = average_labels(result, labels) if result.by_label else result
        protected.append(structs.replace(averaged, caveats=result.caveats))
    return protected


def _share_thresholds(
    whole: Assessment, parts: Sequence[ScoreTotals], results: Sequence[Assessment]
) -> list[Assessment]:
    """Return the subgroups' results with decision curves at the same thresholds, all of which the whole's curve has too.

    The whole's curve minus the other subgroups' is a subgroup's own, and the sum of the subgroups' is the whole's. So a
    threshold is shown only if it sets apart no few people of a class in any subgroup, even in one that has no curve.
    """
    if not whole.min_rows or not any(result.risks for result in results):
        return list(results)

    counts = np.concatenate([part.get_tables(weighted=False)[0][-1] for part in parts])  # (2 * subgroups, bins)
    thresholds = [] if whole.risks is None else [point.threshold for point in whole.risks.net_benefit]
    min_count = max(part.find_min_count(whole.min_rows) for part in parts)
    cuts = select_cuts(counts, find_bins(np.array(thresholds), counts.shape[1]), min_count)
    caveats = [] if cuts else ["there is no decision curve, because each threshold would set a few people apart"]

    shared = []
    for part, result in zip(parts, results, strict=True):
        if result.risks is None:
            shared.append(result)
            continue

        histograms, _ = part.get_tables(weighted=True)
        risks = structs.replace(result.risks, net_benefit=trace_net_benefit(histograms[-1], cuts))
        shared.append(structs.replace(result, risks=risks, caveats=[*result.caveats, *caveats]))
    return shared


def _drop_threshold_figures(result: Assessment) -> Assessment:
    """Return a subgroup's result without the decision curve, and with no metric but the headline and any C-index.

    The net benefit and the accuracy count the outcomes on either side of a threshold. The whole's counts minus the shown
    subgroups' are those of the withheld ones, and a threshold may have just one of these on one side.
    """
    metrics = {name: value for name, value in result.metrics.items() if name in (result.headline, "c_index")}
    if result.risks is None or not result.risks.net_benefit:
        return structs.replace(result, metrics=metrics)

    reason = "there is no decision curve, because the events of a withheld subgroup could follow from it"
    risks = structs.replace(result.risks, net_benefit=[])
    return structs.replace(result, metrics=metrics, risks=risks, caveats=[*result.caveats, reason])


def _choose_hidden(parts: Sequence[ScoreTotals], min_rows: int) -> set[int]:
    """Return the subgroups with a small class, and enough others that the whole does not give that class away."""

    def has_small_class(indices: set[int]) -> bool:
        people = np.sum([parts[index].people_by_class for index in indices], axis=0)
        return bool(np.any((people > 0) & (people < min_rows)))

    hidden = {index for index in range(len(parts)) if has_small_class({index})}
    for index in sorted(range(len(parts)), key=lambda index: parts[index].people):
        if has_small_class(hidden):
            hidden.add(index)
    return hidden
