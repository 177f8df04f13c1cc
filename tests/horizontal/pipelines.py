"""A valid pipeline for every registered stage, for tests that must hold under all of them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import hansa as hs
from hansa.config import registry
from hansa.horizontal import RoundRobin
from hansa.privacy import BLT

CLIP_NORM = 0.2
COHORT: dict[str, Any] = {"cohort": 9, "quorum": 1.0, "sampling": RoundRobin()}
"""The settings of a protocol that all of these pipelines accept."""


def _make(name: str, *arguments: Any, **settings: Any) -> Any:
    return registry.find("stages", name)(*arguments, **settings)


def _clip() -> Any:
    return hs.clip(CLIP_NORM)


MEANS: dict[str, Callable[[], Any]] = {
    "mean": hs.mean,
    "clip": lambda: _clip() | hs.mean(),
    "adaptive_clip": lambda: hs.adaptive_clip() | hs.mean(),
    "quantize": lambda: hs.quantize(1, rotate=True) | hs.mean(),
    "zstd": lambda: _clip() | hs.quantize(2) | _make("zstd") | hs.mean(),
    "random_k": lambda: hs.random_k(0.3) | hs.adaptive_clip() | hs.mean(),
    "soteria": lambda: _make("soteria") | hs.mean(),
    "secure_sum": lambda: _clip() | hs.random_k(0.5) | hs.secure_sum(),
    "two_server_sum": lambda: _clip() | _make("two_server_sum"),
    "encrypted_sum": lambda: _clip() | _make("encrypted_sum"),
    "verifiable_sum": lambda: _clip() | _make("verifiable_sum"),
}
"""The pipelines in which the server takes the mean of vectors that the clients know."""

ERROR_FEEDBACK: dict[str, Callable[[], Any]] = {
    "top_k": lambda: _clip() | hs.top_k(0.2) | hs.mean(),
    "signsgd": lambda: hs.signsgd() | hs.mean(),
    "powersgd": lambda: hs.powersgd(1) | hs.mean(),
}
"""The same, with a residual that is sent later."""

NOISE: dict[str, Callable[[], Any]] = {
    "gaussian": lambda: _clip() | hs.mean("uniform") | hs.gaussian(1.0),
    "dp_ftrl": lambda: _clip() | hs.mean("uniform") | hs.dp_ftrl(1.0, BLT(min_separation=1)),
    **{
        name: lambda name=name: _clip() | _make(name, 1.0) | hs.secure_sum()
        for name in ("skellam", "discrete_gaussian")
    },
    **{
        name: lambda name=name: _clip() | _make(name, 1.0) | hs.mean()
        for name in ("local_gaussian", "local_laplace", "duchi", "priv_unit")
    },
}

RULES: dict[str, Callable[[], Any]] = {
    "median": hs.median,
    "geometric_median": lambda: _make("geometric_median"),
    "flame": lambda: _make("flame"),
    "foolsgold": lambda: _make("foolsgold"),
    "fed_mgda": lambda: _make("fed_mgda"),
    "fltrust": lambda: _make("fltrust", "client-0"),
    "centered_clip": lambda: _make("centered_clip", 1.0),
    "norm_bound": lambda: _make("norm_bound", 1.0),
    "secure_groups": lambda: _clip() | _make("secure_groups", hs.trimmed_mean(1), groups=3, min_group_size=3),
    **{
        name: lambda name=name: _make(name, 1)
        for name in ("trimmed_mean", "krum", "multi_krum", "bulyan", "mda", "meamed", "caf", "dnc")
    },
}

BEFORE_RULES: dict[str, Callable[[], Any]] = {
    "arc": lambda: _make("arc", 1) | hs.median(),
    "nnm": lambda: _make("nnm", 1) | hs.median(),
    "bucketing": lambda: _make("bucketing", 2) | hs.median(),
    "screen": lambda: _make("screen") | hs.median(),
    "quarantine": lambda: _make("quarantine") | hs.median(),
}
"""The stages that only prepare the updates for a robust rule, here the median."""

OTHERS: dict[str, Callable[[], Any]] = {
    "count_sketch": lambda: hs.count_sketch(0.5, keep=0.5) | hs.mean(),
    "worker_momentum": lambda: _make("worker_momentum") | hs.mean(),
}

ALL = MEANS | ERROR_FEEDBACK | NOISE | RULES | BEFORE_RULES | OTHERS
