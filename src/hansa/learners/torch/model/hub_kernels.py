"""Stops ``transformers`` from downloading and running kernels from the Hugging Face Hub.

A node's owner approves a model's weights, configs and tokenizer, but not code. By default, the library nevertheless fetches
kernels for common layers, and some architectures and quantizers fetch their own.
"""

from __future__ import annotations

import os
from importlib import import_module
from typing import Final, NoReturn

VARIABLE: Final = "USE_HUB_KERNELS"
_TRUE_VALUES: Final = ("1", "ON", "YES", "TRUE")


def disable_hub_kernels() -> None:
    """Switch the kernels off in this process, unless its user has set the library's variable to allow them.

    Some are fetched only in a forward pass, so this must outlast the loading of the model.
    """
    if os.environ.setdefault(VARIABLE, "NO").upper() in _TRUE_VALUES:
        return

    # RWKV, YOSO, MRA and several quantizers ignore the variable, but all downloads go through this function.
    try:
        hub_kernels = import_module("transformers.integrations.hub_kernels")
    except ModuleNotFoundError:  # this version of the library has no hub kernels
        return
    vars(hub_kernels)["get_kernel_hub"] = _refuse_kernel


def _refuse_kernel(name: str, *_: object, **__: object) -> NoReturn:
    # The library raises the same class if the package `kernels` is missing, so its callers already expect it.
    raise ImportError(
        f"the model asks for the kernel {name!r} from the Hugging Face Hub, which is code that nobody has approved;"
        f" use another model, or allow such kernels with {VARIABLE}=YES"
    )
