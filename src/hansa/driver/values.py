"""The types that a driver's calls and checkpoints can hold besides those of :mod:`hansa.client.value_encoding`."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Mapping
from typing import Any, Final

from hansa.analytics.query import Answer
from hansa.client.value_encoding import Extension
from hansa.core.initial_model import InitialModel
from hansa.core.message import decode, encode
from hansa.core.params import Params


def _decode_model(frame: bytes) -> Params:
    params = decode(frame, InitialModel).params
    return Params(params.flat.copy(), params.layout)  # a driver may change its model in place


def _is_torch_tensor(value: Any) -> bool:
    return "torch" in sys.modules and isinstance(value, sys.modules["torch"].Tensor)


EXTENSIONS: Final[Mapping[str, Extension]] = {
    "model": Extension(
        matches=lambda value: isinstance(value, Params),
        to_plain=lambda params: encode(InitialModel(params)),
        from_plain=_decode_model,
    ),
    "answer": Extension(
        matches=lambda value: isinstance(value, Answer),
        to_plain=encode,
        from_plain=lambda frame: decode(frame, Answer),
    ),
    "torch": Extension(
        matches=_is_torch_tensor,
        to_plain=lambda tensor: tensor.detach().cpu().numpy(),
        from_plain=lambda array: importlib.import_module("torch").tensor(array),
    ),
}
