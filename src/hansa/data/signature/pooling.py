"""Common imputed values for tables that several parties have loaded separately."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from typing import Any

import numpy as np

from hansa.data.dataset import Dataset


def pool_fills(datasets: Mapping[str, Dataset]) -> dict[str, Mapping[str, Any]]:
    """Return each party's recipe, in which a column's ``fill`` is the mean of all parties', weighted by their sizes."""
    fills = defaultdict[str, list[tuple[float, int]]](list)
    for dataset in datasets.values():
        for name, code in dataset.recipe.get("reading", {}).get("codebook", {}).items():
            if "fill" in code:
                fills[name].append((code["fill"], len(dataset)))

    pooled = {}
    for name, entries in fills.items():
        values = [fill for fill, _ in entries]
        sizes = [size for _, size in entries]
        if len(set(values)) > 1:  # a value that all parties share stays exact
            pooled[name] = {"fill": float(np.average(values, weights=sizes))}

    def update(recipe: Mapping[str, Any]) -> Mapping[str, Any]:
        if not pooled or "reading" not in recipe:
            return recipe
        codebook = {name: code | pooled.get(name, {}) for name, code in recipe["reading"]["codebook"].items()}
        return {**recipe, "reading": recipe["reading"] | {"codebook": codebook}}

    return {party: update(dataset.recipe) for party, dataset in datasets.items()}
