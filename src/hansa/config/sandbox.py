"""The sandbox of a launched program, built on bubblewrap.

The program gets new user, mount, process and network namespaces, without capabilities. Its file system starts empty, so
whatever is not listed here does not exist for it. It shares the kernel with the node, and no system call is filtered.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
import sys
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Final, final

from hansa.config.hardware_probe import DRIVER_PROBE_COMMAND, are_gpus_hidden
from hansa.config.plan_files import PLAN_FOLDERS
from hansa.core.platforms import MACOS, WINDOWS

NEEDS_LINUX: Final = "bubblewrap needs Linux"
NOT_INSTALLED: Final = "bubblewrap is not installed"

_SYSTEM_PATHS: Final = (
    "/usr",
    "/bin",
    "/sbin",
    "/lib",
    "/lib64",
    "/etc/alternatives",
    "/etc/group",
    "/etc/hosts",
    "/etc/ld.so.cache",
    "/etc/localtime",
    "/etc/nsswitch.conf",
    "/etc/passwd",
    "/etc/pki/ca-trust",
    "/etc/pki/tls/certs",
    "/etc/ssl/certs",
    "/sys/devices/system",
)
"""What programs need of the operating system. The rest of ``/etc`` may hold credentials."""
_CA_VARIABLES: Final = ("SSL_CERT_FILE", "SSL_CERT_DIR", "REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE")
"""HTTP clients load these certificates even when they only read their cache."""
_DEVICE_FOLDER: Final = Path("/dev")
_GPU_DEVICES: Final = ("nvidia*", "dri", "kfd", "dxg")
_PROBE_TIMEOUT: Final = 60.0


@final
@dataclass(frozen=True, kw_only=True)
class Sandbox:
    """What a confined program may use besides Hansa's Python environment, its dataset and its exchange folder.

    Args:
        network: whether it shares the machine's network, including the services on its loopback interface.
        read: further files and folders that it may read, such as a model cache or another Python environment.
    """

    network: bool = False
    read: tuple[str, ...] = ()

    def confine(
        self,
        command: Sequence[str],
        *,
        data: Iterable[Path] = (),
        writable: Iterable[Path] = (),
        home: Path | None = None,
    ) -> list[str]:
        """Return the command line that runs ``command`` in the sandbox.

        Args:
            command: the program and its arguments.
            data: the paths of its dataset, which it may read.
            writable: the folders to which it may write. All else that it writes is in memory, and ends with it.
            home: the node's home, which stays hidden even if a readable folder contains it.
        """
        options = ["--unshare-all", "--die-with-parent", "--new-session", "--cap-drop", "ALL"]
        options += ["--proc", "/proc", "--dev", "/dev"]
        options += ["--dir", "/tmp", "--unsetenv", "TMPDIR", "--dir", str(Path.home())]  # noqa: S108 - the sandbox's own
        readable = [*map(Path, (*_SYSTEM_PATHS, *self.read)), *_list_python_paths(home), *data]
        readable += [Path(os.environ[name]).absolute() for name in _CA_VARIABLES if os.environ.get(name)]

        if self.network:
            options.append("--share-net")
            readable.append(Path("/etc/resolv.conf"))
        else:
            # torchrun looks up the machine's name, and Hugging Face's libraries retry for minutes before they use a cache.
            options += ["--hostname", "localhost", "--setenv", "HF_HUB_OFFLINE", "1"]

        for device in _list_gpu_devices():
            options += ["--dev-bind", str(device), str(device)]
            readable.append(Path("/sys"))

        options += _mount_readable(readable, home)
        for folder in writable:
            options += ["--bind", str(folder), str(folder)]

        return [shutil.which("bwrap") or "bwrap", *options, "--", *command]


def find_sandbox_problem() -> str:
    """Return why this process cannot confine a program; empty if it can. Containers and service units often forbid it."""
    if MACOS or WINDOWS:
        return NEEDS_LINUX
    if shutil.which("bwrap") is None:  # not cached, so that a running node notices the installation
        return NOT_INSTALLED
    return _try_sandbox()


@cache
def _try_sandbox() -> str:
    """Start Python in a sandbox, and return why that fails; empty if it works."""
    command = Sandbox().confine([sys.executable, "-S", "-c", ""])
    try:
        probe = subprocess.run(command, capture_output=True, text=True, timeout=_PROBE_TIMEOUT, check=False)  # noqa: S603
    except (OSError, subprocess.TimeoutExpired) as error:
        return f"bubblewrap does not start: {type(error).__name__}"
    return f"bubblewrap does not start: {probe.stderr.strip()}" if probe.returncode else ""


def _list_python_paths(home: Path | None) -> list[Path]:
    """Return the interpreter, and the folders from which it imports."""
    executable = Path(sys.executable)
    paths = [Path(sys.prefix), Path(sys.base_prefix), executable]
    while executable.is_symlink():
        executable = Path(os.path.normpath(executable.parent / executable.readlink()))
        paths.append(executable)

    # Python also imports from the folder in which it was started, and from that of a plan. These are no part of the
    # environment, and often hold data.
    projects = {Path.cwd(), *PLAN_FOLDERS}
    for folder in map(Path, sys.path):
        contains_home = home is not None and home.is_relative_to(folder)
        if folder.is_absolute() and folder not in projects and not contains_home:
            paths.append(folder)
    return paths


def _list_gpu_devices() -> list[Path]:
    """Return the device files of the GPUs; none if ``[limits] gpus`` hides them from this process."""
    if are_gpus_hidden():
        return []

    # After a boot, CUDA's first user creates the device files through a setuid helper, which cannot work in the sandbox.
    if not (_DEVICE_FOLDER / "nvidia-uvm").exists() and shutil.which("nvidia-modprobe"):
        with contextlib.suppress(OSError, subprocess.TimeoutExpired):
            subprocess.run(DRIVER_PROBE_COMMAND, capture_output=True, timeout=_PROBE_TIMEOUT, check=False)  # noqa: S603

    return [device for pattern in _GPU_DEVICES for device in _DEVICE_FOLDER.glob(pattern)]


def _mount_readable(paths: Sequence[Path], home: Path | None) -> list[str]:
    """Return the options that mount paths read-only, and that cover the home with an empty folder wherever it would appear."""
    existing = [path for path in paths if os.path.exists(path)]
    names = {Path(os.path.normpath(path)) for path in existing} | {path.resolve() for path in existing}

    options = []
    is_visible: dict[Path, bool] = {}
    for path in sorted(names):  # a folder precedes its contents
        if next((is_visible[parent] for parent in path.parents if parent in is_visible), False):
            continue

        options += ["--ro-bind", str(path), str(path)]
        is_visible[path] = True

        if home is not None and home.resolve().is_relative_to(path.resolve()):
            home_in_sandbox = path / home.resolve().relative_to(path.resolve())
            options += ["--tmpfs", str(home_in_sandbox)]
            is_visible[home_in_sandbox] = False

    return options
