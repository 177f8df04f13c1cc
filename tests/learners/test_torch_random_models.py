"""Randomly composed models: each engine either matches a plain training loop or leaves the model to the plain module."""

from __future__ import annotations

from functools import partial

import pytest
from hypothesis import given
from hypothesis import strategies as st

pytest.importorskip("torch")

from tests.learners.composed_models import HOOKS, LAYERS, check_engines, make_model


@pytest.mark.slow(except_for=["layers5-none-none-fast5", "layers7-none-layer-fast7"])
@pytest.mark.parametrize(
    ("layers", "hook", "shared", "fast"),
    [
        (["tanh", "linear", "gelu"], "none", "none", {"layerwise", "batched"}),
        (["relu", "linear"], "none", "activation", {"layerwise", "batched"}),
        (["layer norm", "tanh"], "none", "weight", {"batched"}),
        (["layer norm", "dropout"], "none", "none", {"layerwise", "batched"}),
        (["centred"], "none", "none", {"batched"}),
        (["no gradient"], "none", "none", {"batched"}),
        (["counted", "averaged"], "none", "none", set()),
        (["renormed", "noisy"], "none", "layer", set()),
        (["branch on the batch"], "gradient", "none", set()),
    ],
)
def test_engines_match_plain_loop(layers: list[str], hook: str, shared: str, fast: set[str]) -> None:
    assert check_engines(partial(make_model, layers, hook, shared), [10, 7, 4, 11]) == {"sequential", "auto", *fast}


@pytest.mark.slow
@given(
    layers=st.lists(st.sampled_from([*LAYERS]), max_size=3), hook=st.sampled_from([*HOOKS]),
    shared=st.sampled_from(["none", "layer", "weight", "activation"]), wide=st.booleans(),
    sizes=st.lists(st.sampled_from([4, 6, 7, 10, 11, 27]), min_size=1, max_size=6),
)  # fmt: skip
def test_engines_match_plain_loop_on_random_models(
    layers: list[str], hook: str, shared: str, wide: bool, sizes: list[int]
) -> None:
    check_engines(partial(make_model, layers, hook, shared, wide), sizes, wide)
