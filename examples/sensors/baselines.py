"""Print the errors of the forecasts with which the fleet's must be compared."""

from __future__ import annotations

import numpy as np
import readings

MONTH = 30 * 24


def add_intercept(x: np.ndarray) -> np.ndarray:
    return np.column_stack([x, np.ones(len(x))])


def fit(x: np.ndarray, y: np.ndarray) -> np.ndarray:
    """Return the weights of ordinary least squares."""
    weights, *_ = np.linalg.lstsq(add_intercept(x), y, rcond=None)
    return weights


def main() -> None:
    stations = [readings.split(rows) for rows in readings.read_all().values()]
    pooled_x = np.concatenate([x for x, _, _, _ in stations])
    pooled_y = np.concatenate([y for _, y, _, _ in stations])

    # The target is the change of PM2.5, so persistence is the model whose weights are all zero.
    no_change = np.zeros(len(readings.FEATURES) + 1)
    weights_by_forecast = {
        "persistence": [no_change] * len(stations),
        "a station alone, with one month": [fit(x[-MONTH:], y[-MONTH:]) for x, y, _, _ in stations],
        "a station alone, with three years": [fit(x, y) for x, y, _, _ in stations],
        "all readings pooled": [fit(pooled_x, pooled_y)] * len(stations),
    }

    for forecast, station_weights in weights_by_forecast.items():
        errors = []
        for weights, (_, _, test_x, test_y) in zip(station_weights, stations, strict=True):
            residuals = add_intercept(test_x) @ weights - test_y
            errors.append(100 * np.sqrt(np.mean(residuals**2)))
        print(f"{forecast:<35} RMSE {np.mean(errors):.1f} ug/m3")


if __name__ == "__main__":
    main()
