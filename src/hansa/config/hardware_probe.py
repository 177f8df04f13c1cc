"""A program that prints, as JSON, the GPUs and the threads that its process can use.

A driver may list a GPU on which PyTorch cannot compute, because the driver is too old, the card is not supported, or the
build is for the CPU. So the probe multiplies two matrices on each GPU. Only a Python without PyTorch asks NVIDIA's driver.

CUDA does not survive a fork and a broken driver may crash, so this always runs in a process of its own. A launcher runs it
with another Python, so it needs only the standard library. Its optional argument limits its address space, in bytes.
"""

from __future__ import annotations

import ctypes
import importlib.util
import json
import os
import sys
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    import torch

PROBE_COMMAND: Final = (sys.executable, "-P", os.path.abspath(__file__))
DRIVER_PROBE_COMMAND: Final = (sys.executable, "-I", "-S", os.path.abspath(__file__))
"""Runs the probe without any installed package, so that it asks NVIDIA's driver, which is much faster."""
_CUDA_ERROR_NO_DEVICE: Final = 100
_MAX_NAME_BYTES: Final = 256


class GpuError(Exception):
    """A GPU cannot be used. The text is the error of PyTorch or of the driver."""


def are_gpus_hidden() -> bool:
    """Return whether ``CUDA_VISIBLE_DEVICES`` hides all GPUs. Hansa applies that to those of other vendors too."""
    return os.environ.get("CUDA_VISIBLE_DEVICES") in ("", "-1")


def try_accelerator(index: int | None = None) -> str:
    """Multiply two matrices on a device of PyTorch's accelerator, by default the current one, and return its name.

    Raises:
        GpuError: PyTorch cannot compute there.
    """
    import torch

    accelerator = torch.accelerator.current_accelerator()
    if accelerator is None:
        raise GpuError(f"PyTorch {torch.__version__} was built without support for GPUs")

    device = accelerator if index is None else torch.device(accelerator.type, index)
    try:
        matrix = torch.ones(8, 8, dtype=torch.float32, device=device)
        (matrix @ matrix).cpu()  # the copy waits for the kernel, which may fail only when it runs
    except Exception as error:  # the class depends on the backend and on the cause
        first_line = str(error).strip().partition("\n")[0]
        raise GpuError(f"PyTorch: {first_line}") from error
    return get_device_name(device)


def get_device_name(device: torch.device) -> str:
    """Return the product name of a GPU, or its type if PyTorch knows no name."""
    import torch

    backend = torch.get_device_module(device.type)
    if not hasattr(backend, "get_device_name"):  # such as Apple's
        return device.type
    return str(backend.get_device_name(device))


def _list_torch_gpus() -> Iterator[str]:
    """Yield the name of each GPU on which PyTorch computes, up to the first one that fails."""
    try:
        import torch
    except Exception as error:  # its libraries may not fit into the address space
        raise GpuError(f"PyTorch: {error}") from error

    if not hasattr(torch, "accelerator"):  # a launcher may have a release before 2.6
        yield from _list_driver_gpus()
        return

    # If PyTorch counts no device, only the attempt to use one gives the reason.
    for index in range(max(torch.accelerator.device_count(), 1)):
        yield try_accelerator(index)


def _list_driver_gpus() -> Iterator[str]:
    """Yield the names of the GPUs that CUDA offers; none without a driver."""
    try:
        driver = ctypes.CDLL("nvcuda.dll" if sys.platform == "win32" else "libcuda.so.1")
    except OSError:
        return

    def require_success(status: int) -> None:
        if status:
            error = ctypes.c_char_p()
            driver.cuGetErrorName(status, ctypes.byref(error))
            raise GpuError(error.value.decode() if error.value else f"CUDA error {status}")

    status = driver.cuInit(0)
    if status == _CUDA_ERROR_NO_DEVICE:
        return
    require_success(status)

    count = ctypes.c_int()
    require_success(driver.cuDeviceGetCount(ctypes.byref(count)))

    for ordinal in range(count.value):
        device = ctypes.c_int()
        require_success(driver.cuDeviceGet(ctypes.byref(device), ordinal))
        name = ctypes.create_string_buffer(_MAX_NAME_BYTES)
        require_success(driver.cuDeviceGetName(name, _MAX_NAME_BYTES, device))
        yield name.value.decode(errors="replace")


def _list_gpus() -> Iterator[str]:
    if are_gpus_hidden():  # importing PyTorch would take seconds
        return iter(())
    return _list_torch_gpus() if importlib.util.find_spec("torch") else _list_driver_gpus()


def main() -> None:
    """Print the fields of a ``Hardware``."""
    cores = os.cpu_count() or 1
    if sys.platform == "linux":
        import resource

        cores = len(os.sched_getaffinity(0))
        if len(sys.argv) > 1 and (address_space := int(sys.argv[1])):
            resource.setrlimit(resource.RLIMIT_AS, (address_space, address_space))

    setting = os.environ.get("OMP_NUM_THREADS", "")
    gpus: list[str] = []
    report = {"threads": int(setting) if setting.isdecimal() else cores, "cores": cores, "gpus": gpus}
    try:
        gpus.extend(_list_gpus())
    except GpuError as error:
        report["gpu_error"] = str(error)

    json.dump(report, sys.stdout)


if __name__ == "__main__":
    main()
