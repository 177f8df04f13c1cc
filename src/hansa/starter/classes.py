"""The classes that a starter plan lists, if it is private or the nodes would not name them.

Under differential privacy, a site can name a class only if about 40 of its people hold it, and a rare outcome is the usual
reason to federate. The plan therefore lists the classes that the starter has read. Epsilon does not cover that list, so it
omits any class of fewer than five people, as a node does in a run without differential privacy.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable

from hansa.data.readers.categorical_columns import sort_categories
from hansa.data.readers.detection.categories import align_vocabularies
from hansa.starter.codes import MIN_PEOPLE
from hansa.starter.inputs import Inputs
from hansa.starter.site_columns import SiteColumn


def list_common_classes(target: SiteColumn, inputs: Inputs) -> tuple[str, ...]:
    """Return the classes that enough people hold, at all sites together; none unless there are at least two."""
    spellings = align_vocabularies(target.site_counts)
    people = count_holders(target, inputs, lambda cell: [spellings[cell]])

    classes = sort_categories(name for name, count in people.items() if count >= MIN_PEOPLE)
    return classes if len(classes) >= 2 else ()


def count_holders(target: SiteColumn, inputs: Inputs, list_values: Callable[[str], Iterable[str]]) -> Counter[str]:
    """Return the number of people who hold each value, given a function that returns the values in a cell."""
    people = Counter[str]()
    for site, part in target.by_site.items():
        rows = zip(part.to_list(), inputs.list_holders(site, len(part)), strict=True)
        pairs = {(value, holder) for cell, holder in rows if cell is not None for value in list_values(str(cell))}
        people.update(value for value, _ in pairs)
    return people
