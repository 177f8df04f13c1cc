"""Stand-ins for a machine's GPUs, which the processes that a test starts find through their environment."""

import shutil
import subprocess
from pathlib import Path

import pytest

# The machine has the GPUs 0 and 1. Like the real driver, the mock reserves much address space, and creates a device file.
DRIVER = r"""
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>

static int count = -1;

int cuInit(unsigned flags) {
    if (getenv("CUDA_MOCK_EXIT")) exit(1);
    if (getenv("CUDA_MOCK_FAIL")) return 999;
    if (getenv("CUDA_MOCK_CREATE")) fclose(fopen(getenv("CUDA_MOCK_CREATE"), "w"));
    if (mmap(0, 16UL << 30, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0) == MAP_FAILED) return 2;

    const char *visible = getenv("CUDA_VISIBLE_DEVICES");
    count = visible ? !!strchr(visible, '0') + !!strchr(visible, '1') : 2;
    return count ? 0 : 100;
}
int cuDeviceGetCount(int *result) { *result = count; return count < 0 ? 3 : 0; }
int cuDeviceGet(int *device, int ordinal) { *device = 70 + ordinal; return 0; }
int cuDeviceGetName(char *name, int size, int device) { snprintf(name, size, "Mock"); return device < 70 ? 101 : 0; }
int cuGetErrorName(int status, const char **name) {
    *name = status == 2 ? "CUDA_ERROR_OUT_OF_MEMORY" : "CUDA_ERROR_UNKNOWN";
    return 0;
}
"""
_WITHOUT_TORCH = """
import sys
if any(word.endswith("hardware_probe.py") for word in sys.orig_argv):
    sys.modules["torch"] = None
"""
_WITH_SECOND_DEVICE = f"""
import sys
if any(word.endswith("hardware_probe.py") for word in sys.orig_argv):
    sys.path.append({str(Path(__file__).resolve().parents[3])!r})
    from tests.learners import second_device
    second_device._register()
"""


def install_driver(folder, monkeypatch):
    """Compile the mock of NVIDIA's driver into a new folder. It is too incomplete for PyTorch."""
    if not shutil.which("cc"):
        pytest.skip("needs a C compiler")

    folder.mkdir()
    command = ["cc", "-shared", "-fPIC", "-x", "c", "-o", folder / "libcuda.so.1", "-"]
    subprocess.run(command, input=DRIVER, text=True, check=True)
    monkeypatch.setenv("LD_LIBRARY_PATH", str(folder))
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0,1")


def hide_torch(folder, monkeypatch):
    """Have the probe run as in a Python without PyTorch."""
    _customize_python(folder, _WITHOUT_TORCH, monkeypatch)


def install_accelerator(folder, monkeypatch):
    """Give the probe's PyTorch the emulated device as its accelerator."""
    _customize_python(folder, _WITH_SECOND_DEVICE, monkeypatch)


def _customize_python(folder, code, monkeypatch):
    folder.mkdir(exist_ok=True)
    (folder / "sitecustomize.py").write_text(code)
    monkeypatch.setenv("PYTHONPATH", str(folder))
