"""All subjects of the differential and metamorphic suites, by name."""

from tests.generated import horizontal, queries, vertical

SUBJECTS = queries.SUBJECTS | horizontal.SUBJECTS | vertical.SUBJECTS
