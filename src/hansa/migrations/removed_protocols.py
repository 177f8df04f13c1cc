"""The protocols that earlier releases had. A plan that names one gets its remedy, and a policy may still list it."""

from typing import Final

REMEDIES: Final = {
    "scorecard": (
        "it was removed in 0.9.0, and its finished runs still predict. To train a new card, let"
        " 'hansa init --data GUEST.csv HOST.csv --target COLUMN' write the plan. That is one mpc_regression, whose setting"
        " scorecard takes points, odds, pdo, reasons and bad_class"
    ),
}
"""What to do instead, for each removed protocol."""
