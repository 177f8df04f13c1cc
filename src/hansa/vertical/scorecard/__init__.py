"""Credit scorecards: points, reason codes and population stability for a logistic model on bands."""
