"""The benchmark harness: every suite at a tiny size, output formats, timing, and isolation of failing suites."""

from __future__ import annotations

import json
import math
import shutil
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from bench import __main__ as command
from bench import peers, work
from bench.clock import BlockTimer, time_interleaved
from bench.deployment.postgresql import require_installed
from bench.figure import LABELS, Disagreement, Figure, Size, Unavailable, as_json, as_text
from bench.fleet.browser import find_obstacle
from bench.public_data import DATA_VARIABLE
from bench.simulation import loop
from hansa.artifacts.records import RoundRecord, RunEnd, RunInfo
from hansa.horizontal.optimization.fedavg import FedAvg

FIELDS = ["name", "value", "unit", "reference", "reference_value", "ratio"]
INSTALLED = [
    name
    for name in command.SUITES
    # The failover, Ray and console setups are covered by their own packages' tests.
    if not name.startswith(("peers/", "quality/", "deployment/failover", "simulation/ray", "console/round"))
    and not name.startswith("jobs/")  # test_jobs.py has their smoke tests
    and name not in ("learners/hugging_face", "learners/chats", "data/embedding")  # they download a model
    and name != "gpu/rounds"  # it installs pfl; test_gpu.py runs its other contenders
    and name != "deployment/profile"  # it needs perf, and permission to sample the kernel
    and not name.startswith("analytics/stroke")  # the study has no quick size
    and name != "deployment/soak"  # even its smoke test takes minutes; test_soak.py has its criteria
]
FIXED_SUITES = [
    "aggregation/mean", "analytics/regression", "cli/starter", "console/page", "crypto/log", "data/tables",
    "deployment/small_round", "fleet/check_ins", "horizontal/boosting", "incentives/gtg_shapley", "learners/boosting",
    "scaling/time", "simulation/logistic", "vertical/secureboost",
]  # fmt: skip

PEERS = [name for name in command.SUITES if name.startswith("peers/")]


def make_record(number: int) -> RoundRecord:
    return RoundRecord(number, {}, {}, "", 0.0, 0.0)


@pytest.mark.slow(except_for=["analytics/statistics"])
# A benchmark gates no release, so only one suite of each folder is fixed.
@pytest.mark.grid(keep=FIXED_SUITES)
@pytest.mark.parametrize("suite", INSTALLED)
def test_every_suite_prints_well_formed_figures(suite: str, capsys: pytest.CaptureFixture[str]) -> None:
    if suite == "deployment/postgresql":
        try:
            require_installed()
        except Unavailable as error:
            pytest.skip(str(error))
    if suite == "fleet/check_ins" and shutil.which("wrk") is None:
        pytest.skip("the load generator wrk is not installed")
    if suite == "fleet/browser" and find_obstacle():
        pytest.skip(find_obstacle())

    status = command.main(["--quick", "--json", suite])
    output = capsys.readouterr()
    if DATA_VARIABLE in output.err:
        pytest.skip(output.err.strip())

    assert status == 0, output.err
    lines = [json.loads(line) for line in output.out.splitlines()]
    assert lines
    for line in lines:
        assert list(line) == FIELDS
        assert line["name"] == suite or line["name"].startswith(suite + "/")
        assert line["name"] in LABELS
        assert line["value"] > 0
        assert line["reference_value"] > 0
        assert math.isclose(line["ratio"], line["value"] / line["reference_value"])


@pytest.mark.parametrize(("name", "parameters"), [("logistic", 650), ("cnn", 98_950), ("mlp", 1_606_390)])
def test_models_have_documented_parameter_counts(name: str, parameters: int) -> None:
    assert sum(p.numel() for p in work.CASES[name].model().parameters()) == parameters


@pytest.mark.parametrize("name", ["logistic", "cnn", pytest.param("mlp", marks=pytest.mark.slow)])
def test_hansa_matches_baseline_loop(name: str) -> None:
    assert loop.check_agreement(work.CASES[name].model, work.digits(10), cohort=3, rounds=2) <= loop.TOLERANCE


def test_baseline_mismatch_raises(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(loop, "RATE", work.RATE * 1.01)
    with pytest.raises(Disagreement, match="differs by"):
        loop.check_agreement(work.logistic, work.digits(10), cohort=3, rounds=2)


@pytest.mark.slow
def test_baseline_loop_learns_with_own_sampling() -> None:
    data = work.digits(10)
    tight = loop.TightLoop(work.logistic, data, np.zeros(650, np.float32))
    x, y = data.example.base
    for _ in range(60):
        tight.round(count=10)
    weight, bias = tight.model[:640].view(10, 64), tight.model[640:]
    correct = (torch.from_numpy(x) @ weight.T + bias).argmax(1).numpy() == y
    assert correct.mean() > 0.6


def test_workload_matches_documentation() -> None:
    fedavg, data = work.plan(work.logistic, 3), work.digits()
    protocol = fedavg.protocol
    assert isinstance(protocol, FedAvg)
    assert (len(data), set(data.sizes.tolist()), protocol.cohort) == (1000, {18}, 100)
    assert len(data.central_test) == 0


@pytest.mark.parametrize(
    ("names", "suites"),
    [
        ([], [*command.SUITES]),
        (["peers"], PEERS),
        (["headline"], [suite for suite in command.HEADLINE if suite in command.SUITES]),
        (["peers/", "aggregation/mean"], [*PEERS, "aggregation/mean"]),
        (["simulation/cnn", "simulation/cnn"], ["simulation/cnn"]),
    ],
)
def test_suites_are_selected_by_name_or_prefix(names: list[str], suites: list[str]) -> None:
    assert command.select_suites(names) == suites


@pytest.mark.parametrize("name", ["simulation/cn", "simul", "", "/", "mean"])
def test_unknown_suite_is_rejected(name: str) -> None:
    with pytest.raises(SystemExit, match="unknown suite"):
        command.select_suites([name])


def test_unavailable_suite_does_not_stop_others(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "file").touch()
    monkeypatch.setenv("HANSA_BENCH_DIR", str(tmp_path / "file"))  # no environment can be created in it

    def run_in_this_process(line, check):  # a new interpreter would take seconds to import every suite
        assert line[:3] == [sys.executable, "-m", "bench"]
        process = subprocess.CompletedProcess(line, command.main(line[3:]))
        if check:
            process.check_returncode()
        return process

    monkeypatch.setattr(command, "subprocess", SimpleNamespace(run=run_in_this_process))
    assert command.main(["peers/pfl", "aggregation/noise", "--json", "--quick"]) == 1
    printed = capfd.readouterr()
    assert "\npeers/pfl: pfl cannot be installed" in printed.err
    assert "\nsuite 2 of 2\naggregation/noise: started\n" in printed.err
    assert json.loads(printed.out.splitlines()[0])["name"] == "aggregation/noise"


def test_documented_rows_use_printed_labels() -> None:
    page = (Path(__file__).parents[2] / "bench" / "performance.md").read_text(encoding="utf-8")
    tables = [block for block in page.split("\n\n") if block.startswith("| suite | measurement |")]
    rows = [line.split("|") for table in tables for line in table.splitlines()[2:]]
    assert rows
    assert {row[2].strip() for row in rows} <= set(LABELS.values())


def test_zero_baseline_gives_nan_ratio() -> None:
    assert math.isnan(Figure("a", 1.0, "s", "nothing", 0.0).ratio)


@pytest.mark.parametrize("value", [1e-7, 0.25, 3.0, 999.95, 1e9])
def test_text_output_has_name_value_and_baseline(value: float) -> None:
    line = as_text(Figure("a/b", value, "s", "a loop", 2.0))
    assert line.startswith("a/b ")
    assert line.endswith("x of a loop: 2.0")
    assert json.loads(as_json(Figure("a/b", value, "s", "a loop", 2.0)))["value"] == value


def test_block_timer_excludes_warmup_and_callback() -> None:
    now = [0.0]

    def between() -> None:
        now[0] += 1000.0

    timer = BlockTimer(rounds=2, warm=1, between=between, clock=lambda: now[0])
    timer.begin(RunInfo("", "", "", 5, 1, 1))
    for number, seconds in enumerate([7.0, 50.0, 1.0, 3.0, 2.0, 8.0, 9.0]):
        now[0] += seconds
        timer.round(make_record(number))
    timer.end(RunEnd("completed", "", 0.0, {}))
    assert timer.seconds == [2.0, 5.0]
    assert timer.seconds_per_round == 3.5
    assert timer.first == 57.0


def test_interleaved_timing_excludes_warmup() -> None:
    now, calls = [0.0], []

    def side(name: str, seconds: list[float]) -> None:
        calls.append(name)
        now[0] += seconds.pop(0)

    slow, fast = [90.0, 3.0, 5.0, 4.0], [80.0, 1.0, 1.0, 7.0]
    medians = time_interleaved(
        {"slow": lambda: side("slow", slow), "fast": lambda: side("fast", fast)}, 3, lambda: now[0]
    )
    assert medians == {"slow": 4.0, "fast": 1.0}
    assert calls == ["slow", "fast"] * 4


def make_fake_peer(folder: Path, body: str) -> peers.Peer:
    script = folder / "peer.py"
    script.write_text("import sys\n" + body, encoding="utf-8")
    return replace(peers.PFL, script=str(script), timeout=30.0)


@pytest.mark.slow
def test_peer_gets_same_data_and_result_is_parsed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peers, "ensure_environment", lambda peer: Path(sys.executable))
    body = """
import numpy as np
given = np.load(sys.argv[3])
assert given["rows"].shape == (20, 18) and given["x"].shape == (1797, 64) and given["cohort"] == 4, given
print("noise")
for _ in range(int(sys.argv[2])):
    print('{"version": "9", "seconds": 2}', flush=True)
    input_line = sys.stdin.readline()
assert not input_line, "more steps than rounds"
"""
    monkeypatch.setattr(peers, "PFL", make_fake_peer(tmp_path, body))
    (figure,) = peers.measure_pfl(Size(quick=True))
    assert (figure.name, figure.reference, figure.reference_value) == ("peers/pfl", "pfl 9", 2.0)


@pytest.mark.slow(except_for=["print('no figure')-printed no result"])
@pytest.mark.parametrize(
    ("body", "message"),
    [
        ("raise ValueError('their own trouble')", "their own trouble"),
        ("print('no figure')", "printed no result"),
        ("print('{\"version\": 9, \"seconds\": 2}\\n' * 9); sys.exit('too late')", "failed .* too late"),
        ("import time; time.sleep(60)", "timed out"),
    ],
)
def test_failing_peer_is_unavailable(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, body: str, message: str) -> None:
    monkeypatch.setattr(peers, "ensure_environment", lambda peer: Path(sys.executable))
    monkeypatch.setattr(peers, "PFL", replace(make_fake_peer(tmp_path, body), timeout=1.0 if "sleep" in body else 30.0))
    with pytest.raises(Unavailable, match=message):
        list(peers.measure_pfl(Size(quick=True)))


def test_failed_install_gives_one_line_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HANSA_BENCH_DIR", str(tmp_path))
    attempts = []

    def refuse(command: list[str], **options: object) -> subprocess.CompletedProcess[str]:
        attempts.append(command[-1])
        return subprocess.CompletedProcess(command, 1, "", "a warning\nERROR: no such thing\n\n")

    monkeypatch.setattr("bench.peers.subprocess.run", refuse)
    monkeypatch.setattr(
        "bench.peers.venv.EnvBuilder", lambda **options: type("Builder", (), {"create": lambda s, f: None})()
    )
    peer = replace(peers.PFL, requirements=[["one"], ["two"]])
    with pytest.raises(Unavailable, match="pfl cannot be installed: ERROR: no such thing") as caught:
        peers.ensure_environment(peer)
    assert attempts == ["one", "two"]
    assert "\n" not in str(caught.value)


def test_environment_is_cached_until_requirements_change(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HANSA_BENCH_DIR", str(tmp_path))
    installed = []

    def create(self: object, folder: Path) -> None:
        python = folder / ("Scripts" if sys.platform == "win32" else "bin") / "python"
        python.parent.mkdir(parents=True, exist_ok=True)
        python.touch()

    def install(command: list[str], **options: object) -> subprocess.CompletedProcess[str]:
        installed.append(command[-1])
        return subprocess.CompletedProcess(command, 0, "", "")

    monkeypatch.setattr("bench.peers.venv.EnvBuilder", lambda **options: type("Builder", (), {"create": create})())
    monkeypatch.setattr("bench.peers.subprocess.run", install)
    for version in ("one", "one", "two"):
        peers.ensure_environment(replace(peers.PFL, requirements=[[version]]))
    assert installed == ["one", "two"]
