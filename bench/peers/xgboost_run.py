"""Time XGBoost on the joined table, in its own environment; print one JSON object.

python bench/peers/xgboost_run.py TABLE TREES DEPTH BINS CHECKED

The object has the wall time on one thread, and the training loss of the first CHECKED trees.
"""

from __future__ import annotations

import json
import sys
from statistics import median
from time import perf_counter

import numpy as np
import xgboost


def main(table: str, trees: int, depth: int, bins: int, checked: int) -> None:
    with np.load(table) as archive:
        x = archive["x"]
        y = archive["y"]

    params = {"max_depth": depth, "max_bin": bins, "eta": 0.3, "objective": "binary:logistic", "nthread": 1}
    seconds = []
    for _ in range(4):
        start = perf_counter()
        model = xgboost.train({**params, "tree_method": "hist"}, xgboost.DMatrix(x, y), trees)
        seconds.append(perf_counter() - start)
        assert len(model.get_dump()) == trees

    margins = (2 * y - 1) * model.predict(xgboost.DMatrix(x), output_margin=True, iteration_range=(0, checked))
    log_loss = float(np.logaddexp(0, -margins).mean())
    print(json.dumps({"version": xgboost.__version__, "seconds": median(seconds[1:]), "log_loss": log_loss}))


if __name__ == "__main__":
    main(sys.argv[1], *map(int, sys.argv[2:]))
