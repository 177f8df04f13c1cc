"""The program that starts a submitter's code on a node, inside the owner's sandbox.

A *bundle* is the code that comes with a plan: a training script, a Flower app or a learner. A node never imports it. It
runs its *launcher* instead, a command of the owner's choice such as a container, in which ``{entry}`` stands for a copy of
this file. The node and the launched process share the *exchange folder*::

    start/main.py       the copy of this file
    start/launch.json   what to run; written by hansa.learners.script.bundle_code.Launch, which describes its entries
    start/forking.py    a copy of hansa._start_method
    code/               the bundle
    lib/                Hansa's client library
    work/               the working directory
    models              written here: the pretrained models that the bundle has asked for
    failure             written here: the class and the line of the exception that ended the bundle

Only this file puts the bundle on the import path. If the bundle were in the launcher's own working directory, ``PATH`` or
``PYTHONPATH``, a launcher that is written in Python could import it before it has entered its sandbox. The launcher's
Python need not have Hansa, so this file imports only the standard library before it runs anything.
"""

from __future__ import annotations

import builtins
import contextlib
import functools
import importlib.machinery
import json
import os
import random  # noqa: TID251 - only to seed the script
import runpy
import sys
import traceback
from collections.abc import Callable, Iterator
from pathlib import Path
from types import ModuleType
from typing import Any, Final, NamedTuple

FAILURE: Final = "failure"
"""The file in the exchange folder with a JSON list: an exception's class, a path in the bundle, and a line number."""

MODELS: Final = "models"
"""The file in the exchange folder with a line for each pretrained model that the bundle has asked for."""

START_METHOD: Final = "forking.py"
"""The file beside this one that sets the start method. Importing ``hansa.client`` would also import NumPy, too early."""

INITIAL_RUNNER: Final = "hansa.client.initial_runner"
"""The runner that builds a script's initial model, on the submitter's machine."""

_MODEL_LOOKUPS: Final = {
    "huggingface_hub.file_download": "repo_folder_name",
    "torch.hub": "load_state_dict_from_url",
}
"""By module, the function through which every request for a model passes, whether or not it is cached."""


class _Failure(NamedTuple):
    """The content of :data:`FAILURE`. The path is empty and the line is 0 if no line of the bundle was involved."""

    class_name: str
    path: str
    line: int


def main() -> None:
    """Run the script, Flower app or learner that ``launch.json`` names."""
    start = Path(__file__).absolute().parent
    exchange = start.parent
    launch = json.loads((start / "launch.json").read_text(encoding="utf-8"))

    _prepare_process(start, launch["environment"])
    _prepare_multiprocessing(start)

    @functools.cache  # so that each model is written once
    def record_model(name: str) -> None:
        with contextlib.suppress(OSError), (exchange / MODELS).open("a", encoding="utf-8") as file:
            file.write(f"{name}\n")

    try:
        with watch_models(record_model):
            _run_bundle(launch, exchange)
    except BaseException as error:
        is_clean_exit = isinstance(error, SystemExit) and not error.code
        if not is_clean_exit:
            _write_failure(error, exchange)
        raise


# Running the bundle.


def _prepare_process(start: Path, environment: dict[str, str]) -> None:
    """Set the environment, the import path and the working directory. ``start`` is this file's folder."""
    exchange = start.parent
    own_paths = [str(exchange / "code"), str(exchange / "lib")]

    launcher_paths = os.environ.get("PYTHONPATH", "").split(os.pathsep)
    inherited_paths = [path for path in launcher_paths if path and path not in own_paths]

    # The variables are set here, so that a container needs no -e options and child processes inherit them.
    python_path = os.pathsep.join(own_paths + inherited_paths)
    os.environ.update(environment, PYTHONPATH=python_path, PYTHONDONTWRITEBYTECODE="1")

    # This interpreter has read its variables already, so it needs the same settings directly.
    sys.dont_write_bytecode = True
    other_paths = [path for path in sys.path if path not in own_paths and path != str(start)]
    sys.path[:] = own_paths + other_paths

    os.chdir(exchange / "work")


def _prepare_multiprocessing(start: Path) -> None:
    """Let the bundle start processes, such as a loader's workers, even before it has imported ``hansa.client``."""
    runpy.run_path(str(start / START_METHOD))["fork_by_default"]()

    # What a spawned worker sends back names the script's classes as those of `__mp_main__`. The import of
    # multiprocessing has just made that an alias of this file, and it must follow the script instead.
    alias = ModuleType("__main__")
    vars(alias)["__getattr__"] = lambda name: getattr(sys.modules["__main__"], name)
    sys.modules["__mp_main__"] = alias


def _run_bundle(launch: dict[str, Any], exchange: Path) -> None:
    """Run a script directly, and anything else through its *runner*: the Hansa module that serves the node's tasks."""
    runner = launch["runner"]
    if not runner:
        _run_script(exchange / "code" / launch["target"], launch["args"], launch["seed"])
        return

    if runner == INITIAL_RUNNER:
        # The launcher's Python may have a release of Hansa that lacks this module, so the copy in lib/ must come first.
        hansa = importlib.import_module("hansa")
        hansa.__path__ = [str(exchange / "lib" / "hansa"), *hansa.__path__]

    importlib.import_module(runner).serve(launch["target"])


def _run_script(script: Path, args: list[str], seed: int | None) -> None:
    """Run a script as ``python SCRIPT ARGS`` would."""
    if seed is not None:
        _seed_generators(seed)

    sys.path.insert(0, str(script.parent))
    sys.argv += args
    runpy.run_path(str(script), run_name="__main__")


def _seed_generators(seed: int) -> None:
    """Seed the global generators of Python and NumPy, and that of PyTorch as soon as the script imports it."""
    random.seed(seed)
    importlib.import_module("numpy.random").seed(seed)
    is_torch_seeded = False

    def seed_torch(event: str, _: object) -> None:
        nonlocal is_torch_seeded
        if event != "import" or is_torch_seeded:
            return

        # Python has no event for the end of an import. But PyTorch creates its generator early and then imports many
        # more modules, so one of those imports gets here before the script can draw a number.
        if hasattr(sys.modules.get("torch"), "default_generator"):
            is_torch_seeded = True
            sys.modules["torch"].default_generator.manual_seed(seed)

    sys.addaudithook(seed_torch)


# Recording the pretrained models that the bundle asks for, so that the user learns of any that the plan does not name.


@contextlib.contextmanager
def watch_models(record: Callable[[str], None]) -> Iterator[None]:
    """Pass the name or URL of each model that the block asks Hugging Face's or PyTorch's hub for to ``record``."""
    watcher = _ModelWatcher(record)

    # The import hook will not see a library that is imported already.
    for name in _MODEL_LOOKUPS:
        if name in sys.modules:
            watcher.wrap(sys.modules[name])

    sys.meta_path.insert(0, watcher)
    try:
        yield
    finally:
        watcher.restore()
        with contextlib.suppress(ValueError):
            sys.meta_path.remove(watcher)


class _ModelWatcher:
    """An import hook that wraps the functions of :data:`_MODEL_LOOKUPS` as soon as their modules are imported.

    Importing the libraries in advance would slow every script, and fix their settings too early.
    """

    def __init__(self, record: Callable[[str], None]) -> None:
        self._record = record
        self._originals: dict[ModuleType, Any] = {}

    def find_spec(self, name: str, path: Any, target: Any = None) -> importlib.machinery.ModuleSpec | None:
        """Find a watched module, and have it wrapped once it has run. None leaves an import to Python's other finders."""
        if name not in _MODEL_LOOKUPS:
            return None

        spec = importlib.machinery.PathFinder.find_spec(name, path)
        if spec is None or not isinstance(spec.loader, importlib.machinery.SourceFileLoader):
            return None

        loader: Any = spec.loader
        execute = loader.exec_module

        def execute_and_wrap(module: ModuleType) -> None:
            execute(module)
            self.wrap(module)

        loader.exec_module = execute_and_wrap
        return spec

    def wrap(self, module: ModuleType) -> None:
        """Replace a module's lookup by one that records its argument."""
        function_name = _MODEL_LOOKUPS[module.__name__]
        original = vars(module).get(function_name)
        if original is None:
            return

        @functools.wraps(original)
        def look_up(*args: Any, **kwargs: Any) -> Any:
            # Hugging Face names a model by `repo_id` and PyTorch by `url`. The former also looks up data sets here.
            model_by_keyword = kwargs.get("repo_id") or kwargs.get("url")
            model = args[0] if args else model_by_keyword
            is_model = kwargs.get("repo_type", "model") == "model"
            if is_model:
                self._record(str(model))
            return original(*args, **kwargs)

        self._originals[module] = original
        setattr(module, function_name, look_up)

    def restore(self) -> None:
        """Put the libraries' own functions back."""
        for module, original in self._originals.items():
            setattr(module, _MODEL_LOOKUPS[module.__name__], original)


# Reporting a failure. The report may leave the site, so it omits the exception's message, which could quote the data.


def _write_failure(error: BaseException, exchange: Path) -> None:
    """Tell the node where the bundle failed, unless another of its processes has done so."""
    failure = _locate_failure(error, (exchange / "code").resolve())
    text = json.dumps(failure)

    # Mode "x" keeps the first failure of distributed training, because the other ranks fail when they lose that rank.
    path = exchange / FAILURE
    with contextlib.suppress(OSError), path.open("x", encoding="utf-8") as file:
        path.chmod(0o644)  # a container may run as another user
        file.write(text)


def _locate_failure(error: BaseException, code: Path) -> _Failure:
    """Return the class and the innermost line of the outermost exception in a chain that passed through the folder ``code``.

    Libraries wrap the bundle's exception in one of their own, or print it and exit. The wrapper or the exit is then skipped.
    """
    chain = _list_chain(error)
    exits = [exception for exception in chain if isinstance(exception, SystemExit)]
    errors = [exception for exception in chain if not isinstance(exception, SystemExit)]

    for exception in errors + exits:
        for filename, line in reversed(_list_locations(exception)):
            path = Path(os.path.realpath(filename))
            if code in path.parents:
                path_in_bundle = path.relative_to(code).as_posix()
                return _Failure(_name_built_in_class(exception), path_in_bundle, line)

    return _Failure(_name_built_in_class(error), path="", line=0)


def _list_chain(error: BaseException) -> list[BaseException]:
    """Return an exception, then its cause, then the cause of that, and so on."""
    chain = [error]
    while True:
        cause = chain[-1].__cause__ or chain[-1].__context__
        if cause is None or cause in chain:
            return chain
        chain.append(cause)


def _list_locations(error: BaseException) -> list[tuple[str, int]]:
    """Return the file and the line of each frame of an exception's traceback, the outermost first."""
    locations = [(frame.f_code.co_filename, line) for frame, line in traceback.walk_tb(error.__traceback__)]

    # A file with a syntax error never ran, so it has no frame.
    if isinstance(error, SyntaxError) and error.filename and error.lineno:
        locations.append((error.filename, error.lineno))
    return locations


def _name_built_in_class(error: BaseException) -> str:
    """Return the name of an exception's nearest built-in class, such as ``ValueError`` for a ``JSONDecodeError``."""
    built_in_classes = [kind for kind in type(error).__mro__ if getattr(builtins, kind.__name__, None) is kind]
    return built_in_classes[0].__name__


if __name__ == "__main__":
    main()
