"""A fleet's federation in real processes on loopback: a hub, the helper ``university``, and gateways::

    with federation(tmp_path, gateways=2, tls=True) as fed:     # tls puts nginx in front, with round-robin
        run = fed.submit(plan_file)                             # as the submitter ada, with the helper named
        device = fed.make_device("phone-1", "keyboards", examples=lambda interface: (x, y))
        report(device, run, round=1)
        fed.wait_until_closed(run, round=1)                     # before devices check in for the next one
        fed.wait(run)                                           # asserts that it completes
        folder = fed.fetch(run)

Any other client needs ``fed.url``, ``fed.ca_file``, ``fed.federation_key``, ``fed.helper_key`` and ``fed.issue_token`` or
``fed.token_secret_file``. ``fed.hansa(MEMBER, ...)`` runs a command in a member's home. A machine in ``fed.machines`` that
gets SIGKILL is restarted, as by a service manager.
"""

import contextlib
import http.client
import json
import re
import secrets
import sqlite3
import tomllib

import hansa as hs
from bench.deployment.ingress import issue_certificate, run_nginx
from hansa import plan as plans
from hansa.deployment.machine.settings import template_gateway
from hansa.deployment.store import TERMINAL
from hansa.device.backoff import Backoff
from hansa.device.policy import Policy
from hansa.device.sdk import Device
from hansa.fleet.gateway.tokens import issue_token
from hansa.fleet.intake.folder import DATABASE, FOLDER
from hansa.fleet.protocols.messages import MaskedSum
from tests.deployment.faults.process_cluster import free_port
from tests.generated.protocols.cluster import PATIENCE, ROOT, Cluster, Machine, until

HELPER = "university"
SUBMITTER = "ada"
HELPER_POLICY = {
    "approval": "automatic",
    "submitters": [SUBMITTER],
    "data": ["*"],
    "protocols": ["fleet", "fleet_statistics"],
    "learners": ["*"],
    "allowed_models": ["sha256:*"],
    "published_constructions_only": False,
}
ANY_TASK = Policy(max_epsilon=1e12, max_delta=1.0, min_reports=2, allow_no_privacy=True, allow_single_operator=True)
"""The policy of an app that joins the small runs of a test."""


class FleetFederation(Cluster):
    """The running federation that :func:`federation` yields. Each member has a home of its name in ``folder``.

    Attributes:
        url: where devices connect: nginx, or else the first gateway.
        ca_file: the CA of nginx's certificate, which is for ``localhost``; None without nginx.
        gateway_urls: each gateway's own URL, by name.
        federation_key, helper_key: the keys that an app ships, in hex.
        token_secret, token_secret_file: the secret of admission tokens.
    """

    def __init__(self, folder, n_gateways):
        super().__init__(folder)
        self.gateway_urls = {f"gateway-{i + 1}": f"http://127.0.0.1:{free_port()}" for i in range(n_gateways)}
        self.url = self.gateway_urls["gateway-1"]
        self.ca_file = None
        self.federation_key = ""
        self.helper_key = ""
        self.token_secret = secrets.token_hex(32).encode()
        self.token_secret_file = folder / "token-secret"
        self.observations = folder / "kills"  # the folder of observed_machine.py

    def start(self, hub_settings, gateway_settings):
        self.observations.mkdir(parents=True)
        self.token_secret_file.touch(mode=0o600)
        self.token_secret_file.write_bytes(self.token_secret)

        (self.folder / "hub").mkdir(mode=0o700)
        settings = {"listen": f"127.0.0.1:{free_port()}", **hub_settings}
        settings["limits"] = {"join_timeout": PATIENCE, **hub_settings.get("limits", {})}
        (self.folder / "hub" / "hub.toml").write_text(plans.to_toml(settings))
        self._start_machine("hub", "hub", "--federation", "fleet")
        self.machines["hub"].wait_until_ready()

        for name, kind in (dict.fromkeys([HELPER, *self.gateway_urls], "node") | {SUBMITTER: "submitter"}).items():
            self.hansa("hub", "invite", name, "--kind", kind, "--out", self.folder / f"{name}.token")
            self.hansa(name, "join", self.folder / f"{name}.token")

        self.set_helper_policy()
        self._start_machine(HELPER, "node")
        for name, url in self.gateway_urls.items():
            settings = tomllib.loads(template_gateway())
            settings["gateway"] |= {
                "listen": url.removeprefix("http://"),
                "token_secret_file": str(self.token_secret_file),
                "requests_per_minute": 100_000,  # a test's devices poll
                **gateway_settings,
            }
            (self.folder / name / "node.toml").write_text(plans.to_toml(settings))
            self._start_machine(name, "gateway")

        self.federation_key = self.hansa("hub", "fleet", "key")[0].strip()
        self.helper_key = self.hansa(HELPER, "fleet", "key")[0].strip()
        self.wait_until_ready()

    def _start_machine(self, name, *arguments):
        self.machines[name] = Machine(self.folder, name, *arguments, module="tests.fleet.observed_machine")

    def set_helper_policy(self, **changes):
        """Write the helper's policy: :data:`HELPER_POLICY` with these changes. It applies from the next offer on."""
        settings = {"policy": HELPER_POLICY | changes, "limits": {"max_concurrent_runs": 4}}
        (self.folder / HELPER / "node.toml").write_text(plans.to_toml(settings))

    def submit(self, plan_file, *options):
        """Run ``hansa submit`` with the helper named, and return the run's ID."""
        helper = f'deployment.roles.helper.nodes=["{HELPER}"]'
        output, _ = self.hansa(SUBMITTER, "submit", plan_file, "--set", helper, *options)
        return output.strip()

    def connect(self):
        """Return the submitter's :class:`hansa.remote.Federation`."""
        return hs.connect(self.folder / SUBMITTER)

    def view(self, run):
        """Return what ``hansa runs --json`` says of a run."""
        output, _ = self.hansa(SUBMITTER, "runs", "--all", "--json")
        return next(view for view in json.loads(output) if view["run"] == run)

    def wait(self, run, status="completed"):
        """Wait until a run ends, check how it has ended, and return its view."""
        until(lambda: self.view(run)["status"] in TERMINAL, f"run {run} ends")
        view = self.view(run)
        assert view["status"] == status, view
        return view

    def list_sent(self, run, kind):
        """Return the party, round and digest of each message of a class that a run's programs have sent so far."""
        log = self.observations / "sent.jsonl"
        *lines, _ = log.read_text().split("\n") if log.exists() else [""]  # the last line may be incomplete
        return [message for message in map(json.loads, lines) if (message["run"], message["tag"]) == (run, kind.tag)]

    def wait_until_closed(self, run, round):
        """Wait until the running gateways have closed a round. Before that, a device could still get its task."""
        gateways = {name for name in self.gateway_urls if self.machines[name].may_restart.is_set()}

        def have_closed():
            closed = {sent["party"] for sent in self.list_sent(run, MaskedSum) if sent["round"] == round}

            # The server does not wait for a gateway without reports, so the run may end before that one sends its sum.
            logs = [(self.folder / f"{name}.log").read_text() for name in gateways - closed]
            return all(f"run ended run={run}" in log for log in logs)

        until(have_closed, f"round {round} is closed")
        for gateway in gateways:
            self._wait_for_http_server(gateway)

    def wait_for_release(self, run):
        """Wait until a run has completed, and the gateways' HTTP servers, which poll, have seen any model it has released."""
        self.wait(run)
        for gateway in self.gateway_urls:
            self._wait_for_http_server(gateway)

    def _wait_for_http_server(self, gateway):
        """Wait until a gateway's HTTP server has read its database again, which it does whenever it stores a count."""
        database = self.folder / gateway / FOLDER / DATABASE
        address = self.gateway_urls[gateway].removeprefix("http://")

        def read_count():
            with contextlib.closing(sqlite3.connect(database, timeout=PATIENCE)) as connection:
                query = "SELECT total(value) FROM counters WHERE population = '' AND name = 'check_in:invalid_token'"
                return connection.execute(query).fetchone()[0]

        def is_counted():
            if read_count() > earlier_count or not self.machines[gateway].may_restart.is_set():
                return True

            connection = http.client.HTTPConnection(address, timeout=PATIENCE)
            with (
                contextlib.closing(connection),
                contextlib.suppress(OSError, http.client.HTTPException),
            ):  # it may restart
                connection.request("POST", "/v1/populations/nobody/check-in")
                connection.getresponse().read()
            return False

        earlier_count = read_count()
        until(is_counted, f"the HTTP server of {gateway} reads its database")

    def stop_runs(self):
        """Stop the runs that a failed test has left, whose tasks the next test's devices would get."""
        for job in self.connect().jobs():
            if job.view.status not in TERMINAL:
                job.stop()

        until(lambda: not self.count_open_rounds(), "the gateways close the rounds of the ended runs")

    def count_open_rounds(self):
        """Return the number of rounds that are open at the running gateways."""
        count = 0
        for gateway in self.gateway_urls:
            if self.machines[gateway].may_restart.is_set():
                database = self.folder / gateway / FOLDER / DATABASE
                with contextlib.closing(sqlite3.connect(database, timeout=PATIENCE)) as connection:
                    count += connection.execute("SELECT count(*) FROM rounds WHERE closed IS NULL").fetchone()[0]
        return count

    def fetch(self, run):
        """Run ``hansa fetch``, and return the new folder."""
        folder = self.folder / "fetched" / f"{run}-{secrets.token_hex(2)}"
        self.hansa(SUBMITTER, "fetch", run, "--out", folder)
        return folder

    def issue_token(self, population, subject):
        """Return an admission token, as an app's backend would."""
        return issue_token(self.token_secret, population, subject, 3600.0)

    def make_device(self, name, population, **options):
        """Return a device of the Python SDK with a new state folder. ``options`` are those of ``Device``."""
        defaults = {
            "gateway": self.url,
            "federation_key": self.federation_key,
            "helper_key": self.helper_key,
            "token": lambda: self.issue_token(population, name),
            "state": self.folder / "devices" / f"{name}-{secrets.token_hex(4)}",
            "policy": ANY_TASK,
            "ca_file": self.ca_file,
            "backoff": Backoff(attempts=20, first_seconds=0.05),  # long enough for a gateway's restart
        }
        return Device(population=population, **(defaults | options))


def report(device, run, round):
    """Let a device check in until it has delivered its report for a round, and return the outcome."""

    def check_in():
        outcome = device.run_once()
        return outcome if outcome.kind not in ("waiting", "failed") else None

    outcome = until(check_in, f"a device reports in round {round}")
    assert (outcome.kind, outcome.run, outcome.round) == ("reported", run, round), outcome
    return outcome


@contextlib.contextmanager
def _load_balancer(fed):
    """Run nginx in front of the gateways, with the packaged configuration."""
    folder = fed.folder / "nginx"
    folder.mkdir()
    port = free_port()
    ca_file, server_file = issue_certificate(folder, "devices", "localhost")

    packaged = (ROOT / "packaging" / "gateways.nginx.conf").read_text()
    server = packaged[packaged.index("proxy_cache_path") : packaged.rindex("}")]
    upstreams = "".join(f"    server {url.removeprefix('http://')};\n" for url in fed.gateway_urls.values())
    edits = {
        r"( +server gateway-.*;\n)+": upstreams,
        r"listen 7443": f"listen 127.0.0.1:{port}",
        r"/run/secrets/devices\.\w+": str(server_file),
        r"/var/cache/nginx/hansa": str(folder / "cache"),
        r"rate=\d+r/s": "rate=100000r/s",  # all devices of a test share one address
    }
    for pattern, replacement in edits.items():
        server, count = re.subn(pattern, replacement, server)
        assert count, pattern

    with run_nginx(folder, port, server):
        fed.url = f"https://localhost:{port}"
        fed.ca_file = ca_file
        yield


@contextlib.contextmanager
def federation(folder, *, gateways=1, tls=False, hub_settings=None, gateway_settings=None):
    """Run a federation for the duration of the context.

    Args:
        folder: an empty directory.
        gateways: their number. They are named ``gateway-1``, ``gateway-2`` and so on.
        tls: whether nginx terminates TLS in front of them. It raises ``bench.figure.Unavailable`` if it is not installed.
        hub_settings: tables of ``hub.toml``, such as ``{"data": {POPULATION: {"source": ...}}}`` for a test set.
        gateway_settings: settings of ``[gateway]``, such as ``{"allowed_origins": ["*"]}``.
    """
    fed = FleetFederation(folder, gateways)
    with contextlib.ExitStack() as stack:
        stack.callback(fed.stop)
        fed.start(hub_settings or {}, gateway_settings or {})
        if tls:
            stack.enter_context(_load_balancer(fed))
        yield fed
