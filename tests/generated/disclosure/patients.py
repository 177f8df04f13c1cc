"""A table with a planted patient whom differences between results would reveal, and its division among sites."""

import numpy as np
import pandas as pd

from tests.generated.disclosure.hospitals import SITES

PATIENTS = 240


def make_patients():
    """Return the table, whose first row is the planted patient's."""
    rng = np.random.default_rng(0)
    is_her = np.arange(PATIENTS) == 0
    sex = np.where(is_her, "f", rng.choice(["f", "m"], PATIENTS))
    planned = rng.normal(50, 10, PATIENTS).round()
    return pd.DataFrame(
        {
            "cd4": rng.normal(700, 250, PATIENTS),
            "age": np.where(is_her, 97, rng.integers(30, 80, PATIENTS)),
            "sex": sex,
            "recorded_sex": np.where(is_her, "m", sex),
            "bmi": np.where(is_her, np.nan, rng.normal(26, 4, PATIENTS)),
            "arm": np.where(is_her, None, rng.choice(["drug", "placebo"], PATIENTS)),
            "ward": np.where(is_her, "c", rng.choice(["a", "b"], PATIENTS)),
            "transplant": 1 * is_her,
            "visits": 1.0 + is_her,
            "planned": planned,
            "given": planned - 20 * is_her,
        }
    )


def divide_among_sites(patients):
    return {site: patients[index :: len(SITES)] for index, site in enumerate(SITES)}
