"""Divide a fee between two data partners, on a hub and three nodes that run as processes on this machine.

    python payouts/run.py [DATA_FOLDER]

The script plays every part with the commands that the people of a real federation would type.
"""

import json
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, contextmanager
from pathlib import Path

import numpy as np
import pandas as pd

from hansa.data.public import locate

HERE = Path(__file__).resolve().parent
HANSA = (sys.executable, "-m", "hansa")
CUSTOMERS = 2000
TIMEOUT = 600.0


def write_tables(source, folder):
    """Write a table for each party, with the partner's features divided between two, and return their sources."""
    bank = pd.read_csv(source / "default_credit_hetero_guest.csv", index_col="id").sort_index().head(CUSTOMERS)
    partner = pd.read_csv(source / "default_credit_hetero_host.csv", index_col="id").loc[bank.index]
    bank["sample"] = np.where(np.arange(len(bank)) % 3 == 0, "test", "train")

    bank.to_csv(folder / "bank.csv")
    partner.iloc[:, 1::2].to_csv(folder / "bureau.csv")
    partner.iloc[:, ::2].to_csv(folder / "telecom.csv")

    sources = {party: f"csv:{folder / party}.csv?ids=id" for party in ("bank", "bureau", "telecom")}
    sources["bank"] += "&target=y&split_by=column:sample"
    return sources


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


def main(data_folder=None):
    with tempfile.TemporaryDirectory() as scratch, ExitStack() as daemons:
        folder = Path(scratch)
        sources = write_tables(locate("fate-vertical-and-horizontal", data_folder), folder)

        # Each owner binds a table and allows the submitter. The nodes' policies are otherwise the default.
        daemons.enter_context(start_daemon(folder, "hub", "hub", "--federation", "credit", "--listen", "127.0.0.1:0"))
        run_hansa(folder, "invite", *sources, "submitter/analyst", "--home", "hub")
        run_hansa(folder, "join", "analyst.invitation", "--home", "analyst")
        for party, source in sources.items():
            options = ("--join", f"{party}.invitation", "--data", f"customers={source}", "--allow", "analyst")
            daemons.enter_context(start_daemon(folder, party, "node", *options))

        # One approval at each node covers the trainings of all coalitions.
        run = json.loads(run_hansa(folder, "submit", HERE / "plan.toml", "--json", "--home", "analyst"))["run"]
        for party in sources:
            run_hansa(folder, "approve", run, "--home", party)
        run_hansa(folder, "watch", run, "--home", "analyst")

        # A partner fetches the run itself, and checks its payout against the hub's signed log.
        run_hansa(folder, "audit", "export", "mirror", "--home", "hub")
        run_hansa(folder, "fetch", run, "--out", "payouts", "--home", "bureau")
        print(run_hansa(folder, "payouts", "payouts", "--budget", 10_000, "--log", "mirror", "--home", "bureau"))


if __name__ == "__main__":
    main(*sys.argv[1:])
