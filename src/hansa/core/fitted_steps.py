"""The phrases that name a step of data preparation which depends on the rows, such as an inferred list of classes.

The data layer describes such a step in words, as in ``Shard.mixed_by``. The checks of a DP plan quote the description in
their errors, and choose a remedy by these phrases, which writers and readers both take from here.
"""

from typing import Final

SPLIT_BY: Final = "split_by"
"""Starts the description of a train/test split in which a row's side depends on other rows."""
UNRECORDED_SPLIT: Final = "an unrecorded split"
"""Starts the description of a split whose method a stored population does not record."""
STORED_POPULATION: Final = "stored population"
"""Ends the description of a step that was applied before a population was stored."""
MEAN_IMPUTATION: Final = "missing=mean"
"""Starts the description of missing values that are filled with a mean of the rows."""
STANDARDIZATION: Final = "standardize"
"""Starts the description of columns that are scaled by statistics of the rows."""
INFERRED_FROM: Final = "inferred from"
"""Occurs in the description of classes or categories that the user can declare instead."""
CLASSES: Final = "classes"
"""Starts the description of inferred classes."""
INFERRED_CATEGORIES: Final = f"categories {INFERRED_FROM}"
"""Starts the description of a column's inferred categories."""
