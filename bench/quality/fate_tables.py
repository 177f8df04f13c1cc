"""Read the tables of FATE's examples."""

from __future__ import annotations

import csv

import numpy as np

from bench.public_data import find_data
from hansa.core.tensor import Array


def read_fate_table(name: str) -> tuple[list[str], Array]:
    """Return the header and the rows of a table, such as ``default_credit_hetero_guest``.

    Raises:
        Unavailable: the table is missing. Only those of ``default_credit`` can be downloaded.
    """
    with find_data("fate-vertical-and-horizontal", f"{name}.csv").open(encoding="utf-8", newline="") as file:
        header, *rows = csv.reader(file)
    return header, np.array(rows, np.float64)
