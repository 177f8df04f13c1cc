"""Transfer churn labels to a company that has none, on a hub and two nodes that run as processes on this machine.

    python transfer/run.py [DATA_FOLDER]

The script plays every part with the commands that the people of a real federation would type.
"""

import json
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pandas as pd

from hansa.data.public import locate
from hansa.learners.metrics import roc_auc

HERE = Path(__file__).resolve().parent
HANSA = (sys.executable, "-m", "hansa")
TIMEOUT = 600.0

SHARED = ["customerID", "SeniorCitizen", "Partner", "tenure"]
PHONE = [*SHARED, "PhoneService", "MultipleLines", "Contract", "MonthlyCharges", "Churn"]
STREAMING = [*SHARED, "InternetService", "StreamingTV", "StreamingMovies", "PaperlessBilling", "PaymentMethod"]


def write_tables(source, folder):
    """Write both companies' tables, which overlap in 100 customers, and later customers. Return who of those leaves."""
    customers = pd.read_csv(source / "Telco-Customer-Churn.csv", dtype=str).sample(frac=1, random_state=1)
    customers[:3000][PHONE].to_csv(folder / "phone.csv", index=False)
    customers[2900:5000][STREAMING].to_csv(folder / "streaming.csv", index=False)
    customers[5000:][STREAMING].to_csv(folder / "new.csv", index=False)
    return (customers[5000:]["Churn"] == "Yes").to_numpy(int)


def run_hansa(folder, *arguments):
    """Run a command in a folder, and return its output."""
    process = subprocess.run([*HANSA, *map(str, arguments)], cwd=folder, capture_output=True, text=True, check=False)
    if process.returncode:
        raise SystemExit(f"hansa {arguments[0]} failed:\n{process.stdout}{process.stderr}")
    return process.stdout


@contextmanager
def start_daemon(folder, name, *arguments):
    """Run a hub or a node, from the moment at which it is ready until the block ends."""
    ready_file = folder / f"{name}.ready"
    log_file = folder / f"{name}.log"
    command = [*HANSA, *arguments, "--home", name, "--ready-file", str(ready_file)]

    with log_file.open("w") as log, subprocess.Popen(command, cwd=folder, stdout=log, stderr=log) as daemon:
        try:
            deadline = time.monotonic() + TIMEOUT
            while not ready_file.exists():
                if daemon.poll() is not None or time.monotonic() > deadline:
                    raise SystemExit(f"{name} did not start:\n{log_file.read_text()}")
                time.sleep(0.1)
            yield
        finally:
            daemon.terminate()


def train_on_nodes(folder):
    """Run the plan, and fetch the result on the streaming service's node into the subfolder ``model``."""
    sources = {
        "phone": f"csv:{folder / 'phone.csv'}?ids=customerID&target=Churn",
        "streaming": f"csv:{folder / 'streaming.csv'}?ids=customerID",
    }
    with ExitStack() as daemons:
        daemons.enter_context(start_daemon(folder, "hub", "hub", "--federation", "churn", "--listen", "127.0.0.1:0"))
        run_hansa(folder, "invite", *sources, "submitter/analyst", "--home", "hub")
        run_hansa(folder, "join", "analyst.invitation", "--home", "analyst")

        # Each owner binds a table and allows the submitter. The nodes' policies are otherwise the default.
        for party, source in sources.items():
            options = ("--join", f"{party}.invitation", "--data", f"customers={source}", "--allow", "analyst")
            daemons.enter_context(start_daemon(folder, party, "node", *options))

        run = json.loads(run_hansa(folder, "submit", HERE / "plan.toml", "--json", "--home", "analyst"))["run"]
        for party in sources:
            run_hansa(folder, "approve", run, "--home", party)
        run_hansa(folder, "watch", run, "--home", "analyst")
        run_hansa(folder, "fetch", run, "--out", "model", "--home", "streaming")


def main(data_folder=None):
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch)
        has_left = write_tables(locate("telco-churn", data_folder), folder)
        train_on_nodes(folder)

        # The hub and both nodes have stopped, and the model needs none of them.
        run_hansa(folder, "predict", "model", "new.csv", "--probabilities", "--out", "scores.csv")
        probabilities = pd.read_csv(folder / "scores.csv")["probability_Yes"].to_numpy()

    print(f"The streaming service scores {len(probabilities):,} new customers.")
    print(f"  AUC               {roc_auc(has_left, probabilities):.3f}")
    print(f"  mean probability  {probabilities.mean():.3f}")
    print(f"  share who leave   {has_left.mean():.3f}")


if __name__ == "__main__":
    main(*sys.argv[1:])
