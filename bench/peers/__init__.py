"""peers/...: the same workloads in other frameworks, each installed in its own virtual environment.

Hansa runs in this process, alternately with the other framework. Flower's simulation uses every
core through Ray, so both it and single-core Hansa are timed by the wall clock. So are PSI and SecureBoost,
where Hansa uses every core and the other framework one. All other comparisons use CPU time.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import threading
import venv
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from hashlib import sha256
from itertools import chain, repeat
from pathlib import Path
from statistics import median
from time import perf_counter, process_time
from typing import Any, Literal, NoReturn

import numpy as np

from bench.clock import BlockTimer
from bench.figure import Disagreement, Figure, Figures, Size, Unavailable
from bench.learners import boosting
from bench.protection import encrypted_aggregation, secure_aggregation
from bench.quality import vertical
from bench.vertical import psi
from bench.work import CASES, COHORT, SHORT, digits, install_dir, plan, run_simulation, use_one_thread
from hansa.core.tensor import Array
from hansa.crypto.parallel import count_cores
from hansa.crypto.secagg.thresholds import survivor_threshold
from hansa.data import FederatedData
from hansa.learners import GradientBoosting
from hansa.vertical import PSI

HERE = Path(__file__).resolve().parent
# torch is pinned: an unpinned one may bring builds of several gigabytes.
TORCH = "torch==2.16.0"
XGBOOST_TREES = 30


@dataclass(frozen=True)
class Peer:
    """Another framework.

    Args:
        name: the last part of the suite's name, and the environment's folder.
        requirements: alternative lists of pip requirements, tried in order.
        script: the script to run in the environment.
        clock: the clock that times Hansa in the comparison.
        timeout: the limit for one run, in seconds.
    """

    name: str
    requirements: Sequence[Sequence[str]]
    script: str
    clock: Callable[[], float]
    timeout: float = 900.0


PFL = Peer("pfl", [["pfl==0.6.0", TORCH]], "pfl_run.py", process_time)
# Fall back to the newest installable release if the pinned one's dependencies are unavailable.
FLOWER = Peer(
    "flower", [["flwr[simulation]==1.42.0", TORCH], ["flwr[simulation]", TORCH]], "flower_run.py", perf_counter
)

FLOWER_SUM = Peer("flower_sum", [["flwr==1.42.0"]], "flower_sum_run.py", process_time, timeout=1800.0)
OPENMINED = Peer("openmined", [["openmined-psi==2.0.6"]], "openmined_run.py", perf_counter)
XGBOOST = Peer("xgboost", [["xgboost-cpu==3.2.0", "numpy"]], "xgboost_run.py", perf_counter)
HEU = Peer("heu", [["sf-heu==0.5.2b0", "numpy"]], "heu_run.py", process_time)
TENSEAL = Peer("tenseal", [["tenseal==0.3.18", "numpy"]], "tenseal_run.py", process_time)


def measure_pfl(size: Size) -> Iterator[Figure]:
    """Measure the three models in pfl-research."""
    for case in SHORT:
        if case == "logistic" or not size.quick:
            yield _compare_with_pfl(case, size)


def measure_flower(size: Size) -> Figures:
    """Measure the logistic model in Flower's simulation."""
    python = ensure_environment(FLOWER)
    case = SHORT["logistic"].sized(size)
    data = digits(size.of(1000, 20))
    cohort = size.of(COHORT, 4)
    use_one_thread()

    seconds = list[float]()
    theirs = list[dict[str, Any]]()
    with _write_digits(data, cohort) as path:
        for _ in range(size.of(2, 1)):
            theirs.append(run(FLOWER, python, [str(size.of(8, 3)), path]))
            timer = BlockTimer(case.block, case.warm, clock=FLOWER.clock)
            run_simulation(plan(case.model, case.rounds, cohort, case.engine), data, timer)
            seconds += timer.seconds

    reference = f"flower {theirs[0]['version']}"
    peer_rate = median(result["rate"] for result in theirs)
    return [Figure("peers/flower", cohort / median(seconds), "updates/s", reference, peer_rate)]


def measure_flower_sum(size: Size) -> Iterator[Figure]:
    """Compare secure aggregation with Flower's SecAgg+."""
    python = ensure_environment(FLOWER_SUM)
    parties, dropouts, length = secure_aggregation.problem_size(size)
    args = parties, dropouts, survivor_threshold(parties, parties, 0.2), length
    theirs = run(FLOWER_SUM, python, list(map(str, args)))
    for figure, part in zip(secure_aggregation.measure(size), ("party", "collector"), strict=True):
        name = "peers/flower_sum" + ("" if part == "party" else f"/{part}")
        yield Figure(name, figure.value, figure.unit, f"flower {theirs['version']}", 1e3 * theirs[part])


def measure_tenseal(size: Size) -> Iterator[Figure]:
    """Compare encrypted aggregation with TenSEAL's CKKS."""
    python = ensure_environment(TENSEAL)
    theirs = run(TENSEAL, python, [str(encrypted_aggregation.PARTIES), str(encrypted_aggregation.vector_length(size))])
    scales = {"party": 1e3, "collector": 1e3, "bytes": 1e-6}
    for figure, (part, scale) in zip(encrypted_aggregation.measure(size), scales.items(), strict=True):
        name = "peers/tenseal" + ("" if part == "party" else f"/{part}")
        yield Figure(name, figure.value, figure.unit, f"tenseal {theirs['version']}", scale * theirs[part])


def measure_heu(size: Size) -> Figures:
    """Compare a SecureBoost root node with SecretFlow's HEU, at equal schemes and key lengths."""
    args = size.of(10_000, 200), boosting.COLUMNS, boosting.BINS
    theirs = run(HEU, ensure_environment(HEU), list(map(str, args)))
    ours = {
        figure.name.removeprefix("vertical/secureboost/root/"): figure.value
        for figure in boosting.measure_root_nodes(size)
    }

    return [
        Figure(f"peers/heu/{scheme}", ours[scheme], "s", f"sf-heu {theirs['version']}", theirs[scheme])
        for scheme in ("okamoto-uchiyama", "paillier")
    ]


def measure_openmined(size: Size) -> Figures:
    """Compare two-party PSI on all cores with OpenMined's, which has one thread; the two run alternately."""
    python = ensure_environment(OPENMINED)
    count = size.of(10_000, 40)
    kkrt_count = size.of(100_000, 400)

    def measure_rate(method: Literal["ecdh", "kkrt"], ids: int) -> float:
        start = perf_counter()
        psi.run_psi(PSI(method=method), ids)
        return ids / (perf_counter() - start)

    measure_rate("ecdh", 40)  # imports
    theirs = list[dict[str, Any]]()
    ecdh = list[float]()
    for _ in range(size.of(3, 1)):
        theirs.append(run(OPENMINED, python, [str(count)]))
        ecdh.append(measure_rate("ecdh", count))

    rates = {"": median(ecdh), "/transfer": measure_rate("kkrt", kkrt_count)}
    reference = f"openmined-psi {theirs[0]['version']}, {_describe_cores()}"
    peer_rate = median(result["rate"] for result in theirs)
    return [Figure(f"peers/openmined{end}", rate, "ids/s", reference, peer_rate) for end, rate in rates.items()]


def measure_xgboost(size: Size) -> Iterator[Figure]:
    """Compare SecureBoost on all cores with plaintext XGBoost on one, in wall time per tree of depth 3.

    XGBoost trains 30 trees. SecureBoost trains a few, and its figure is the time per tree plus a thirtieth of its setup.
    The table is ``default_credit``. The wide host has 64 Gaussian features and 10,000 rows.
    """
    python = ensure_environment(XGBOOST)
    table = vertical.read_features("default_credit", size.of(30_000, 300))
    few = GradientBoosting(size.of(4, 3), 0.3, 3, max_bins=32, validation_fraction=0.0)  # XGBoost trains on all rows
    many = replace(few, rounds=size.of(10, 3))
    three = replace(few, rounds=3)
    guest, y = boosting.make_table(size.of(10_000, 300))
    host = np.random.default_rng(1).normal(size=(len(y), size.of(54, 10)))
    wide = guest[:, :10], np.concatenate([guest[:, 10:], host], axis=1), y

    cases: dict[str, tuple[Sequence[Array], GradientBoosting, dict[str, Any]]] = {
        "": (table, few, {"scheme": "okamoto-uchiyama"}),
        "/sampled": (table, replace(few, top_rate=0.1, other_rate=0.1), {"scheme": "okamoto-uchiyama"}),
        "/wide": (wide, three, {}),
        "/transfer": (table, many, {"scheme": "oblivious_transfer"}),
        "/transfer/sampled": (table, replace(many, top_rate=0.1, other_rate=0.1), {"scheme": "oblivious_transfer"}),
    }
    for name, ((guest, host, y), trees, settings) in cases.items():
        with tempfile.TemporaryDirectory() as folder:
            path = Path(folder) / "table.npz"
            np.savez(path, x=np.concatenate([guest, host], axis=1), y=y)
            theirs = run(
                XGBOOST, python, list(map(str, (path, XGBOOST_TREES, trees.max_depth, trees.max_bins, trees.rounds)))
            )

        ours = boosting.time_secureboost(guest, host, y, trees, size, **settings)
        if not size.quick and abs(ours.log_loss / theirs["log_loss"] - 1) > 0.05:  # bins and leaf limits differ
            raise Disagreement(f"training loss {ours.log_loss:.3f}, but XGBoost has {theirs['log_loss']:.3f}")

        reference = f"xgboost {theirs['version']}, joined"
        seconds = ours.tree + ours.setup / XGBOOST_TREES
        peer_seconds = theirs["seconds"] / XGBOOST_TREES
        yield Figure(f"peers/xgboost{name}", seconds, "s/tree", f"{reference}, {_describe_cores()}", peer_seconds)
        if not name:
            yield Figure("peers/xgboost/cpu", seconds * ours.cores, "s/tree", reference, peer_seconds)
            yield Figure("peers/xgboost/setup", ours.setup, "s", "one SecureBoost tree", ours.tree)


def _describe_cores() -> str:
    return f"wall time on 1 core against Hansa's {count_cores()}"


def _compare_with_pfl(name: str, size: Size) -> Figure:
    """Alternate a block of Hansa's rounds with one of pfl's, whose first two warm up."""
    python = ensure_environment(PFL)
    case = CASES[name].sized(size)
    data = digits(size.of(1000, 20))
    cohort = size.of(COHORT, 4)
    use_one_thread()

    theirs: list[dict[str, Any]] = []
    with _write_digits(data, cohort) as path, run_stepwise(PFL, python, [name, str(case.blocks + 2), path]) as step:
        step()
        timer = BlockTimer(case.block, case.warm, lambda: theirs.append(step()), PFL.clock)
        run_simulation(plan(case.model, case.rounds, cohort, case.engine), data, timer)

    figure = "peers/pfl" + ("" if name == "logistic" else f"/{name}")
    peer_seconds = [r["seconds"] for r in theirs[1:]]
    reference = f"pfl {theirs[0]['version']}"
    return Figure(figure, cohort / timer.seconds_per_round, "updates/s", reference, cohort / median(peer_seconds))


@contextmanager
def _write_digits(data: FederatedData, cohort: int) -> Iterator[str]:
    """Yield the path of a file with the examples and each party's rows."""
    with tempfile.TemporaryDirectory() as folder:
        path = os.path.join(folder, "data.npz")
        x, y = data.example.base
        rows = np.stack([np.asarray(data.shard(i).train.rows) for i in range(len(data))])
        np.savez(path, x=x, y=y, rows=rows, cohort=cohort)
        yield path


def run(peer: Peer, python: Path, arguments: Sequence[str]) -> dict[str, Any]:
    """Run a peer's script to its end, and return the first JSON object that it prints.

    Raises:
        Unavailable: it fails or times out.
    """
    with run_stepwise(peer, python, arguments) as step:
        return step()


@contextmanager
def run_stepwise(peer: Peer, python: Path, arguments: Sequence[str]) -> Iterator[Callable[[], dict[str, Any]]]:
    """Start a peer's script, and yield a function that returns the next JSON object that it prints.

    Every call but the first sends it a line first. On exit its input is closed, and it runs to its end.

    Raises:
        Unavailable: it fails or times out.
    """
    command = [str(python), str(HERE / peer.script), *arguments]
    prompts = chain([b""], repeat(b"\n"))
    with (
        tempfile.TemporaryFile("w+", errors="replace") as errors,
        make_peer_environment() as variables,
        subprocess.Popen(
            command, 0, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=errors, env=variables
        ) as child,
    ):
        watchdog = threading.Timer(peer.timeout, child.kill)
        start = perf_counter()

        def fail(what: str) -> NoReturn:
            code = child.wait()
            if perf_counter() - start >= peer.timeout:
                raise Unavailable(f"{peer.name} timed out after {peer.timeout:g} s")
            errors.seek(0)
            raise Unavailable(f"{peer.name} {what} (exit code {code}): {_last_error(errors.read())}")

        def step() -> dict[str, Any]:
            assert child.stdin is not None
            assert child.stdout is not None
            with suppress(BrokenPipeError):
                child.stdin.write(next(prompts))

            for line in child.stdout:
                if line.startswith(b'{"version"'):
                    return dict(json.loads(line))

            fail("printed no result")

        watchdog.start()
        try:
            yield step
            child.communicate()
            if child.returncode:
                fail("failed")
        finally:
            watchdog.cancel()
            child.kill()


@contextmanager
def make_peer_environment() -> Iterator[dict[str, str]]:
    """Yield the environment variables of a peer's script: one thread, and no contact with other hosts.

    Flower starts Ray itself, in an environment without Hansa, so ``loopback_only`` cannot be used there. Ray does not
    query the cloud metadata services if its home holds a cluster configuration, so the script gets such a home.
    """
    with tempfile.TemporaryDirectory() as home:
        Path(home, "ray_bootstrap_config.yaml").write_text("{}\n", encoding="ascii")
        yield {
            **os.environ,
            "OMP_NUM_THREADS": "1",
            "MKL_NUM_THREADS": "1",
            "OPENBLAS_NUM_THREADS": "1",
            "HOME": home,
            "USERPROFILE": home,  # the home on Windows
            "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",  # Ray's single-machine mode
            "RAY_USAGE_STATS_ENABLED": "0",
            "FLWR_TELEMETRY_ENABLED": "0",
            "FLWR_DISABLE_UPDATE_CHECK": "1",
        }


def ensure_environment(peer: Peer) -> Path:
    """Return the interpreter of a peer's environment, creating it on first use and when the requirements change.

    Raises:
        Unavailable: it cannot be installed here.
    """
    folder = install_dir() / peer.name
    python = folder / ("Scripts" if os.name == "nt" else "bin") / "python"
    stamp = folder / ".made"
    digest = sha256(repr(peer.requirements).encode()).hexdigest()
    if python.exists() and stamp.exists() and stamp.read_text(encoding="ascii") == digest:
        return python

    print(f"installing {peer.name} into {folder} (once; takes a few minutes)", file=sys.stderr, flush=True)
    reason = ""
    try:
        venv.EnvBuilder(with_pip=True, clear=True).create(folder)
        for requirements in peer.requirements:
            command = [str(python), "-m", "pip", "install", "--quiet", *requirements]
            process = subprocess.run(command, capture_output=True, text=True, timeout=1800, check=False)
            if process.returncode == 0:
                stamp.write_text(digest, encoding="ascii")
                return python
            reason = _last_error(process.stderr)
    except (OSError, subprocess.SubprocessError) as error:
        reason = str(error)

    raise Unavailable(f"{peer.name} cannot be installed: {reason}")


def _last_error(text: str) -> str:
    """Return the last line that mentions an error, or else the last line."""
    lines = [line.strip() for line in text.splitlines() if line.strip()]
    errors = [line for line in lines if "error" in line.lower()]
    return (errors or lines or ["no reason given"])[-1][:300]
