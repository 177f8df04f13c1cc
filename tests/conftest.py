"""Shared test setup: single-threaded numerics, reproducible Hypothesis profiles and access to the real data sets."""

from __future__ import annotations

import gc
import importlib
import linecache
import os
import re
import shutil
import sys
import tempfile
from collections.abc import Callable, Generator
from functools import lru_cache
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers

from tests.offline import OFFLINE_ENVIRONMENT

pytest_plugins = ["tests.ci.selection", "tests.ci.journal", "tests.ci.older_torch"]

ROOT = Path(__file__).resolve().parent.parent
SOURCE = ROOT / "src"

# By itself, pytest explains failed assertions only in test files, and not in the support modules that they import.
pytest.register_assert_rewrite(
    *(f"tests.{folder.name}" for folder in ROOT.glob("tests/*/") if f"tests.{folder.name}" not in sys.modules)
)

# A hub syncs what it accepts to disk before it replies, which would dominate the deployment tests, so use tmpfs unless
# the user has set TMPDIR.
TMPFS = Path("/dev/shm")
MIN_FREE_BYTES = 2 << 30
if (
    "TMPDIR" not in os.environ
    and os.access(TMPFS, os.W_OK | os.X_OK)
    and shutil.disk_usage(TMPFS).free >= MIN_FREE_BYTES
):
    os.environ["TMPDIR"] = tempfile.tempdir = str(TMPFS)

# Without bytecode caches, every worker and each of the hundreds of subprocesses would recompile Hansa and the tests.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False

# Disable the garbage collector during collection, and freeze afterwards, so it does not rescan all imported modules.
gc.disable()
# Tests import further libraries. At the default of 700, full collections would rescan those hundreds of times.
YOUNG_OBJECTS = 20_000

# Libraries read these variables on import.
os.environ.update(OFFLINE_ENVIRONMENT)

# One thread per process, so that workers do not compete for cores. This runs before any numerical library is imported.
for variable in ("OMP_NUM_THREADS", "MKL_NUM_THREADS", "OPENBLAS_NUM_THREADS"):
    os.environ.setdefault(variable, "1")
os.environ.setdefault("KERAS_BACKEND", "jax")  # Keras defaults to TensorFlow, which is not installed

# Hansa must be the first to import gRPC, because it configures gRPC at import. Each test has its own event loop, and a
# call may be left behind when its loop closes. When the last gRPC object is collected, gRPC waits for all calls and
# would hang on such a one, so keep it initialized.
importlib.import_module("hansa.deployment")
init_grpc_aio: Callable[[], None] = importlib.import_module("grpc.aio").init_grpc_aio
init_grpc_aio()

# Tests contact no host, and nothing is downloaded while this variable is set. It defaults to the user's cache, and is
# made absolute because tests change their working directory.
get_cache_folder = importlib.import_module("hansa.data.public.cache").get_cache_folder
PUBLIC_DATA = Path(os.environ.get("HANSA_PUBLIC_DATA") or get_cache_folder())
os.environ["HANSA_PUBLIC_DATA"] = str(PUBLIC_DATA.expanduser().resolve())

# Hypothesis draws from the constants of all imported modules, which makes examples depend on the test order and costs
# seconds to scan a thousand files.
providers._get_local_constants = lambda: providers._local_constants

# A plain run uses "few" examples per property, which are the same in every run. Only "explore" draws new ones. There
# are no deadlines, because a busy machine is not a failure.
settings.register_profile(
    "few",
    derandomize=True,
    deadline=None,
    database=None,
    max_examples=25,
    suppress_health_check=[HealthCheck.too_slow],
)
settings.register_profile("explore", settings.get_profile("few"), derandomize=False, max_examples=2000)
settings.load_profile(os.environ.get("HYPOTHESIS_PROFILE", "few"))


SLOW_FILE = re.compile(rb"\npytestmark = \[?\s*pytest\.mark\.slow\b")


class CollectionFilter:
    """Stops pytest from importing files that have no test or doctest to run, and the libraries that those import."""

    def __init__(self, mark_expression: str) -> None:
        self.mark_expression = mark_expression

    def may_have_selected_test(self, source: bytes) -> bool:
        """Return whether a file needs to be imported under the expressions that the Makefile gives to ``-m``."""
        if self.mark_expression == "not slow":
            return SLOW_FILE.search(source) is None
        if self.mark_expression == "slow and essential and not explore":
            return b"mark.essential" in source
        if self.mark_expression == "explore":
            return b"mark.grid" in source or b"mark.explore" in source
        return True

    @pytest.hookimpl(wrapper=True)
    def pytest_collect_file(
        self, file_path: Path, parent: pytest.Collector
    ) -> Generator[None, list[pytest.Collector], list[pytest.Collector]]:
        collectors = yield
        if file_path.suffix != ".py":
            return collectors

        source = file_path.read_bytes()
        if not self.may_have_selected_test(source) and not parent.session.isinitpath(file_path):
            collectors = [collector for collector in collectors if type(collector) is not pytest.Module]
        if b">>> " not in source or not re.search(rb"^\s*>>> ", source, re.MULTILINE):
            return [collector for collector in collectors if type(collector) is pytest.Module]
        if file_path.is_relative_to(SOURCE):
            # Import it by its real name first; otherwise pytest imports it twice and duplicates its classes.
            importlib.import_module(
                ".".join(file_path.relative_to(SOURCE).with_suffix("").parts).removesuffix(".__init__")
            )
        return collectors


class FastDoctests:
    """Stops the debugger, which every doctest resets, from checking thousands of source files for changes."""

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_call(self, item: pytest.Item) -> Generator[None]:
        if not isinstance(item, pytest.DoctestItem):
            return (yield)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(linecache, "checkcache", lambda filename=None: None)
            return (yield)


def pytest_configure(config: pytest.Config) -> None:
    # A registered plugin also applies to src/ and docs/, unlike the hooks of this conftest.
    config.pluginmanager.register(CollectionFilter(config.option.markexpr))
    config.pluginmanager.register(FastDoctests())


def pytest_collection_finish() -> None:
    gc.freeze()
    gc.set_threshold(YOUNG_OBJECTS)
    gc.enable()


def pytest_unconfigure() -> None:
    # Triton, which PyTorch imports, would report each of its frozen objects as a leak at the exit.
    gc.unfreeze()


@pytest.fixture(scope="module", autouse=True)
def freeze_survivors() -> Generator[None]:
    """Keep later collections from rescanning the libraries and caches that a module's tests have loaded.

    Some libraries collect in every round of training, which would take seconds each time late in a long run.
    """
    yield
    gc.collect()
    gc.freeze()


@pytest.fixture(scope="session", autouse=True)
def offload_every_batch() -> Generator[None]:
    """Send every batch to the workers, if a run has any. The tests' batches are so small that none would go otherwise."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("hansa.simulation.engine.placement.Placement.should_offload", lambda *_, **__: True)
        yield


@pytest.fixture(scope="session", autouse=True)
def fix_secret_noise() -> Generator[None]:
    """Give every private simulation in this process the same secret key, so that no test passes or fails by chance."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("hansa.simulation.noise_key.draw_key", lambda: bytes(range(32)))
        yield


@pytest.fixture(scope="session", autouse=True)
def memoize_ristretto() -> Generator[None]:
    """Remember the results of libsodium's pure functions, because simulations of one plan repeat the same PSI and base OT."""
    group = importlib.import_module("hansa.crypto.primitives.ristretto255")
    with pytest.MonkeyPatch.context() as patch:
        for name in ("crypto_core_ristretto255_from_hash", "crypto_scalarmult_ristretto255"):
            patch.setattr(group._rbcl, name, lru_cache(maxsize=50_000)(getattr(group._rbcl, name)))
        yield


@pytest.fixture(scope="session", autouse=True)
def temporary_data_cache(tmp_path_factory: pytest.TempPathFactory) -> Generator[None]:
    """Keep the data sets that tests and their subprocesses unpack out of the user's cache."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("HANSA_CACHE", str(tmp_path_factory.getbasetemp() / "data-cache"))
        yield


@pytest.fixture(scope="module", autouse=True)
def forget_plan_folders() -> Generator[None]:
    """Loading a plan puts its folder on the module path, where it would shadow the modules that later tests write."""
    before = set(sys.path)
    yield
    # Some libraries add a folder of their own when they are first imported.
    sys.path[:] = [folder for folder in sys.path if folder in before or folder.startswith(sys.prefix)]


@pytest.fixture(scope="session")
def real_data() -> Callable[[str], Path]:
    """Return a function that finds a real data set's folder by name, and skips the test if it is missing."""
    # These may load NumPy, which must wait until the number of threads is set.
    from bench.figure import Unavailable
    from bench.public_data import find_data

    def folder(name: str) -> Path:
        try:
            return find_data(name)
        except Unavailable as reason:
            pytest.skip(str(reason))

    return folder
