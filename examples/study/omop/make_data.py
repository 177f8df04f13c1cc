"""Write synthetic tables in the shape of the OMOP Common Data Model for three sites. They describe no real person."""

from pathlib import Path

import numpy as np
import pandas as pd

MALE, FEMALE = 8507, 8532
DIABETES, KIDNEY_DISEASE = 201826, 46271022
HBA1C, SYSTOLIC_PRESSURE = 3004410, 3004249
METFORMIN = 1503297

rng = np.random.default_rng(0)


def make_site(size: int) -> dict[str, pd.DataFrame]:
    """Return a site's tables, in which a high HbA1c raises the risk of kidney disease, and metformin lowers it."""
    people = np.arange(size)
    born = rng.integers(1935, 1985, size)
    diagnosed = np.datetime64("2015-01-01") + rng.integers(0, 1500, size)
    hba1c = rng.normal(7.8, 1.1, size)
    is_treated = rng.random(size) < 0.5
    log_odds = -0.5 + 0.9 * (hba1c - 7.8) + 0.04 * (1960 - born) - 0.6 * is_treated
    falls_ill = rng.logistic(size=size) < log_odds

    def record(who: np.ndarray, concept: int, first_day: int, last_day: int, **more: np.ndarray) -> pd.DataFrame:
        dates = diagnosed[who] + rng.integers(first_day, last_day + 1, len(who))
        return pd.DataFrame({"person_id": who + 1, "concept": concept, "date": dates, **more})

    def stack(concept: str, date: str, *parts: pd.DataFrame) -> pd.DataFrame:
        return pd.concat(parts).sort_values("date").rename(columns={"concept": concept, "date": date})

    diabetic = people[rng.random(size) < 0.8]
    visitors = rng.choice(people, 8 * size)
    return {
        "person": pd.DataFrame(
            {"person_id": people + 1, "gender_concept_id": rng.choice([MALE, FEMALE], size), "year_of_birth": born}
        ),
        "condition_occurrence": stack(
            "condition_concept_id",
            "condition_start_date",
            record(diabetic, DIABETES, 0, 0),
            record(diabetic, DIABETES, 30, 900),
            record(people[falls_ill], KIDNEY_DISEASE, 91, 1825),
        ),
        "measurement": stack(
            "measurement_concept_id",
            "measurement_date",
            record(visitors, HBA1C, -500, 500, value_as_number=rng.normal(hba1c[visitors], 0.3).round(1)),
            record(visitors, SYSTOLIC_PRESSURE, -500, 500, value_as_number=rng.normal(138, 15, len(visitors)).round()),
        ),
        "drug_exposure": stack(
            "drug_concept_id", "drug_exposure_start_date", record(people[is_treated], METFORMIN, 0, 90)
        ),
    }


for site, size in {"north": 900, "south": 600, "west": 500}.items():
    Path("data", site).mkdir(parents=True, exist_ok=True)
    for name, table in make_site(size).items():
        table.to_csv(f"data/{site}/{name}.csv", index=False)
