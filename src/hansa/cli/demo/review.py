"""``hansa demo review``: a federation with made-up patients, in which the user approves and rejects requests.

The user is the owner of the node north, and decides in its console. The other two nodes approve automatically. The
tutorial "Review a run" follows this demo, and its screenshots are taken from the same federation.
"""

from __future__ import annotations

import contextlib
import signal
import tempfile
from pathlib import Path
from typing import Final

from hansa.cli.demo.processes import LocalFederation, open_work_dir, start, wait_for_line, wait_for_request
from hansa.cli.output import show
from hansa.core.escaping import printable
from hansa.core.rng import Key
from hansa.deployment import client, daemon
from hansa.deployment.identity import Credentials
from hansa.deployment.wire import api

_MAX_CAUSE_LENGTH: Final = 1000
SITES: Final = ("north", "south", "west")

NODE_SETTINGS: Final = """\
[data.hearts]
source = "csv:hearts.csv"
description = "Cardiology outpatients"
version = "March export"
person = "mrn"

[data.registry]
source = "csv:registry.csv"
description = "Registry of inherited heart disease"
person = "{registry_person}"

[policy]
approval = "{approval}"
submitters = ["ada"]
data = ["hearts", "registry"]
protocols = ["analysis"]
require_stages = ["secure_sum"]
max_epsilon = {{ hearts = 8.0 }}

[[policy.rules]]
submitters = ["ada"]
data = ["registry"]
min_rows = 3
"""

SECURE_SUM: Final = """
[[aggregation]]
name = "clip"
clip_norm = 1.0

[[aggregation]]
name = "secure_sum"
"""

NOISY_QUERY: Final = """\
purpose = "Describe the outpatients' risk factors, for the agreed study of heart disease."

[protocol]
name = "analysis"
query = { name = "statistics", columns = ["age", "cholesterol"], low = [20.0, 100.0], high = [90.0, 400.0] }
record_level_dp = { epsilon = 1.0 }
"""

EXACT_QUERY: Final = """\
purpose = "Explore who carries an inherited heart disease."

[protocol]
name = "analysis"
query = { name = "regression", family = "logistic", target = "carrier", event_value = "yes", columns = ["age", "mrn"] }
"""


def review_demo() -> None:
    """Offer two requests in north's console, one after the other, and keep the console open until Ctrl-C."""
    with open_work_dir() as work_dir, contextlib.ExitStack() as children:
        show("Starting a hub and three hospitals on this computer. Their patients are made up.")
        ada = start_federation(children, work_dir)
        north = Path(work_dir, "north")
        link = start_console(children, north)

        run = submit(ada, north, NOISY_QUERY, "risk-factors", "hearts")
        show("You decide for the hospital north. Open this link within ten minutes; it works once:")
        show(f"  {link}")
        _wait_for_decision(ada, run)

        run = submit(ada, north, EXACT_QUERY, "carriers", "registry")
        _wait_for_decision(ada, run)

        show("See what north sent under Sent. Then press Ctrl-C here, which ends the demo and deletes its data.")
        signal.pause()


def _wait_for_decision(ada: Credentials, run: str) -> None:
    """Announce a request, wait until its run has ended, and print the outcome as its submitter sees it."""
    name = client.find_run(ada, run).name
    show(f"Ada's request '{name}' waits under Requests.")
    client.watch(ada, run, lambda _: None)

    view = client.find_run(ada, run)
    if view.status == "completed":
        show("  The run has completed, and Ada has her answer.")
    else:
        show(f"  Ada gets no answer. She reads: {printable(view.cause, _MAX_CAUSE_LENGTH)}")


def write_tables(home: Path) -> None:
    """Write a site's made-up tables. Some patients have two visits."""
    rng = Key.root(SITES.index(home.name)).generator()

    visits = ["mrn,age,cholesterol,smoker"]
    for patient in range(1, 1201):
        age = rng.integers(30, 85)
        smoker = rng.choice(("yes", "no"))
        for _ in range(2 if patient % 5 == 0 else 1):
            visits.append(f"{patient},{age},{rng.integers(150, 320)},{smoker}")
    (home / "hearts.csv").write_text("\n".join(visits) + "\n", encoding="utf-8")

    entries = ["mrn,age,carrier"]
    for patient in range(1, 61):
        entries.append(f"{patient},{rng.integers(20, 70)},{rng.choice(('no', 'yes'))}")
    (home / "registry.csv").write_text("\n".join(entries) + "\n", encoding="utf-8")


def start_federation(children: contextlib.ExitStack, folder: Path) -> Credentials:
    """Start the hub and the nodes, of which only north asks its owner, and return the submitter's credentials."""
    for site in SITES:
        home = folder / site
        home.mkdir(mode=0o700, parents=True)
        write_tables(home)
        if site == "north":
            settings = NODE_SETTINGS.format(approval="manual", registry_person="mrn")
        else:  # These sites do not hide the column, so the second query waits for north alone.
            settings = NODE_SETTINGS.format(approval="automatic", registry_person="")
        (home / daemon.NODE_FILE).write_text(settings, encoding="utf-8")

    federation = LocalFederation(children, folder)
    federation.start("hearts", dict.fromkeys(SITES, ()))
    return federation.join_submitter()


def start_console(children: contextlib.ExitStack, home: Path) -> str:
    """Start a home's console, and return its login link."""
    log_folder = Path(tempfile.mkdtemp(dir=home.parent))
    console = start(children, log_folder, "console", "--home", str(home), "--listen", "127.0.0.1:0")
    return wait_for_line(console, "open ").split()[-1]


def submit(ada: Credentials, home: Path, query: str, name: str, data: str) -> str:
    """Submit a query, wait until the node in ``home`` has reviewed its data or the run has ended, and return its ID."""
    run = client.ask(ada, api.Submit(query + SECURE_SUM, name, data), api.Submitted).run
    wait_for_request(ada, home, run)
    return run
