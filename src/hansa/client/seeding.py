"""Seeding the global random generators of Python, NumPy and PyTorch, which a replayed driver must find as they first were."""

# Users' code draws from the global generators, so this module has to touch them.
# ruff: noqa: NPY002, TID251

from __future__ import annotations

import importlib.util
import random
import sys
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec
from typing import Any

import numpy as np


def seed_generators(seed: bytes) -> None:
    """Seed the generators from 32 bytes; PyTorch's only if it is loaded."""
    random.seed(seed)
    np.random.seed(np.frombuffer(seed, "<u4"))
    if "torch" in sys.modules:
        _seed_torch(seed)


def seed_torch_on_import(seed: bytes) -> None:
    """Seed PyTorch as soon as it is imported, because a module may build its model right after that.

    Importing PyTorch in advance would cost a driver that does not use it several seconds. The seed replaces any
    earlier one.
    """
    sys.meta_path[:] = [_TorchSeeder(seed), *(other for other in sys.meta_path if not isinstance(other, _TorchSeeder))]


def _seed_torch(seed: bytes) -> None:
    sys.modules["torch"].manual_seed(int.from_bytes(seed[:8], "little"))


class _TorchSeeder(MetaPathFinder):
    """An import hook that lets the other finders locate ``torch``, and seeds it once its module has been executed."""

    def __init__(self, seed: bytes) -> None:
        self._seed = seed
        self._is_searching = False

    def find_spec(self, fullname: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        if fullname != "torch" or self._is_searching:
            return None

        self._is_searching = True
        try:
            spec = importlib.util.find_spec(fullname)
        finally:
            self._is_searching = False
        if spec is None:
            return None

        loader: Any = spec.loader
        execute = loader.exec_module

        def execute_and_seed(module: Any) -> None:
            execute(module)
            _seed_torch(self._seed)

        loader.exec_module = execute_and_seed
        return spec
