"""A second PyTorch device, on which the tests check how Hansa handles a GPU.

The device keeps its tensors in ordinary memory, and runs the CPU's kernels. PyTorch itself treats it as an accelerator,
however: ``is_cpu`` is false, ``numpy()`` fails, and the backward pass runs in the device's own thread. Like a GPU, it
has its own random generator, and it rejects operands on the CPU. It proves nothing about a GPU's kernels or memory.

A process cannot unregister a device, so these tests need a process of their own. They are the files ``check_*.py`` of
``tests/gpu``, and an ordinary test passes that folder to :func:`run_on_second_device`. To run some by hand::

    python -m tests.learners.second_device tests/gpu -k dp_sgd

An exception in a backward pass aborts that process. Python then prints the test's stack, but not the exception.
"""

import os
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest
import torch
from torch._decomp import decomposition_table
from torch.utils import backend_registration

DEVICE = "second"
"""The name by which a learner or ``Tensor.to`` selects the device."""

_ROOT = Path(__file__).resolve().parents[2]
_KEY = "PrivateUse1"
_CPU_KERNELS = torch._C.DispatchKeySet(torch._C.DispatchKey.CPU)
_aten = torch.ops.aten

_SHARING_STORAGE = (
    _aten.as_strided.default,
    _aten.view.default,
    _aten._reshape_alias.default,
    _aten.unfold.default,
    _aten.set_.source_Storage,
    _aten.set_.source_Storage_storage_offset,
    _aten.set_.source_Tensor,
)
"""These operators read no values, so the CPU's kernels can work on the device's tensors themselves."""
_WITH_DEFAULT_KERNEL = (
    _aten.convolution.default,
    _aten.convolution_backward.default,
    _aten.native_layer_norm.default,
    _aten.native_group_norm.default,
)
"""PyTorch would prefer its generic kernel for these to the fallback, and that one needs a real backend."""
_GATED_LAYERS = (_aten.lstm.input, _aten.gru.input)
"""On any accelerator, PyTorch computes these with fused cells, for which the CPU has no kernel."""
_TAKING_CPU_INDICES = (_aten.index, _aten.index_put_, _aten._index_put_impl_)

_libraries = []  # a library's kernels are unregistered when it is collected


def run_on_second_device(path):
    """Run the tests of a file or a folder in a new process that has the device, and fail with their report unless all pass."""
    command = [sys.executable, "-m", "tests.learners.second_device", str(path)]
    process = subprocess.run(command, cwd=_ROOT, capture_output=True, text=True, timeout=900, check=False)
    assert process.returncode == 0, process.stdout + process.stderr


class Backend(backend_registration._DummyBackendModule):
    """The device's counterpart of ``torch.cuda``, which ``torch.get_device_module(DEVICE)`` returns.

    Attributes:
        operations: the number of kernels that have read or written its tensors, by which a test sees that its work was
            not done on the CPU.
        has_float64: False to reject float64, as MPS does.
        bytes_to_host, bytes_to_device: the bytes that have crossed in each direction, in copies, in indices and in
            results such as that of ``item()``. Scalars that a kernel gets as its arguments do not count.
    """

    def __init__(self):
        self.generator = torch.Generator()
        self.operations = 0
        self.has_float64 = True
        self.bytes_to_host = 0
        self.bytes_to_device = 0

    def manual_seed(self, seed):
        self.generator.manual_seed(seed)

    def manual_seed_all(self, seed):
        self.manual_seed(seed)

    def get_rng_state(self, device=None):
        return self.generator.get_state()

    def set_rng_state(self, state, device=None):
        self.generator.set_state(state)

    def get_amp_supported_dtype(self):
        return [torch.float16, torch.bfloat16]


def _view_on_cpu(tensor):
    """Return a CPU tensor that shares the memory of any tensor."""
    if tensor.is_cpu:
        return tensor

    view = torch.empty(0, dtype=tensor.dtype)
    return view.set_(tensor.untyped_storage().memory, tensor.storage_offset(), tensor.shape, tensor.stride())


def _wrap_storage(memory):
    """Return a storage of the device that shares a storage of the CPU, and keeps it alive."""
    storage = torch._C._construct_storage_from_data_pointer(memory.data_ptr(), torch.device(DEVICE, 0), memory.nbytes())
    storage.memory = memory
    return storage


def _point_at(tensor, source):
    """Give a tensor of the device the memory and the shape of the CPU tensor ``source``."""
    storage = _wrap_storage(source.untyped_storage())
    geometry = source.storage_offset(), source.shape, source.stride()
    _aten.set_.source_Storage_storage_offset.redispatch(_CPU_KERNELS, tensor, storage, *geometry)
    return tensor


def _check_operands(operator, operands):
    """Reject what a GPU rejects. Like one, the device accepts scalars and indices that are on the CPU."""
    for operand in operands:
        if isinstance(operand, list | tuple) and operator.overloadpacket not in _TAKING_CPU_INDICES:
            _check_operands(operator, operand)
        if isinstance(operand, torch.Generator):
            raise RuntimeError(f"{operator} got a generator of the CPU for a tensor on {DEVICE}")
        if isinstance(operand, torch.Tensor) and operand.is_cpu and operand.ndim:
            raise RuntimeError(f"Expected all tensors to be on the same device, but {operator} got {DEVICE} and cpu")


def _call_with_generator(generator, function):
    """Call a kernel of the CPU, which draws from the given generator in place of the CPU's."""
    cpu_state = torch.get_rng_state()
    torch.set_rng_state(generator.get_state())
    try:
        return function()
    finally:
        generator.set_state(torch.get_rng_state())
        torch.set_rng_state(cpu_state)


def _count_implicit_transfers(backend, operator, args, result):
    """Count what a GPU copies for a kernel without being asked: indices on the CPU, and results that are numbers."""
    if operator.overloadpacket in (_aten.index_put_, _aten._index_put_impl_):  # for a read, PyTorch copies them itself
        backend.bytes_to_device += sum(index.nbytes for index in args[1] if index is not None and index.is_cpu)
    elif operator is _aten._local_scalar_dense.default:
        backend.bytes_to_host += args[0].element_size()
    elif torch.Tag.data_dependent_output in operator.tags and isinstance(result, bool):
        backend.bytes_to_host += 1


def _run_kernel(backend, operator, *args, **kwargs):
    """Run any operator for the device, with the CPU's kernel on views of its operands."""
    _check_operands(operator, (*args, *kwargs.values()))
    operands_by_view = {}

    def to_cpu(value):
        if isinstance(value, list | tuple):
            return [to_cpu(item) for item in value]
        if isinstance(value, torch.device):
            return torch.device("cpu")
        if not isinstance(value, torch.Tensor) or value.is_cpu:
            return value

        view = _view_on_cpu(value)
        operands_by_view[view] = value
        return view

    def to_device(value):
        if isinstance(value, list | tuple):
            return type(value)([to_device(item) for item in value])
        if not isinstance(value, torch.Tensor):
            return value
        if value.dtype == torch.float64 and not backend.has_float64:
            raise TypeError(f"{operator} needs float64, which {DEVICE} lacks")

        # An operator that works in place or has the argument `out` returns that operand, and may have resized it.
        operand = operands_by_view.get(value)
        if operand is None:
            return _point_at(torch._C._acc.create_empty_tensor((0,), value.dtype), value)
        return operand if value.is_set_to(_view_on_cpu(operand)) else _point_at(operand, value)

    kernel = partial(operator, *to_cpu(args), **{name: to_cpu(value) for name, value in kwargs.items()})
    is_random = torch.Tag.nondeterministic_seeded in operator.tags
    result = _call_with_generator(backend.generator, kernel) if is_random else kernel()

    backend.operations += bool(operands_by_view)
    _count_implicit_transfers(backend, operator, args, result)
    return to_device(result)


def _copy(backend, source, target, non_blocking=False):
    """Copy values within the device, or between it and the CPU."""
    if source.is_cpu:
        backend.bytes_to_device += target.nbytes
    elif target.is_cpu:
        backend.bytes_to_host += source.nbytes

    _view_on_cpu(target).copy_(_view_on_cpu(source))
    return target


def _clone_storage(storage, clone_on_cpu=torch.UntypedStorage.clone):
    """Serve ``copy.deepcopy``, which would otherwise need an allocator. Python cannot register one for a device."""
    if storage.device.type != DEVICE:
        return clone_on_cpu(storage)
    return _wrap_storage(clone_on_cpu(storage.memory))


def _register():
    backend = Backend()
    backend_registration._setup_privateuseone_for_python_backend(DEVICE, backend)

    any_operator = torch.library.Library("_", "IMPL")
    any_operator.fallback(partial(_run_kernel, backend), _KEY)
    any_operator.fallback(torch.library.fallthrough_kernel, f"Autocast{_KEY}")

    aten = torch.library.Library("aten", "IMPL")
    aten.impl(_aten._copy_from.default, partial(_copy, backend), _KEY)
    for operator in _SHARING_STORAGE:
        aten.impl(operator, partial(operator.redispatch, _CPU_KERNELS), _KEY)
    for operator in _WITH_DEFAULT_KERNEL:
        aten.impl(operator, partial(_run_kernel, backend, operator), _KEY)
    for operator in _GATED_LAYERS:
        aten.impl(operator, decomposition_table[operator], f"Autograd{_KEY}")

    _libraries.extend([any_operator, aten])
    torch.UntypedStorage.clone = _clone_storage
    torch.accelerator.empty_cache = lambda: None  # it would need an allocator too


if __name__ == "__main__":
    _register()

    # The project's configuration makes warnings errors. Its options and conftest.py would take longer to load than most
    # of these tests take to run.
    options = ["-q", "-c", str(_ROOT / "pyproject.toml"), "--noconftest", "--tb=short", "-p", "no:cacheprovider"]
    options += ["-o", "addopts=--import-mode=importlib", "-o", "python_files=check_*.py", "-p", "tests.gpu.plugin"]
    os.environ["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"
    status = pytest.main([*options, *sys.argv[1:]])

    # A normal exit can abort the process, because the device's autograd thread outlives the interpreter.
    sys.stdout.flush()
    os._exit(status)
