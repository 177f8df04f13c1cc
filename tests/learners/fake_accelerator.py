"""A fake CUDA or MPS device: it computes on the CPU, and fails where the real one would.

It enforces that an operation's tensors share a device, that a device tensor is not read as an array, that cuDNN has no
backward pass for a recurrent layer in evaluation mode, and that MPS has no float64. It also records the device
generator's seeds.
"""

import contextlib

import pytest
import torch
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves

from hansa.client.torch_internals import EagerMode

CPU = torch.device("cpu")
CROSS_DEVICE = {"copy_", "_foreach_copy_", "__set__", "_parse_to", "_has_compatible_shallow_copy_type", "device"}
RECURRENT = {"lstm", "gru", "rnn_tanh", "rnn_relu"}


def get_storage(tensor):
    functorch = torch._C._functorch
    if functorch.is_functorch_wrapped_tensor(tensor):
        return get_storage(functorch.get_unwrapped(tensor))
    return tensor.untyped_storage()


def is_resident(tensor):
    return "resident" in vars(get_storage(tensor))


def list_tensors(*values):
    return [leaf for leaf in tree_leaves(values) if isinstance(leaf, torch.Tensor)]


class BackwardPass(EagerMode):
    """Keeps the results of a backward pass on the device, where a function mode does not see them."""

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        result = func(*args, **kwargs or {})
        if any(map(is_resident, list_tensors(args))):
            for tensor in list_tensors(result):
                get_storage(tensor).resident = True
        return result


class FakeAccelerator(TorchFunctionMode):
    def __init__(self, kind):
        super().__init__()
        self.device, self.seeds, self.operations, self.rng_state = torch.device(kind), [], 0, "initial"

    def __torch_function__(self, func, types, args=(), kwargs=None):
        name, kwargs = getattr(func, "__name__", ""), dict(kwargs or {})
        if func == torch.Tensor.device.__get__:
            return self.device if is_resident(args[0]) else CPU
        if name in CROSS_DEVICE:
            return func(*args, **kwargs)
        if name in ("to", "cpu", "cuda"):
            return self.transfer(name, args, kwargs)
        if kwargs.get("device") is None:
            resident = self.check_operands(name, args, kwargs)
        else:
            resident, kwargs["device"] = torch.device(kwargs["device"]) != CPU, CPU
        has_anchors = (
            func is torch.autograd.grad and not args[1][0].ndim
        )  # the layerwise engine keeps what it computes there
        with BackwardPass() if has_anchors or func is torch.autograd.backward else contextlib.nullcontext():
            result = func(*args, **kwargs)
        if resident and name in RECURRENT and torch.backends.cudnn.enabled and self.device.type == "cuda":
            is_training = args[7 if isinstance(args[3], list | tuple) else 6]  # a packed sequence adds an argument
            if not is_training and result[0].requires_grad:
                result[0].register_hook(reject_rnn_backward)
        return self.place(result) if resident else result

    def transfer(self, name, args, kwargs):
        source, resident, dtype = args[0], name == "cuda" or (name == "to" and is_resident(args[0])), args[0].dtype
        for value in (*args[1:], *kwargs.values()):
            if isinstance(value, torch.Tensor):
                resident, dtype = is_resident(value), value.dtype
            elif isinstance(value, str | torch.device):
                resident = torch.device(value) != CPU
            elif isinstance(value, torch.dtype):
                dtype = value
        result = source.to(dtype, copy=resident != is_resident(source) or kwargs.get("copy", False))
        return self.place(result) if resident else result

    def check_operands(self, name, args, kwargs):
        """Return whether the operation runs on the device."""
        indexes = name in ("__getitem__", "__setitem__")
        tensors = list_tensors(args, kwargs)
        if not any(map(is_resident, tensors)):
            return False
        if name in ("numpy", "__array__"):
            raise TypeError(f"can't convert {self.device} tensor to numpy")
        operands = tensors[:1] if indexes else tensors  # indices may stay on the CPU, and so may scalars
        if any(tensor.ndim and not is_resident(tensor) for tensor in operands):
            raise RuntimeError(f"{name} got tensors on {self.device} and on the CPU")
        return True

    def place(self, result):
        self.operations += 1
        for tensor in list_tensors(result):
            if self.device.type == "mps" and tensor.dtype == torch.float64:
                raise TypeError("MPS does not support float64")
            get_storage(tensor).resident = True
        return result

    def seed(self, number):
        self.seeds.append(number)
        self.rng_state = number


def reject_rnn_backward(_):
    raise RuntimeError("cuDNN's RNN backward needs a forward pass in training mode")


@contextlib.contextmanager
def fake_accelerator(kind):
    """Make ``kind``, ``"cuda"`` or ``"mps"``, available within the block."""
    fake, module = FakeAccelerator(kind), getattr(torch, kind)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(module, "is_available", lambda: True)
        patch.setattr(module, "device_count", lambda: 1)
        patch.setattr(module, "manual_seed", fake.seed)
        patch.setattr(module, "get_rng_state", lambda *_: fake.rng_state)
        patch.setattr(module, "set_rng_state", lambda state, *_: setattr(fake, "rng_state", state))
        patch.setattr(torch.cuda, "device", lambda _: contextlib.nullcontext())
        with fake:
            yield fake
