"""All subjects of the differential and metamorphic suites, by name."""

from tests.generated import horizontal, queries, vertical
from tests.generated.stable import name_if_stable

SUBJECTS = queries.SUBJECTS | horizontal.SUBJECTS | vertical.SUBJECTS


def list_stable_components(name):
    """Return the stable components that a subject runs; None if it has none, or if its protocol is experimental."""
    entries = {entry: name_if_stable(*entry.split(":")) for entry in SUBJECTS[name].covers}
    if any(entry.startswith("protocols:") and not stable for entry, stable in entries.items()):
        return None
    return frozenset(filter(None, entries.values())) or None
