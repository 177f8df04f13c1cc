"""Running a script with Flower's entry points replaced, in the same way on every side."""

from __future__ import annotations

import functools
import hashlib
import importlib
import importlib.util
import os
import runpy
import signal
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType
from typing import Any, Final

from hansa.client.generators import get_generator_states
from hansa.client.seeding import seed_generators, seed_torch_on_import
from hansa.client.value_encoding import encode_value

SIMULATIONS: Final = ("start_simulation", "run_simulation")
CLIENTS: Final = ("start_client", "start_numpy_client")
CONFIG_KEY: Final = "hansa.script"
"""The config key under which the driver tells a party of the call that a message belongs to, if only sums are visible.
A whole message starts with the same text and a line break instead."""

_MODULES: Final = {
    "start_server": "flwr.server",
    **dict.fromkeys(SIMULATIONS, "flwr.simulation"),
    **dict.fromkeys(CLIENTS, "flwr.client"),
}


@dataclass(frozen=True)
class Call:
    """A script's call of one of Flower's entry points, with its arguments by name."""

    name: str
    arguments: Mapping[str, Any]

    def get(self, argument: str) -> Any:
        """Return an argument; None if the script has not passed it."""
        return self.arguments.get(argument)

    @property
    def client_count(self) -> int | None:
        """The number of virtual clients; None unless the call starts a simulation."""
        count = len(self.get("clients_ids") or ()) or self.get("num_clients") or self.get("num_supernodes")
        return None if count is None else int(count)


def run_script(script: str, args: Sequence[str], seed: bytes, on_call: Callable[[Call], Any]) -> None:
    """Run a script as the main program, until it ends or exits with the status 0.

    Args:
        script: its path, relative to an entry of the import path.
        args: its arguments.
        seed: the seed of the global generators. With the same one, two runs partition their data alike.
        on_call: takes the place of Flower's entry points.
    """
    intercept = _Interceptor(on_call)
    for name, module in _MODULES.items():
        _load_entry_point(module, name)
    for name in _MODULES:
        _replace_everywhere("flwr", name, functools.partial(intercept, name))

    file = next((Path(folder, script) for folder in sys.path if Path(folder, script).is_file()), None)
    if file is None:
        raise FileNotFoundError(f"the script {script} does not exist")

    os.environ.setdefault("HYDRA_FULL_ERROR", "1")  # Hydra would replace an exception by an exit status
    sys.argv = [str(file), *args]
    sys.path[:] = map(os.path.abspath, sys.path)  # the script may change its working directory
    seed_everything(seed)

    # A package's module runs as with `python -m`, and any other file as with `python FILE`.
    is_in_package = Path(script).parent != Path() and file.with_name("__init__.py").exists()
    sys.path.insert(len(sys.path) if is_in_package else 0, str(file.parent.absolute()))
    try:
        if is_in_package:
            runpy.run_module(".".join(Path(script).with_suffix("").parts), run_name="__main__", alter_sys=True)
        else:
            runpy.run_path(str(file.absolute()), run_name="__main__")
    except SystemExit as exit_request:
        if exit_request.code:
            raise


def seed_everything(seed: bytes) -> None:
    """Seed the global generators, and PyTorch's also if it is imported later."""
    seed_generators(seed)
    seed_torch_on_import(seed)


def derive_seed(value: Any) -> bytes:
    """Return a seed that depends on a plain value."""
    return hashlib.sha256(encode_value(value)).digest()


def redirect_hydra(folder: str) -> None:
    """Have Hydra create its output folder elsewhere, so that the user finds only that of the server's run."""
    if importlib.util.find_spec("hydra") is None:
        return

    utilities = importlib.import_module("hydra.core.utils")
    run_job = utilities.run_job

    def run_job_elsewhere(*, config: Any, job_dir_key: str, **arguments: Any) -> Any:
        importlib.import_module("omegaconf").OmegaConf.update(config, job_dir_key, folder)
        return run_job(config=config, job_dir_key=job_dir_key, **arguments)

    _replace_everywhere("hydra", "run_job", run_job_elsewhere)


def _load_entry_point(module: str, name: str) -> None:
    """Import a function that flwr may load lazily. It is never called, so its dependencies need not be installed."""
    try:
        getattr(importlib.import_module(module), name, None)
    except ImportError:
        stand_in = sys.modules.setdefault(module, ModuleType(module))
        vars(stand_in).update({other: lambda: None for other, home in _MODULES.items() if home == module})
        setattr(sys.modules["flwr"], module.removeprefix("flwr."), stand_in)


def _replace_everywhere(package: str, name: str, replacement: Any) -> None:
    """Replace a function in each loaded module of a package that defines or imports it."""
    for module_name, module in list(sys.modules.items()):
        if module_name.partition(".")[0] == package and callable(vars(module).get(name)):
            setattr(module, name, replacement)


class _Interceptor:
    """Takes the place of Flower's entry points."""

    def __init__(self, on_call: Callable[[Call], Any]) -> None:
        self._on_call = on_call
        self._process = os.getpid()
        self._seed = b""

    def __call__(self, name: str, /, *positional: Any, **keywords: Any) -> Any:
        if os.getpid() != self._process:
            # The script may catch an exception and then wait for this process for ever, so its main process is ended.
            sys.stderr.write(
                f"the script calls {name} in a child process, but Hansa starts the processes itself; call start_server"
                " and start_client in the main process of one script each, and name the second with --client\n"
            )
            os.kill(self._process, signal.SIGTERM)
            os._exit(1)

        # Only run_simulation has positional parameters.
        arguments = dict(zip(("server_app", "client_app", "num_supernodes"), positional, strict=False)) | keywords

        # The two sides draw different numbers during the call, but must agree again for the code that follows it.
        self._seed = derive_seed(self._seed or get_generator_states())
        result = self._on_call(Call(name, arguments))
        if name in SIMULATIONS:
            seed_everything(self._seed)
        return result
