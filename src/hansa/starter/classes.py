"""The classes that a private starter plan lists.

Under differential privacy, a site can name a class only if about 40 of its people hold it, and a rare outcome is the usual
reason to federate. The plan therefore lists the classes that the starter has read. Like its choice of columns, that list lies
outside epsilon, so it has no class of fewer people than a node would name.
"""

from __future__ import annotations

from collections import Counter

from hansa.data.readers.categorical_columns import sort_categories
from hansa.data.readers.detection.categories import align_vocabularies
from hansa.starter.codes import MIN_PEOPLE
from hansa.starter.site_columns import SiteColumn


def list_common_classes(target: SiteColumn, person: SiteColumn | None) -> tuple[str, ...]:
    """Return the classes that enough people hold, at all sites together; none unless there are at least two."""
    spellings = align_vocabularies(target.site_counts)

    people = Counter[str]()
    for site, part in target.by_site.items():
        cells = part.to_list()
        holders = range(len(cells)) if person is None else person.by_site[site].to_list()
        pairs = {
            (spellings[str(cell)], holder) for cell, holder in zip(cells, holders, strict=True) if cell is not None
        }
        people.update(name for name, _ in pairs)

    classes = sort_categories(name for name, count in people.items() if count >= MIN_PEOPLE)
    return classes if len(classes) >= 2 else ()
