"""A script whose code has run to its end has finished, even if Python's shutdown aborts. Its own failures still count."""

import sys
import time

import pytest

from hansa.learners.script.process import ScriptProcess
from tests.learners.script.scripts import simulate

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform == "win32", reason="scripts need POSIX")]

FINISHED = "scripts: finished at a"
FAILED = "failed after the loop at a"

SETUP = """
import atexit, os, resource, sys, threading, time
import numpy as np
from hansa import client

resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
rank = int(os.environ.get("RANK", 0))

class AbortsWhenFreed:
    def __del__(self, abort=os.abort):
        abort()

def train():
    model = {"w": np.zeros(2)}
    for task in client.rounds(model):
        client.send(model, examples=1)
"""
# Like PyTorch's abort, this one comes after all exit handlers, while the interpreter frees its modules.
ABORT = "sys.leftover = AbortsWhenFreed()"
TORCHRUN = ["python", "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2"]


def run_script(folder, code, command=("python", "train.py")):
    """Return the run's summary and the script's log."""
    run = simulate(folder, source=SETUP + code, parties={"a": {}}, command=list(command), retries=0, timeout=120)
    assert run.status == "completed"
    return run.summary(), (folder / "run/logs/party-a.log").read_text()


@pytest.mark.parametrize(
    ("code", "ending"),
    [
        pytest.param(f"train(); {ABORT}", FINISHED, id="returns", marks=pytest.mark.essential),
        pytest.param("train(); atexit.register(os.abort)", FINISHED, id="exit handler"),
        pytest.param(f"{ABORT}; sys.exit(train())", FINISHED, id="exits with 0"),
        pytest.param(f"{ABORT}\ntry: train(); sys.exit(1)\nexcept SystemExit: pass", FINISHED, id="catches its exit"),
        pytest.param(f"train(); {ABORT}; 1 / 0", FAILED, id="raises"),
        pytest.param(f"train(); {ABORT}; sys.exit(1)", FAILED, id="exits with 1", marks=pytest.mark.essential),
        pytest.param(f"{ABORT}\ntry: train(); raise SystemExit('no')\nfinally: print()", FAILED, id="raises an exit"),
        pytest.param("train(); os.abort()", FAILED, id="aborts in its code"),
        pytest.param(
            "train(); threading.Thread(target=lambda: (threading.main_thread().join(), os.abort())).start()",
            FAILED,
            id="aborts in its thread",
        ),
    ],
)
def test_abort_counts_only_if_the_code_has_not_completed(tmp_path, code, ending):
    summary, log = run_script(tmp_path, code)
    assert "exit status 134" in log
    assert ending in summary, log


@pytest.mark.parametrize(("code", "status", "ending"), [("train()", 0, FINISHED), ("train(); sys.exit(3)", 3, FAILED)])
def test_late_request_to_stop_does_not_replace_the_status(tmp_path, monkeypatch, code, status, ending):
    """A script that ends quickly can be asked to stop while its guardian is already shutting down."""
    signal_stop = ScriptProcess.signal_stop

    def signal_until_ended(process):
        while process.is_running and process._guardian.poll() is None:
            signal_stop(process)
            time.sleep(0.0001)

    monkeypatch.setattr(ScriptProcess, "signal_stop", signal_until_ended)

    summary, log = run_script(tmp_path, code)
    assert f"the script ended with exit status {status}\n" in log
    assert ending in summary, log


def test_later_command_of_the_launcher_still_fails(tmp_path):
    summary, _ = run_script(tmp_path, "train()", ["sh", "-c", "python train.py && false"])
    assert FAILED in summary


@pytest.mark.parametrize(("last_line", "ending"), [("", FINISHED), ("sys.exit(1 - rank)", FAILED)])
def test_rank_that_aborts_under_torchrun_lets_the_others_end(tmp_path, last_line, ending):
    pytest.importorskip("torch")
    code = f"""
train()
if rank == 1:
    {ABORT}
else:
    time.sleep(1)  # torchrun looks for failed ranks ten times a second
    print("saved the model")
{last_line}
"""
    summary, log = run_script(tmp_path, code, [*TORCHRUN, "train.py"])
    assert "saved the model" in log
    assert "the script ended with exit status 1" in log
    assert ending in summary, log


def test_rank_does_not_wait_for_one_that_skips_the_shutdown(tmp_path):
    pytest.importorskip("torch")
    summary, log = run_script(tmp_path, "train()\nif rank == 0: os._exit(0)", [*TORCHRUN, "train.py"])
    assert FINISHED in summary, log
