"""The recipes of ``docs/deploy/`` lead to a completed run. Their files and commands are read from the pages.

Other tests take the remaining recipes that far:

- both tutorials: ``test_operate.py`` and ``test_examples.py``;
- Compose and Helm: ``tests/packaging/test_start.py``;
- a new hub behind an ingress: ``tests/deployment/transport/test_ingress.py``;
- the restore of a hub on SQLite: ``tests/cli/test_backup.py``;
- a crashed leader, and S3: ``tests/deployment/hub/test_failover.py``;
- releases, approvers, named peers, data versions, notifications and traces: their tests in ``tests/deployment/``.
"""

import asyncio
import contextlib
import csv
import http.client
import io
import json
import os
import re
import shlex
import shutil
import sqlite3
import stat
import sys
import threading
import tomllib
from pathlib import Path
from unittest import mock

import numpy as np
import pytest

pytest.importorskip("grpc", reason="needs the extra 'site'")

import tomlkit
from prometheus_client.parser import text_string_to_metric_families

from bench.deployment.ingress import NGINX, nginx, run_nginx
from docs.tools.replay.process import Process, wait_until
from hansa.cli import main
from tests.deployment.conftest import postgresql  # noqa: F401
from tests.deployment.faults.process_cluster import free_port
from tests.deployment.transport.intermediaries import ConnectProxy, make_server_context
from tests.docs.pages import DOCS
from tests.offline import OFFLINE_ENVIRONMENT

pytestmark = pytest.mark.slow
needs_nginx = pytest.mark.skipif(NGINX is None, reason="needs nginx")

SITES = ("north", "south", "west")
ROWS = 200


def read_block(place, language, replacements=None):
    """Return the first block of a language below a heading, with local values in place of the page's examples.

    Args:
        place: the page and its heading, as in ``"network.md: On Kubernetes"``.
    """
    page, heading = place.split(": ")
    _, section = (DOCS / "deploy" / page).read_text(encoding="utf-8").split(f"# {heading}\n")
    block = re.search(rf"^```{language}\b[^\n]*\n(.*?)^```$", section, re.MULTILINE | re.DOTALL)[1]

    for example, local in (replacements or {}).items():
        assert example in block, f"{place} no longer has {example}"
        block = block.replace(example, str(local))

    assert ".example.org" not in block, "a test must stay on loopback"
    return block


TRAINING = read_block("first-federation.md: 5. Submit a plan and approve it", "toml", {"rounds = 15": "rounds = 3"})
PRIVATE_TRAINING = f"{TRAINING}\n[privacy]\nepsilon = 1.0\n"
QUERY = """
name = "hearts"

[protocol]
name = "analysis"
query = { name = "statistics", columns = ["age"] }

[[aggregation]]
name = "secure_sum"
"""


def make_patients(seed):
    """Return the rows of a table in which age and blood pressure predict the disease."""
    rng = np.random.default_rng(seed)
    is_ill = rng.integers(0, 2, ROWS)
    ages = rng.integers(35, 60, ROWS) + 15 * is_ill
    pressures = rng.integers(100, 150, ROWS) + 20 * is_ill
    return [
        {"age": int(age), "pressure": int(pressure), "disease": "yes" if ill else "no"}
        for age, pressure, ill in zip(ages, pressures, is_ill, strict=True)
    ]


def write_table(path, rows):
    with path.open("w", newline="") as file:
        writer = csv.DictWriter(file, list(rows[0]))
        writer.writeheader()
        writer.writerows(rows)


def read_table(path):
    with path.open(newline="") as file:
        return list(csv.DictReader(file))


def merge(settings, additions):
    """Return settings with the lines that a page says to add or change."""
    merged = dict(settings)
    for name, value in additions.items():
        merged[name] = merge(settings.get(name, {}), value) if isinstance(value, dict) else value
    return merged


class Federation:
    """A hub, nodes and the submitter Ada. Each machine is a folder.

    The hub and the nodes are processes. Other commands run in the test's process, because their imports would take longer
    than the runs.
    """

    def __init__(self, root):
        self.root = root
        self.port = free_port()
        self.daemons = {}
        self._processes = []
        (root / "hub").mkdir()

    def home(self, machine):
        return self.root / machine / ".hansa"

    def settings_file(self, machine):
        return self.home(machine) / ("hub.toml" if machine == "hub" else "node.toml")

    def launch(self, machine, command):
        """Start a hub or a node."""
        log = self.root / f"daemon_{len(self._processes)}.log"
        process = Process(command.strip(), self.root / machine, self._make_environment(machine), log)
        self._processes.append(process)
        return process

    def try_call(self, machine, command):
        """Run a ``hansa`` command to its end, and return whether it has succeeded, and its output."""
        _, *arguments = shlex.split(command.replace("~/", f"{self.root / machine}/"), comments=True)
        output, errors = io.StringIO(), io.StringIO()
        with (
            mock.patch.dict(os.environ, self._make_environment(machine), clear=True),
            contextlib.chdir(self.root / machine),
            contextlib.redirect_stdout(output),
            contextlib.redirect_stderr(errors),
            pytest.raises(SystemExit) as end,
        ):
            main(arguments)
        return not end.value.code, output.getvalue() + errors.getvalue()

    def call(self, machine, command, *, fails=False):
        has_succeeded, output = self.try_call(machine, command)
        assert has_succeeded != fails, output
        return output

    def read_json(self, machine, command):
        """Return the JSON that a command prints, without its remarks on standard error."""
        value, _ = json.JSONDecoder().raw_decode(self.call(machine, f"{command} --json"))
        return value

    def _make_environment(self, machine):
        inherited = {name: os.environ[name] for name in ("PYTHONPATH", "TMPDIR") if name in os.environ}
        shell = {
            "HOME": str(self.root / machine),
            "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
            "LC_ALL": "C.UTF-8",
            "COLUMNS": "200",
            "PYTHONUNBUFFERED": "1",
        }
        return OFFLINE_ENVIRONMENT | inherited | shell

    def start_hub(self, command="hansa hub"):
        self.daemons["hub"] = self.launch("hub", command)
        self.daemons["hub"].wait_for("listens at")

    def start_nodes(self, *sites, command="hansa node"):
        """Start nodes, with each site's name in place of ``NAME`` in the command."""
        for site in sites:
            self.daemons[site] = self.launch(site, command.replace("NAME", site))
        for site in sites:
            self.daemons[site].wait_for("is connected to the hub")

    def stop(self, *machines):
        for machine in machines:
            self.daemons.pop(machine).stop()

    def invite(self, *members):
        """Invite members, and give each its invitation and a table."""
        for member in members:
            name = member.rpartition("/")[2]
            (self.root / name).mkdir(exist_ok=True)
            write_table(self.root / name / "hearts.csv", make_patients(list(name.encode())))

            file = self.root / name / f"{name}.invitation"
            file.unlink(missing_ok=True)
            self.call("hub", f"hansa invite {member} --out {file}")

    def join(self, *sites):
        command = read_block("policy.md: Offer a table", "sh", {"north": "NAME"})
        self.start_nodes(*sites, command=command)

    def save_settings(self, machine, text):
        """Replace a machine's settings, and wait until it has applied them if it is running."""
        file = self.settings_file(machine)
        if file.read_text() == text:
            return

        daemon = self.daemons.get(machine)
        earlier_lines = len(daemon.read()) if daemon else 0
        draft = file.with_suffix(".new")
        draft.write_text(text)
        draft.replace(file)
        if daemon:
            daemon.wait_for("reloaded", after=earlier_lines)

    def add_settings(self, machine, *blocks):
        settings = tomllib.loads(self.settings_file(machine).read_text())
        for block in blocks:
            settings = merge(settings, tomllib.loads(block))
        self.save_settings(machine, tomlkit.dumps(settings))

    def submit(self, plan, sites, data="hearts"):
        """Submit a plan as Ada, and return the run's ID."""
        (self.root / "ada" / "plan.toml").write_text(plan)
        return self.read_json("ada", f"hansa submit plan.toml --data {data} --parties {','.join(sites)}")["run"]

    def approve(self, run, site):
        def is_approved():
            if self.try_call(site, f"hansa approve {run}")[0]:
                return True

            (row,) = (row for row in self.read_json("ada", "hansa runs") if row["run"] == run)
            assert row["status"] != "failed", row
            return False

        wait_until(is_approved)

    def complete_run(self, plan=TRAINING, sites=SITES, data="hearts", *, needs_approval=True):
        """Submit a plan, approve it at each site, and return the folder of the completed run."""
        run = self.submit(plan, sites, data)
        if needs_approval:
            for site in sites:
                self.approve(run, site)
        assert f"Started with {len(sites)} sites" in self.call("ada", f"hansa watch {run}")

        self.call("ada", f"hansa fetch {run} --out {run}")
        folder = self.root / "ada" / run
        assert json.loads((folder / "status.json").read_text())["status"] == "completed"
        return folder

    def close(self):
        """End all processes, the latest first, so that nodes leave before their hub."""
        for process in reversed(self._processes):
            process.stop()


@contextlib.contextmanager
def open_federation(root, sites):
    with contextlib.closing(Federation(root)) as federation:
        federation.start_hub(f"hansa hub --federation hearts --operator grace --listen 127.0.0.1:{federation.port}")
        federation.invite(*sites, "submitter/ada")
        federation.join(*sites)
        federation.call("ada", "hansa join ada.invitation")
        yield federation


@pytest.fixture(scope="module")
def shared_federation(tmp_path_factory):
    with open_federation(tmp_path_factory.mktemp("recipes"), SITES) as federation:
        yield federation


@pytest.fixture
def federation(shared_federation):
    """The shared federation, whose machines get their settings back after the test."""
    settings = {machine: shared_federation.settings_file(machine).read_text() for machine in ("hub", *SITES)}
    yield shared_federation
    for machine, text in settings.items():
        shared_federation.save_settings(machine, text)


@contextlib.contextmanager
def serving(proxy):
    """Run a proxy on a thread of its own."""
    loop = asyncio.new_event_loop()
    stack = contextlib.AsyncExitStack()
    loop.run_until_complete(stack.enter_async_context(proxy.running()))
    thread = threading.Thread(target=loop.run_forever)
    thread.start()

    try:
        yield
    finally:
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.run_until_complete(stack.aclose())
        loop.close()


def complete_run_behind_proxy(federation, site, proxy, further_settings=""):
    """Write a site's ``node.toml`` by hand, join through the proxy, and check that the run passes through it."""
    place = "network.md: Connect a node through a proxy"
    home = federation.home(site)
    home.mkdir(mode=0o755)
    settings = read_block(place, "toml", {"proxy.hospital.example:3128": proxy.address})
    (home / "node.toml").write_text(settings + further_settings)

    federation.start_nodes(site, command=read_block(place, "sh", {"clinic": "NAME"}))
    assert stat.S_IMODE(home.stat().st_mode) == 0o700
    federation.call(site, "hansa doctor")

    bytes_before = sum(len(transcript) for _, transcript in proxy.transcripts)
    federation.complete_run(sites=("north", site))
    assert sum(len(transcript) for _, transcript in proxy.transcripts) > bytes_before + 10_000
    federation.stop(site)


@pytest.mark.essential
def test_node_joins_through_a_proxy(federation):
    proxy = ConnectProxy(login="hansa:secret")
    federation.invite("clinic")

    with serving(proxy):
        complete_run_behind_proxy(federation, "clinic", proxy)
    assert set(proxy.targets) == {f"127.0.0.1:{federation.port}"}


@needs_nginx
def test_node_joins_through_an_inspecting_proxy_and_an_added_ingress(federation, tmp_path):
    port, tunnel_port = free_port(), free_port()
    host = {"hansa.example.org": f"localhost:{port}"}
    proxy_ca, inspection = make_server_context(tmp_path, "inspection", "localhost")
    proxy = ConnectProxy(login="hansa:secret", inspection=inspection)
    node_settings = read_block(
        "network.md: If the proxy inspects TLS", "toml", {**host, "/etc/ssl/hospital-ca.pem": proxy_ca}
    )

    # The invitation is older than the ingress, so only the node's own settings have that address.
    federation.invite("lab")
    ingress = tomllib.loads(
        read_block("network.md: Put a hub behind an ingress", "toml", {**host, "7480": tunnel_port})
    )
    ingress["extra_addresses"] = [ingress.pop("address")]
    hub_settings = federation.settings_file("hub").read_text()
    federation.stop("hub")
    federation.add_settings("hub", tomlkit.dumps(ingress))
    federation.start_hub()

    try:
        with nginx(tmp_path, port, tunnel_port), serving(proxy):
            complete_run_behind_proxy(federation, "lab", proxy, node_settings)
    finally:
        federation.stop("hub")
        federation.save_settings("hub", hub_settings)
        federation.start_hub()

    assert set(proxy.targets) == {f"localhost:{port}"}


def set_policy(federation, *blocks):
    """Give each site the guide's complete file, with the lines of further examples."""
    settings = tomllib.loads(read_block("policy.md: Allow one study", "toml"))
    for block in blocks:
        settings = merge(settings, tomllib.loads(block))

    # The guide's paths are relative to the home.
    for site in SITES:
        shutil.copy(federation.root / site / "hearts.csv", federation.home(site))
        federation.save_settings(site, tomlkit.dumps(settings))


def write_registries(federation):
    for seed, site in enumerate(SITES):
        rows = [(row["age"], row["pressure"] % 2, row["disease"]) for row in make_patients(seed)]
        with contextlib.closing(sqlite3.connect(federation.home(site) / "registry.db")) as database, database:
            database.execute("DROP TABLE IF EXISTS patients")
            database.execute("CREATE TABLE patients (age INTEGER, hiv_status INTEGER, died TEXT)")
            database.executemany("INSERT INTO patients VALUES (?, ?, ?)", rows)


def list_evaluated_parties(run):
    return {row["party"] for row in read_table(run / "parties.csv")}


def test_policy_for_one_study_allows_its_training_and_its_query(federation):
    set_policy(federation)

    federation.complete_run(QUERY)
    assert list_evaluated_parties(federation.complete_run()) == {"(all)"}


def test_training_shows_each_site_but_not_the_column_that_identifies_people(federation):
    for seed, site in enumerate(SITES):
        visits = [{**row, "mrn": number // 2} for number, row in enumerate(make_patients(seed))]
        write_table(federation.home(site) / "visits.csv", visits)
    person = read_block("policy.md: Counting people instead of rows", "toml", {"hearts.csv": "visits.csv"})
    set_policy(federation, person, read_block("policy.md: Output per site", "toml"))

    run = federation.complete_run()
    signature = (run / "features.json").read_text()
    assert "pressure" in signature and "mrn" not in signature
    assert list_evaluated_parties(run) >= set(SITES)


def test_rules_allow_an_approved_training_and_any_query_that_reads_no_hidden_column(federation):
    write_registries(federation)
    rules = read_block("policy.md: Rules per data set and submitter", "toml")
    set_policy(federation, read_block("policy.md: Hide a column", "toml"), rules)

    federation.complete_run()
    query = QUERY.replace("query =", "min_rows = 20\nquery =")
    federation.complete_run(query, data="registry", needs_approval=False)

    refused = federation.submit(query.replace('"age"', '"hiv_status"'), SITES, "registry")
    assert "cannot be used with this plan" in federation.call("ada", f"hansa watch {refused}", fails=True)


def test_hub_evaluates_on_its_test_set(federation):
    # The labels are inverted, so only this test set gives a good model a poor score.
    rows = [{**row, "disease": "no" if row["disease"] == "yes" else "yes"} for row in make_patients(99)]
    write_table(federation.home("hub") / "test.csv", rows)
    federation.add_settings("hub", read_block("hub.md: Evaluate on a central test set", "toml"))

    run = federation.complete_run(sites=SITES[:2])
    assert float(read_table(run / "metrics.csv")[-1]["test_accuracy"]) < 0.3


def test_restored_node_spends_its_budget_again_once_the_owner_has_confirmed_it(federation):
    set_policy(federation, read_block("policy.md: Set a budget for a data set", "toml"))
    federation.call("north", read_block("backups.md: Backup", "sh"))
    federation.complete_run(PRIVATE_TRAINING)

    federation.stop("north")
    shutil.rmtree(federation.home("north"))
    restore, doctor, start = read_block("backups.md: Restore a node", "sh").splitlines()
    federation.call("north", restore)
    shutil.copy(federation.root / "north" / "hearts.csv", federation.home("north"))
    federation.call("north", doctor)
    federation.start_nodes("north", command=start)

    refused = federation.submit(PRIVATE_TRAINING, SITES)
    assert "hansa budget confirm" in federation.call("ada", f"hansa watch {refused}", fails=True)

    for command in read_block("backups.md: Confirm the spent budget", "sh").splitlines():
        federation.call("north", command)
    federation.complete_run(PRIVATE_TRAINING)


def test_snapshot_of_a_home_works_again_after_a_backup_and_a_restore(federation):
    home, snapshot = federation.home("south"), federation.root / "snapshot"
    federation.stop("south")
    shutil.copytree(home, snapshot)
    federation.start_nodes("south")
    federation.complete_run(sites=SITES[:2])

    federation.stop("south")
    shutil.rmtree(home)
    snapshot.rename(home)
    stale_node = federation.launch("south", "hansa node")
    stale_node.wait_for("was rolled back to an older copy")
    stale_node.stop()

    federation.call("south", "hansa backup snapshot.tar")
    shutil.rmtree(home)
    federation.call("south", "hansa restore snapshot.tar")
    federation.start_nodes("south")
    federation.complete_run(sites=SITES[:2])

    # A restore also freezes the budgets that a later test sets.
    federation.call("south", "hansa budget confirm hearts")


def test_replaced_node_joins_secure_sums_once_its_pins_are_removed(federation):
    federation.complete_run()
    federation.stop(*SITES)
    shutil.rmtree(federation.home("west"))

    federation.call("hub", "hansa revoke west")
    federation.invite("west")
    federation.join("west")
    federation.call("west", "hansa budget confirm hearts")
    for site in ("north", "south"):
        file = federation.home(site) / "identity" / "pins.json"
        pins = json.loads(file.read_text())
        del pins["west"]
        file.write_text(json.dumps(pins))
    federation.start_nodes("north", "south")

    federation.complete_run()


def request(port, path, method="GET", body=None, **headers):
    """Return the response to a request on loopback and its text, or None and no text if nothing listens."""
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
        try:
            connection.request(method, path, body, headers)
        except ConnectionRefusedError:
            return None, ""
        response = connection.getresponse()
        return response, response.read().decode()


def wait_for_status(port, path, status, **headers):
    wait_until(lambda: getattr(request(port, path, **headers)[0], "status", None) == status)


def read_leader_gauge(port):
    families = {family.name: family for family in text_string_to_metric_families(request(port, "/metrics")[1])}
    return families["hansa_hub_leader"].samples[0].value


def log_in_to_console(federation, port):
    """Log in as Ada with her certificate, and return the page of runs."""
    url = f"http://127.0.0.1:{port}"
    wait_for_status(port, "/login", 200)
    command = read_block("console.md: Serve the console from the hub", "sh", {"https://hub.example.org": url})
    secret = re.search(r"#(\S+)", federation.call("ada", command))[1]

    response, _ = request(port, "/login", "POST", secret, Origin=url)
    assert response.status == 200
    return request(port, "/", Cookie=response.headers["set-cookie"].partition(";")[0])[1]


@needs_nginx
def test_hub_moves_to_postgresql_fails_over_and_is_restored(postgresql, tmp_path):  # noqa: F811
    import psycopg

    sites = SITES[:2]
    database = postgresql.fresh()
    standby_port, console_port, first_metrics, second_metrics = (free_port() for _ in range(4))

    with open_federation(tmp_path, sites) as federation, contextlib.ExitStack() as stack:
        first_hub, second_hub = f"127.0.0.1:{federation.port}", f"127.0.0.1:{standby_port}"
        store = tomllib.loads(read_block("high-availability.md: Set up PostgreSQL", "toml", {".example.org": ""}))
        store["store"]["url"] = database
        addresses = {
            "0.0.0.0:7400": first_hub,
            "hub-a.example.org:7400": first_hub,
            "hub-b.example.org:7400": second_hub,
        }
        console = {"9464": first_metrics, "https://hub.example.org": f"http://127.0.0.1:{console_port}"}

        federation.stop(*sites, "hub")
        federation.add_settings(
            "hub",
            tomlkit.dumps(store),
            read_block("high-availability.md: Hub failover", "toml", addresses),
            read_block("console.md: Serve the console from the hub", "toml", console),
        )
        federation.start_hub()

        # Both hubs share this machine, so the second needs ports of its own.
        ports = f"HANSA_HUB_LISTEN={second_hub} HANSA_METRICS_LISTEN=127.0.0.1:{second_metrics}"
        standby = federation.launch("hub", f"{ports} hansa hub")
        wait_for_status(second_metrics, "/readyz", 503)
        assert (read_leader_gauge(first_metrics), read_leader_gauge(second_metrics)) == (1, 0)

        # The members joined before there was a standby.
        for site in sites:
            federation.add_settings(site, f'hubs = ["{first_hub}", "{second_hub}"]')
        federation.start_nodes(*sites)
        known_hub = federation.home("ada") / "identity" / "hub.json"
        known_hub.write_text(json.dumps(json.loads(known_hub.read_text()) | {"addresses": [first_hub, second_hub]}))

        consoles = {
            "hub-a.example.org:9464": f"127.0.0.1:{first_metrics}",
            "hub-b.example.org:9464": f"127.0.0.1:{second_metrics}",
        }
        upstream = read_block("high-availability.md: Hub failover", "nginx", consoles)
        location = "location / { proxy_pass http://hansa_console; proxy_set_header Host $http_host; }"
        server = f"{upstream} server {{ listen 127.0.0.1:{console_port}; {location} }}"
        stack.enter_context(run_nginx(tmp_path, console_port, server))
        assert "hearts" in log_in_to_console(federation, console_port)

        federation.stop("hub")
        wait_for_status(second_metrics, "/readyz", 200)
        assert read_leader_gauge(second_metrics) == 1
        run = federation.complete_run(sites=sites).name
        assert run in log_in_to_console(federation, console_port)

        federation.call("hub", "hansa backup hub.tar")
        standby.stop()
        shutil.rmtree(federation.home("hub"))
        name = psycopg.conninfo.conninfo_to_dict(database)["dbname"]
        with psycopg.connect(postgresql.url("postgres"), autocommit=True) as connection:
            connection.execute(f"DROP DATABASE {name} WITH (FORCE)")
            connection.execute(f"CREATE DATABASE {name}")

        federation.call("hub", "hansa restore hub.tar")
        federation.start_hub()
        federation.complete_run(sites=sites)
        assert run in federation.call("ada", "hansa runs --json")
