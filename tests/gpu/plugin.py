"""The marks and fixtures of the tests in this folder, on a real GPU and on the emulated device alike.

PyTorch is imported only in the processes that run tests, and only after the environment is set.
"""

import os

import pytest

from tests.offline import OFFLINE_ENVIRONMENT

pytest.register_assert_rewrite("tests.gpu.device", "tests.gpu.runs", "tests.learners.plain_loop")


def pytest_addoption(parser):
    parser.addoption(
        "--all-cases", action="store_true", help="run the cases marked real_gpu on the emulated device too"
    )


def pytest_configure(config):
    config.addinivalue_line("markers", "real_gpu: the case needs a real GPU, or would take too long in CI")
    config.addinivalue_line("markers", "emulated: the case needs the emulated device")

    os.environ.update(OFFLINE_ENVIRONMENT)
    os.environ["XLA_PYTHON_CLIENT_PREALLOCATE"] = "false"  # JAX would take three quarters of the GPU's memory
    for variable in ("OMP_NUM_THREADS", "MKL_NUM_THREADS", "OPENBLAS_NUM_THREADS"):
        os.environ.setdefault(variable, "1")


def pytest_collection_modifyitems(items):
    """Start with the run on nodes, which takes longest."""
    items.sort(key=lambda item: item.path.name != "check_nodes.py")


def pytest_runtest_setup(item):
    from tests.gpu.device import DEVICE, IS_EMULATED

    if DEVICE is None:
        pytest.skip("PyTorch finds no GPU")
    if item.get_closest_marker("emulated") and not IS_EMULATED:
        pytest.skip("it needs the emulated device")
    if item.get_closest_marker("real_gpu") and IS_EMULATED and not item.config.getoption("--all-cases"):
        pytest.skip("it is for a real GPU")


@pytest.fixture(autouse=True)
def backend(request, monkeypatch):
    """Return the device's module, such as ``torch.cuda``, and turn off TF32, which rounds a convolution to 10 bits.

    The emulated device gets the restrictions of both MPS and cuDNN. The indirect parameter ``"with float64"`` or
    ``"without float64"`` says whether Hansa may use that type, on either device.
    """
    import torch

    from hansa.learners.torch.model import device as device_rules
    from tests.gpu.device import DEVICE, IS_EMULATED
    from tests.gpu.networks import REJECTED_BY_CUDNN

    module = torch.get_device_module(DEVICE)
    has_float64 = getattr(request, "param", "without float64" if IS_EMULATED else "with float64") == "with float64"
    if not has_float64:
        monkeypatch.setattr(device_rules, "WITHOUT_FLOAT64", (DEVICE,))
    if IS_EMULATED:
        monkeypatch.setattr(module, "has_float64", has_float64)
        monkeypatch.setattr(device_rules, "WITH_CUDNN", (DEVICE,))

    # The first use of "auto" tries the device, which must not count as the work of a test.
    device_rules.resolve_device("a test", "auto")

    monkeypatch.setattr(torch.backends.cudnn, "allow_tf32", False)
    REJECTED_BY_CUDNN.clear()
    yield module
    assert not REJECTED_BY_CUDNN
