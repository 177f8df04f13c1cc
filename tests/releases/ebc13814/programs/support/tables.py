"""Synthetic tables."""

from pathlib import Path

import numpy as np


def write_table(file, rows, seed=0):
    """Write a table with the numeric columns a, b and c, and the label ill."""
    features = np.random.default_rng(seed).normal(size=(rows, 3)).round(2)
    lines = [f"{a},{b},{c},{'yes' if a + b > 0 else 'no'}\n" for a, b, c in features]
    Path(file).write_text("a,b,c,ill\n" + "".join(lines), encoding="utf-8")
