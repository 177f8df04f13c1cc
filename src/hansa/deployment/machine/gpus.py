"""The GPUs that a node's workers see, from ``[limits] gpus`` and the node's own ``CUDA_VISIBLE_DEVICES``.

ROCm reads that variable too, unless ``HIP_VISIBLE_DEVICES`` is set. Both count within ``ROCR_VISIBLE_DEVICES``, which the
workers therefore inherit as it is.
"""

from __future__ import annotations

import glob
import os
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, final

from hansa.core.platforms import GPU_GRANTED, WINDOWS, has_amd_driver, has_nvidia_driver

ALL: Final = "all"
_VARIABLE: Final = "CUDA_VISIBLE_DEVICES"
_HIP_VARIABLE: Final = "HIP_VISIBLE_DEVICES"
_ORDER_VARIABLE: Final = "CUDA_DEVICE_ORDER"


@final
@dataclass(frozen=True)
class GpuSelection:
    """The GPUs of a node's workers.

    Args:
        visible: their ``CUDA_VISIBLE_DEVICES``; None leaves it unset, so that they see every GPU.
        warning: why that may not be what the owner wants; empty if there is no such reason.
    """

    visible: str | None
    warning: str = ""

    def __str__(self) -> str:
        if self.visible is None:
            return ALL
        return self.visible or "none"

    @property
    def environment(self) -> dict[str, str]:
        """The variables to set in a worker."""
        # Owners read the numbers from nvidia-smi, whereas CUDA would count the fastest card first.
        variables = {_ORDER_VARIABLE: os.environ.get(_ORDER_VARIABLE) or "PCI_BUS_ID"}

        if self.visible is not None:
            # On Windows and for ROCm, an empty variable may count as unset, which shows every GPU.
            variables[_VARIABLE] = self.visible or ("-1" if WINDOWS else "")
            if _HIP_VARIABLE in os.environ:
                variables[_HIP_VARIABLE] = self.visible or "-1"

        # On a machine without a GPU, "all" grants none.
        is_granted = bool(self.visible) or (self.visible is None and (has_nvidia_driver() or has_amd_driver()))
        if is_granted:
            variables[GPU_GRANTED] = "1"
        return variables


def check_gpus(gpus: Sequence[int | str]) -> list[str]:
    """Return the errors of a ``[limits] gpus`` setting."""
    if list(gpus) == [ALL]:
        return []
    if len(set(gpus)) == len(gpus) and all(map(_is_device, gpus)):
        return []
    return [
        f'gpus must be distinct, non-negative device indices, GPU-... or MIG-... UUIDs, or ["all"], not {list(gpus)}'
    ]


def _is_device(gpu: int | str) -> bool:
    """Return whether a value is a device index or a UUID."""
    return gpu >= 0 if isinstance(gpu, int) else gpu.startswith(("GPU-", "MIG-"))


def select_gpus(gpus: Sequence[int | str]) -> GpuSelection:
    """Resolve ``[limits] gpus`` in this process's environment.

    A scheduler such as Slurm sets ``CUDA_VISIBLE_DEVICES`` to the job's allocation. ``["all"]`` then means that
    allocation, and indices that are not all part of it are positions in it.
    """
    variable = _choose_allocation_variable()
    inherited = os.environ.get(variable)
    allocation = _list_allocation()

    # An empty setting gives the workers no GPU, which deserves a warning if the machine has some.
    if not gpus:
        if not count_machine_gpus():
            return GpuSelection("")
        warning = (
            "[limits] gpus is empty and hides this machine's GPUs, so device 'auto' uses the CPU and 'cuda' fails; "
            'set gpus = ["all"] in node.toml'
        )
        return GpuSelection("", warning)

    if list(gpus) == [ALL]:
        return GpuSelection(inherited if allocation or inherited is None else "")

    names = [str(gpu) for gpu in gpus]
    if inherited is None or set(names) <= set(allocation):
        return GpuSelection(",".join(names))

    # Some entry is not in the allocation, so try to read all as positions in it.
    positions = [gpu for gpu in gpus if isinstance(gpu, int) and gpu < len(allocation)]
    if len(positions) == len(gpus):
        return GpuSelection(",".join(allocation[position] for position in positions))

    warning = (
        f'[limits] gpus names a GPU outside the node\'s own {variable}={inherited}; set gpus = ["all"] to use those'
    )
    return GpuSelection(",".join(names), warning)


def count_machine_gpus() -> int:
    """Return how many GPUs the node could give its workers: those of its allocation, or else those of NVIDIA's driver."""
    if _choose_allocation_variable() in os.environ:
        return len(_list_allocation())
    if not has_nvidia_driver():
        return 0
    return max(1, len(glob.glob("/dev/nvidia[0-9]*")))  # a service unit may hide these files


def _choose_allocation_variable() -> str:
    return _HIP_VARIABLE if os.environ.get(_HIP_VARIABLE) else _VARIABLE


def _list_allocation() -> list[str]:
    """Return the GPUs to which this process is restricted. The number -1 stands for none."""
    names = [name.strip() for name in os.environ.get(_choose_allocation_variable(), "").split(",")]
    return [name for name in names if name not in ("", "-1")]
