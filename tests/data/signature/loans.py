"""Three banks' tables of loans, of which the one of the site west can be changed."""

import numpy as np
import pandas as pd

ROWS = 200


def write_loans(folder, change, **file_options):
    """Write the tables into ``folder / "sites"``, and return the files by site."""
    (folder / "sites").mkdir(parents=True)
    rng = np.random.default_rng(0)

    files = {}
    for site, age in {"north": 40, "south": 48, "west": 62}.items():
        ratio = rng.normal(0.33, 0.07, ROWS).round(3)
        is_owner = rng.random(ROWS) < 0.5
        is_denied = 30 * (ratio - 0.33) - 2 * is_owner + rng.logistic(size=ROWS) > 0
        table = pd.DataFrame(
            {
                "pi_ratio": ratio,
                "income": rng.lognormal(4, 0.5, ROWS).round(1),
                "age": rng.normal(age, 8, ROWS).round(),
                "sex": rng.choice(["female", "male"], ROWS),
                "owner": np.where(is_owner, "yes", "no"),
                "denied": np.where(is_denied, "yes", "no"),
            }
        )

        files[site] = folder / "sites" / f"{site}.csv"
        if site != "west":
            table.to_csv(files[site], index=False)
        elif "sheet_name" in file_options:
            files[site] = files[site].with_suffix(".xlsx")
            change(table).to_excel(files[site], index=False, **file_options)
        else:
            change(table).to_csv(files[site], index=False, **file_options)
    return files
