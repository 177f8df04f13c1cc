"""The outage of a tracking server neither stalls nor fails a run, loses no round, and shows no password."""

from __future__ import annotations

import base64
import itertools
import json
import logging
import shlex
import threading
import traceback
import warnings
from pathlib import Path

import pytest

import hansa as hs
from hansa.artifacts.records import RoundRecord, RunEnd, RunInfo
from hansa.cli.app import main
from hansa.errors import ConfigError
from hansa.monitoring import delivery
from hansa.monitoring.mlflow import MLflow
from hansa.monitoring.wandb import WandB
from hansa.testing import LeastSquares, regression
from tests.monitoring.tracking_servers import MLflowServer, WandBServer, serving

pytestmark = pytest.mark.slow

PASSWORD = "hunter" + "22"  # a traceback quotes this file
ROUNDS = [0, 1, 2, 3]
PLAN = hs.Plan(hs.FedAvg(rounds=3, cohort=2), LeastSquares(), name="study")
INFO = RunInfo("study", PLAN.to_toml(), "abc", 3, 2, 1, folder="runs/study")
END = RunEnd("completed", "", 1.0, {"TrainTask": {"bytes": 400}})


@pytest.fixture(autouse=True)
def impatient(tmp_path, monkeypatch):
    """Retry at once, and wait for a healthy server however busy the machine is."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("no_proxy", "*")
    monkeypatch.setattr(delivery, "RETRY_DELAYS", (0.01,))
    monkeypatch.setattr(delivery, "START_TIMEOUT", 120.0)
    monkeypatch.setattr("hansa.monitoring.mlflow.TIMEOUT", 120.0)
    monkeypatch.setattr("hansa.monitoring.wandb.TIMEOUT", 120.0)


@pytest.fixture
def mlflow(tmp_path):
    pytest.importorskip("mlflow")
    with serving(MLflowServer(tmp_path / "artifacts")) as server:
        yield server


def log_rounds(tracker, rounds):
    for number in rounds:
        tracker.round(RoundRecord(number, {"loss": 1 / (1 + number)}, {}, "", 0.0, 0.0))


def simulate(tracker):
    return hs.simulate(PLAN, regression((6, 9)), folder="run", trackers=[tracker], progress=False)


def run_command(*words):
    with pytest.raises(SystemExit) as exited:
        main(words)
    return exited.value.code


def wait_for_abandoned_calls():
    for thread in threading.enumerate():
        if thread.name == delivery._THREAD_NAME:
            thread.join(120)


def find_command(text):
    """Return the arguments of the command that a message recommends."""
    return shlex.split(text[text.index(": hansa track") + len(": hansa") :])


@pytest.mark.parametrize("fault", [503, "lose"])
def test_any_one_failed_request_leaves_the_same_run(mlflow, fault):
    """The failure moves through all requests of a run, until the run ends before it."""
    for failing in itertools.count():
        mlflow.runs.clear()
        numbers = itertools.count()
        mlflow.fault = lambda *_: fault if next(numbers) == failing else None  # noqa: B023

        with warnings.catch_warnings(record=True, action="always", category=UserWarning) as caught:
            tracker = MLflow("study", f"http://{mlflow.address}")
            tracker.begin(INFO)
            log_rounds(tracker, ROUNDS)
            tracker.end(END)

        (run,) = mlflow.runs
        assert mlflow.list_steps("loss") == ROUNDS and mlflow.list_steps("traffic/TrainTask/bytes") == [3]
        assert run["status"] == "FINISHED" and {"key": "parties", "value": "2"} in run["params"]
        assert sum("outage" in str(warning.message) for warning in caught) <= 1
        if next(numbers) <= failing:
            break

    assert failing >= 7


@pytest.mark.parametrize("fault", [500, 429, 401, "drop"])
def test_missed_rounds_arrive_during_the_run_after_one_warning(mlflow, fault):
    tracker = MLflow("study", f"http://{mlflow.address}")
    tracker.begin(INFO)
    with warnings.catch_warnings(record=True, action="always", category=UserWarning) as caught:
        for rounds in (range(30), range(30, 60)):
            failures = []
            mlflow.fault = lambda call, _: failures.append(call) or fault  # noqa: B023
            log_rounds(tracker, rounds[:1])
            mlflow.wait_for(lambda: len(failures) > 1)  # noqa: B023
            log_rounds(tracker, rounds[1:])

            mlflow.fault = lambda *_: None
            mlflow.wait_for(lambda: mlflow.list_steps("loss") == list(range(rounds.stop)))  # noqa: B023
        tracker.end(END)

    assert sum("hansa track runs/study --tracker mlflow" in str(warning.message) for warning in caught) == 1


@pytest.mark.parametrize("fault", [503, "hang"])
@pytest.mark.parametrize("first_failure", ["get-by-name", "log-batch", "update"])
def test_run_outlasts_an_outage_and_the_recommended_command_completes_it(
    mlflow, monkeypatch, capsys, fault, first_failure
):
    if fault == "hang":
        monkeypatch.setattr(delivery, "START_TIMEOUT", 0.2)
        monkeypatch.setattr("hansa.monitoring.mlflow.TIMEOUT", 0.5)

    calls = set()
    mlflow.fault = lambda call, _: calls.add(call) or (fault if first_failure in calls else None)
    with pytest.warns(UserWarning, match="outage") as caught:
        run = simulate(MLflow("my study", f"http://{mlflow.address}"))
    (warning,) = [warning for warning in caught if "outage" in str(warning.message)]

    mlflow.closing.set()
    wait_for_abandoned_calls()
    command = find_command(str(warning.message))
    if fault == 503:
        assert run_command(*command) == 1 and "503" in capsys.readouterr().err

    mlflow.fault = lambda *_: None
    assert [run_command(*command), run_command(*command)] == [0, 0]
    assert [stored["status"] for stored in mlflow.runs] == ["FINISHED"]
    assert mlflow.list_steps("real_seconds") == [record.round for record in run.history]
    assert mlflow.list_steps("traffic/TrainTask/bytes") == [3]


def test_outage_does_not_fail_a_run_whose_warnings_are_errors(mlflow, capsys):
    mlflow.fault = lambda *_: 503
    simulate(MLflow("study", f"http://{mlflow.address}"))
    assert capsys.readouterr().err.count("outage") == 1


def test_run_without_a_folder_is_sent_while_the_process_lives(mlflow):
    mlflow.fault = lambda *_: 503
    with pytest.warns(UserWarning, match="no folder"):
        run = hs.simulate(PLAN, regression((6, 9)), trackers=[MLflow("study", f"http://{mlflow.address}")])

    mlflow.fault = lambda *_: None
    mlflow.wait_for(lambda: [stored["status"] for stored in mlflow.runs] == ["FINISHED"])
    assert mlflow.list_steps("real_seconds") == [record.round for record in run.history]


@pytest.mark.parametrize("status", [None, 401, 503])
@pytest.mark.parametrize("uri", ["ann:{1}@{0}", "{1}@{0}", "ann:a%20b%2F{1}@{0}", "{0}"])
def test_no_output_has_the_password(mlflow, monkeypatch, capsys, uri, status):
    monkeypatch.setattr(logging.root, "handlers", [logging.StreamHandler()])
    if "@" not in uri:
        monkeypatch.setenv("MLFLOW_TRACKING_TOKEN", PASSWORD)
    mlflow.fault = lambda *_: status
    uri = "http://" + uri.format(mlflow.address, PASSWORD)

    texts = []
    with warnings.catch_warnings(record=True, action="always", category=UserWarning) as caught:
        if status == 401:
            with pytest.raises(ConfigError, match=str(status)) as raised:
                MLflow("study", uri)
            texts += traceback.format_exception(raised.value)
        else:
            simulate(MLflow("study", uri))
            assert run_command("track", "run", "--tracker", "mlflow", "--uri", uri, "--json") == (1 if status else 0)

    output = capsys.readouterr()
    assert bool(status) or json.loads(output.out)["experiment"] == "study"
    texts += [output.out, output.err, *(str(warning.message) for warning in caught)]
    texts += [file.read_text("latin-1") for file in Path().rglob("*") if file.is_file()]

    everything = "".join(texts)
    assert PASSWORD not in everything
    for login in (f"ann:{PASSWORD}", f"ann:a b/{PASSWORD}", f"{PASSWORD}:"):
        assert base64.b64encode(login.encode()).decode() not in everything


def test_other_calls_to_mlflow_keep_their_retries(mlflow):
    from mlflow.environment_variables import MLFLOW_HTTP_REQUEST_MAX_RETRIES

    MLflow("study", f"http://{mlflow.address}")
    assert MLFLOW_HTTP_REQUEST_MAX_RETRIES.get() == MLFLOW_HTTP_REQUEST_MAX_RETRIES.default > 0


@pytest.fixture
def wandb(tmp_path, monkeypatch):
    library = pytest.importorskip("wandb")
    library.teardown()  # its settings are read once per process
    with serving(WandBServer()) as server:
        for variable in ("WANDB_MODE", "WANDB_DIR", "WANDB_PROJECT"):
            monkeypatch.delenv(variable, raising=False)
        monkeypatch.setenv("HOME", str(tmp_path / "home"))
        monkeypatch.setenv("WANDB_BASE_URL", f"http://{server.address}")
        monkeypatch.setenv("WANDB_API_KEY", PASSWORD * 5)
        yield server
        server.fault = lambda *_: None
        library.teardown()


def test_wandb_rejection_is_reported_before_the_run(wandb):
    wandb.fault = lambda *_: 401
    with pytest.raises(ConfigError, match="401") as raised:
        simulate(WandB("study", "online"))
    assert PASSWORD not in str(raised.value)
    assert base64.b64encode(f"api:{PASSWORD * 5}".encode()).decode() not in str(raised.value)


def test_missing_wandb_key_is_reported_even_during_an_outage(wandb, monkeypatch):
    monkeypatch.delenv("WANDB_API_KEY")
    wandb.fault = lambda *_: 503
    with pytest.raises(ConfigError, match="API key"):
        simulate(WandB("study", "online"))


def test_wandb_gets_the_rounds_that_it_missed_at_the_start(wandb):
    tracker = WandB("study", "online")
    wandb.fault = lambda *_: 503
    tracker.begin(INFO)
    with pytest.warns(UserWarning, match="outage"):
        log_rounds(tracker, ROUNDS)

    wandb.fault = lambda *_: None
    wandb.wait_for(lambda: wandb.names)
    tracker.end(END)
    assert (wandb.list_steps(), wandb.exit_code) == (ROUNDS, 0)


def test_wandb_outage_at_the_end_is_made_up_by_the_recommended_command(wandb, monkeypatch):
    monkeypatch.setattr("hansa.monitoring.wandb.TIMEOUT", 1.0)
    wandb.fault = lambda call, _: 503 if call == "file_stream" else None
    with pytest.warns(UserWarning, match="outage") as caught:
        run = simulate(WandB("study", "online"))
    wait_for_abandoned_calls()
    pytest.importorskip("wandb").teardown()  # as when the process exits

    wandb.fault = lambda *_: None
    (warning,) = [warning for warning in caught if "outage" in str(warning.message)]
    command = find_command(str(warning.message))
    assert [run_command(*command), run_command(*command)] == [0, 0]
    assert wandb.list_steps() == [record.round for record in run.history] and len(wandb.names) == 1
    assert not any(PASSWORD.encode() in file.read_bytes() for file in Path().rglob("*") if file.is_file())
