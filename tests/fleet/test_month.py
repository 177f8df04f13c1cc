"""A month in the life of a shipped app, on a real hub, gateway and helper, with faulty clients and a bad network.

The servers have the manual's settings, and the SDK has its default limits. The month
has two trainings, a histogram, a rollback, and an app update whose other input shape needs a third training.
"""

import csv
import functools
import http.client
import itertools
import json
import re
import socket
import threading
from collections import Counter, defaultdict, deque
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

import numpy as np
import pytest

import hansa as hs
from hansa.deployment.machine.gateway_settings import GatewaySettings
from hansa.deployment.store import TERMINAL
from hansa.device import Uploading, report
from tests.fleet import travel_app as app
from tests.fleet.federation import HELPER, federation
from tests.fleet.phones import simulate
from tests.generated.protocols.cluster import ROOT, until

pytestmark = pytest.mark.slow

DAILY_USERS = 25
DAILY_INSTALLS = 20
FAULTS = {7: "garbled", 57: "scaled"} | dict.fromkeys(range(0, 100, 10), "cut") | {25: "unanswered", 75: "unanswered"}
"""What happens to each of a hundred reports."""
SCALE = -60
"""Three such reports would reverse a round's update, and the norm of the sum would not show it."""
DELTA = 1e-8


@dataclass
class Sent:
    """A report as the test has seen it leave a device, with the outcome of each attempt to upload it."""

    run: str
    round: int
    body: bytes
    fault: str | None
    outcomes: list[str] = field(default_factory=list)


class User:
    """One installation. Its state folder outlasts restarts and updates of the app."""

    def __init__(self, fed, number):
        self.number = number
        self.version = app.VERSION_1
        self.mislabels_bikes = True
        self.next_fault = None
        self.reports = []
        self.models = []  # the run and the accuracy of the model at each visit
        self._fed = fed
        self._fallback = None
        self.device = self._launch()

    def _launch(self, version=None, folder="state"):
        return self._fed.make_device(
            f"user-{self.number}",
            app.POPULATION,
            state=self._fed.folder / "users" / str(self.number) / folder,
            interface=version or self.version,
            examples=lambda _: self.get_trips(),
            measurements=lambda _: {"mode": [app.CLASSES[y] for y in self.get_trips().y]},
            on_event=self._record,
            policy=None,
            backoff=None,
        )

    def _record(self, event):
        if isinstance(event, Uploading):
            self.reports.append(Sent(event.run, event.round, event.body, self.next_fault))

    def get_trips(self):
        return app.draw_trips(self.number, mislabels_bikes=self.mislabels_bikes).as_seen_by(self.version)

    def update_app(self):
        """Install the second version, which predicts with the first one's model until it has its own."""
        self.version = app.VERSION_2
        self.device = self._launch()
        self._fallback = self._launch(app.VERSION_1, "fallback")

    def visit(self):
        """Open the app, which predicts and then checks in. Return the outcome."""
        model = self.device.latest_model() or (self._fallback and self._fallback.latest_model())
        self.models.append((model.run, measure_accuracy(model)) if model else (None, 0.0))

        outcome = self.device.run_once()
        if outcome.kind in ("reported", "rejected"):
            self.reports[-1].outcomes.append(outcome.code)
        if outcome.kind == "failed":
            self.device = self._launch()
        return outcome


class Faults:
    """Spoils reports and cuts connections below the SDK, for the user whom the calling thread serves."""

    def __init__(self, monkeypatch):
        self.current = threading.local()
        counter = itertools.count(1)
        encode_vector = report.encode_vector
        send = http.client.HTTPConnection.send

        def encode_faultily(*arguments):
            codes = encode_vector(*arguments)
            user = getattr(self.current, "user", None)
            if user is None:  # a simulation
                return codes

            # The client scales its vector before it makes the proof, so only the norm is wrong.
            user.next_fault = FAULTS.get(next(counter) % 100)
            return (codes.view(np.int32) * SCALE).view(np.uint32) if user.next_fault == "scaled" else codes

        def send_faultily(connection, data):
            user = getattr(self.current, "user", None)
            sent = user.reports[-1] if user and user.reports else None
            if sent is None or data != sent.body:
                return send(connection, data)

            if sent.fault == "garbled":
                return send(connection, swap_byte_order(data))
            if sent.fault not in ("cut", "unanswered") or sent.outcomes:
                return send(connection, data)

            # The app is killed, so only the stored report can save the participation.
            send(connection, data[: len(data) // 2] if sent.fault == "cut" else data)
            if sent.fault == "unanswered":
                connection.sock.recv(1, socket.MSG_PEEK)
            connection.close()
            sent.outcomes.append("interrupted")
            user.device.stop()
            raise ConnectionResetError

        monkeypatch.setattr(report, "encode_vector", encode_faultily)
        monkeypatch.setattr(http.client.HTTPConnection, "send", send_faultily)


def swap_byte_order(body):
    """Return a report whose first words are big-endian. Its seed still opens, so only the proof can show the fault."""
    start = report.SEALED_SEED_BYTES
    end = start + 4 * len(app.CLASSES)
    return body[:start] + np.frombuffer(body[start:end], "<u4").astype(">u4").tobytes() + body[end:]


def measure_accuracy(model):
    x = app.TEST_TRIPS.x[:, : model.interface.x.shape[0]]
    return float(np.mean(model.predict(x).argmax(axis=1) == app.TEST_TRIPS.y))


class Month:
    """The app's users. A day brings far fewer than a round needs, and takes only as long as their visits."""

    def __init__(self, fed, faults, pool):
        self.users = []
        self._fed = fed
        self._faults = faults
        self._pool = pool
        self._queue = deque()
        self._federation = fed.connect()
        self._probe = fed.make_device("probe", app.POPULATION)

    def pass_day(self):
        """Let some users install the app, and the day's users open it. Return whether any of them has reported."""
        for number in range(len(self.users), min(len(self.users) + DAILY_INSTALLS, app.N_USERS)):
            self.users.append(User(self._fed, number))
            self._queue.append(self.users[-1])

        visitors = [self._queue.popleft() for _ in range(min(DAILY_USERS, len(self._queue)))]
        outcomes = list(self._pool.map(self._visit, visitors))

        # Whoever has lost the connection is back on the next day.
        for user, outcome in zip(visitors, outcomes, strict=True):
            assert outcome.kind not in ("refused", "skipped") or outcome.code == "round_closed", outcome
            self._queue.insert(0 if outcome.kind == "failed" else len(self._queue), user)
        return any(outcome.kind == "reported" for outcome in outcomes)

    def let_everyone_visit(self):
        list(self._pool.map(self._visit, self.users))

    def _visit(self, user):
        self._faults.current.user = user
        return user.visit()

    def run(self, plan_file):
        """Submit a plan, have the helper's owner approve it, and let days pass until it completes. Return its ID."""
        run = self._fed.submit(plan_file)

        def has_ended():
            return self._federation.job(run).view.status in TERMINAL

        until(lambda: has_ended() or run in self._fed.hansa(HELPER, "pending", "--json")[0], "the helper is asked")
        assert not has_ended(), self._fed.view(run)
        self._fed.hansa(HELPER, "approve", run)

        while not has_ended():
            until(lambda: self.pass_day() or has_ended(), "a user reports")
        self._fed.wait(run)
        return run

    def train(self, plan_file):
        """Run a training until the hub serves its model, and return the run's ID.

        The hub compares models by the devices' accuracy, whose DP noise is secret and so differs in every run of this
        test. Now and then that noise makes a better model look worse, and the operator must release it by hand.
        """
        run = self.run(plan_file)

        models = json.loads(self._fed.hansa("hub", "fleet", "release", "--json")[0])
        (model,) = [model for model in models if model["run"] == run]
        if not model["is_current"]:
            assert model["held"] and model["score"]["metric"] == "accuracy", model
            self._fed.hansa("hub", "fleet", "release", run)

        self.wait_until_served(run)
        return run

    def wait_until_served(self, run):
        """Wait until the gateway has heard of the hub's release."""
        until(lambda: getattr(self._probe.latest_model(), "run", None) == run, f"the gateway serves {run}")


def use_manuals_helper_policy(fed):
    """A new node allows nothing, so the helper gets the settings that the manual tells its owner to write."""
    page = (ROOT / "docs" / "devices" / "fleets.md").read_text()
    settings = re.search(r'## Start the helper.*?```toml title="node.toml"\n(.*?)```', page, re.DOTALL)[1]
    (fed.folder / HELPER / "node.toml").write_text(settings)


def check_reports(users, fetched):
    """Check that the rounds hold the valid reports that were acknowledged, and no others."""
    by_round = defaultdict(list)
    for user in users:
        for sent in user.reports:
            by_round[sent.run, sent.round].append(sent)

    for (run, round), reports in by_round.items():
        (metrics,) = [record.metrics for record in fetched[run].records if record.round == round]
        faulty = Counter(sent.outcomes[-1] for sent in reports if sent.fault in ("garbled", "scaled"))
        valid = Counter(sent.outcomes[-1] for sent in reports if sent.fault not in ("garbled", "scaled"))

        # A report is "pending" if the helper is slow, and "late" if others have filled the round meanwhile.
        assert faulty.keys() <= {"invalid_proof", "pending", "late"}
        assert valid.keys() <= {"accepted", "duplicate", "pending", "late"}
        acknowledged = valid["accepted"] + valid["duplicate"]
        assert "sum_discarded" not in metrics
        assert acknowledged <= metrics["contributors"] <= acknowledged + valid["pending"]
        assert faulty["invalid_proof"] <= metrics.get("reports_rejected_invalid_proof", 0) <= faulty.total()

    counted = {
        sent.fault
        for reports in by_round.values()
        for sent in reports
        if len(sent.outcomes) > 1 and sent.outcomes[-1] != "late"
    }
    assert counted >= {"cut", "unanswered"}


def check_histogram(users, run, folder):
    reporters = [user for user in users if any(sent.run == run for sent in user.reports)]
    modes = np.concatenate([app.draw_trips(user.number, mislabels_bikes=True).y for user in reporters])
    with (folder / "result-server.csv").open() as file:
        rows = {row["bin"]: row for row in csv.DictReader(file)}

    for index, name in enumerate(app.CLASSES):
        assert abs(float(rows[name]["value"]) - np.mean(modes == index)) < 7 * float(rows[name]["standard_error"])


def check_ledgers(users, plan_files):
    """Compare each ledger with the reports that have left the device, and with Google's accountant.

    A device that joins a run is charged for all of its rounds, each of which is a Gaussian mechanism.
    """
    import dp_accounting

    events = {}
    for run, plan_file in plan_files.items():
        plan = hs.Plan.load(plan_file)
        *_, noise = hs.aggregation.stages(plan.aggregation)
        one_round = dp_accounting.GaussianDpEvent(noise.noise_multiplier)
        events[run] = dp_accounting.SelfComposedDpEvent(one_round, plan.protocol.planned_rounds)

    @functools.cache
    def compute_epsilon(runs):
        accountant = dp_accounting.pld.PLDAccountant(value_discretization_interval=1e-3)
        return accountant.compose(dp_accounting.ComposedDpEvent([events[run] for run in runs])).get_epsilon(DELTA)

    for user in users:
        rounds = defaultdict(list)
        for sent in user.reports:
            rounds[sent.run].append(sent.round)
        ledger = user.device.privacy_spent()

        recorded = {run: (entry.count, entry.last_round) for run, entry in ledger.runs.items()}
        assert recorded == {run: (len(set(joined)), max(joined)) for run, joined in rounds.items()}
        assert len(user.reports) == sum(entry.count for entry in ledger.runs.values())
        assert not ledger.unsent
        if rounds:
            assert (ledger.epsilon, ledger.delta) == (pytest.approx(compute_epsilon(tuple(rounds)), abs=0.005), DELTA)

    # The default budget has room for the whole month.
    assert any(len(user.device.privacy_spent().runs) == len(plan_files) for user in users)


def check_against_run_without_faults(user, plan_file):
    """Compare a user's model with that of the plan's simulation, in which every report is valid and arrives."""
    reference = simulate(plan_file)
    predictions = reference.predict(dict(zip(user.version.features, app.TEST_TRIPS.x.T, strict=False)))
    accuracy = np.mean(np.array(predictions) == np.array(app.CLASSES)[app.TEST_TRIPS.y])
    model = user.device.latest_model(offline=True)

    assert measure_accuracy(model) == pytest.approx(accuracy, abs=0.02)

    # The classes are so far apart that the noise changes hardly any prediction. The parameters show smaller damage, and
    # the noise on their difference has a standard deviation of about 0.02.
    np.testing.assert_allclose(model.parameters, reference.params.flat, atol=0.15)


def test_users_keep_their_accuracy_and_their_privacy_through_a_month_of_faults(tmp_path, monkeypatch):
    first_plan = app.write_training(tmp_path, "first", app.VERSION_1, mislabels_bikes=True)
    histogram_plan = app.write_histogram(tmp_path)
    second_plan = app.write_training(tmp_path, "second", app.VERSION_1)
    update_plan = app.write_training(tmp_path, "update", app.VERSION_2)

    default_rate = {"requests_per_minute": GatewaySettings.requests_per_minute}
    with federation(tmp_path / "fed", gateway_settings=default_rate) as fed, ThreadPoolExecutor(8) as pool:
        use_manuals_helper_policy(fed)
        month = Month(fed, Faults(monkeypatch), pool)
        users = month.users

        first = month.train(first_plan)
        histogram = month.run(histogram_plan)

        for user in users:
            user.mislabels_bikes = False
        second = month.train(second_plan)
        month.let_everyone_visit()
        check_against_run_without_faults(users[0], second_plan)

        visits_before_rollback = [len(user.models) for user in users]
        fed.hansa("hub", "fleet", "release", first)
        month.wait_until_served(first)
        month.let_everyone_visit()

        # A tenth of the users never update.
        for user in users:
            if user.number % 10:
                user.update_app()
        update = month.train(update_plan)
        month.let_everyone_visit()

        plan_files = {first: first_plan, histogram: histogram_plan, second: second_plan, update: update_plan}
        fetched = {run: hs.read_run(fed.fetch(run)) for run in plan_files}

    assert len(users) == app.N_USERS
    for user, rollback in zip(users, visits_before_rollback, strict=True):
        runs, accuracies = zip(*user.models, strict=True)
        falls = [visit for visit in range(1, len(runs)) if accuracies[visit] < accuracies[visit - 1]]
        assert falls == [rollback], user.models
        assert runs[rollback - 1 : rollback + 1] == (second, first)
        assert runs[-1] == (update if user.version is app.VERSION_2 else first)

    # Users with the same release have the same accuracy, so one of each version stands for all.
    assert len({user.models[-1] for user in users}) == 2
    check_against_run_without_faults(users[0], first_plan)
    check_against_run_without_faults(users[1], update_plan)

    check_reports(users, fetched)
    check_histogram(users, histogram, fetched[histogram].folder)
    check_ledgers(users, plan_files)
