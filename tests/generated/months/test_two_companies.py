"""A bank, which runs the hub, and a partner: from the bank's file and a header row to a week of scores on new nodes."""

import contextlib
import json
import os
import signal

import numpy as np
import pandas as pd
import pytest
from sklearn.metrics import roc_auc_score

from hansa.deployment import predict
from hansa.errors import HansaError
from tests.deployment.faults.process_cluster import free_port
from tests.generated.months.commands import hansa
from tests.generated.protocols.cluster import Machine, until
from tests.generated.usefulness.new_nodes import NewNodes

pytestmark = [pytest.mark.slow, pytest.mark.essential, pytest.mark.filterwarnings("ignore::UserWarning")]

BANK = ["customer", "income", "defaulted"]
TELECOM = ["customer", "reminders", "tariff", "account"]
SITES = ("bank", "telecom")


def draw(first, size):
    rng = np.random.default_rng(first)
    people = pd.DataFrame({"customer": [f"C{number}" for number in range(first, first + size)]})
    people["income"] = rng.normal(size=size).round(2)
    people["reminders"] = rng.integers(0, 6, size)
    people["tariff"] = rng.choice(["basic", "plus"], size)
    people["account"] = [f"A{number}" for number in rng.integers(10**9, size=size)]  # the bank has not heard of it

    risk = people.reminders - people.income + (people.tariff == "basic") - 4.5
    return people.assign(defaulted=np.where(risk + rng.logistic(size=size) > 0, "yes", "no"))


class Companies(NewNodes):
    """Each company has a folder with its own file. The bank's analyst is the hub's operator."""

    def export(self, site, table):
        file = self.folder / f"{site}-files" / "rows.csv"
        file.parent.mkdir(exist_ok=True)
        table.to_csv(file.with_suffix(".new"), columns=BANK if site == "bank" else TELECOM, index=False)
        file.with_suffix(".new").replace(file)
        return file

    def start(self, tables):
        (self.folder / "kills").mkdir()
        options = ("--federation", "lending", "--operator", "ada", "--listen", f"127.0.0.1:{free_port()}")
        self.machines["hub"] = Machine(self.folder, "hub", "hub", *options)
        self.machines["hub"].wait_until_ready()

        self.hansa("hub", "invite", *SITES)
        for site in SITES:
            binding = f"rows={self.export(site, tables[site])}"
            options = ("--join", self.folder / f"{site}.invitation", "--data", binding, "--allow", "ada")
            self.machines[site] = Machine(self.folder, site, "node", *options)
        self.wait_until_ready()

    def run(self, *words):
        """Run a command of the analyst, and approve its run once at each site. Return the run and the partner's review."""
        output = self.folder / "output.txt"
        process = self.spawn(output, "hub", *words)
        try:
            until(lambda: "run " in output.read_text() or process.poll() is not None, "the run is submitted")
            assert "run " in output.read_text(), output.read_text()
            run = output.read_text().split("run ")[1].split()[0]

            def read_review():
                assert process.poll() is None, output.read_text()
                is_pending = all(run in self.hansa(site, "pending", "--json")[0] for site in SITES)
                review = self.hansa("telecom", "pending", run)[1] if is_pending else ""
                return "Data version" in review and review

            review = until(read_review, "both nodes have read their tables")
            for site in SITES:
                self.hansa(site, "approve", run)
            assert process.wait(600) == 0, output.read_text()
        finally:
            process.kill()
        return run, " ".join(review.split())

    def restart(self, name):
        machine = self.machines[name]
        kills = machine.kills
        os.kill(machine.process.pid, signal.SIGKILL)
        until(lambda: machine.kills > kills, f"{name} has restarted")
        machine.wait_until_ready()

    def ask(self, customers):
        """Return the service's answer, once a restarted machine is back."""

        def attempt():
            with contextlib.suppress(HansaError):
                answer = predict(self.folder / "bank", "defaulted", customers)
                return None if answer.problem else [answer]

        return until(attempt, "the service answers")[0]

    def score_batch(self):
        run, _ = self.run("predict", "defaulted", "--data", "rows")
        self.hansa("bank", "fetch", run, "--out", self.folder / run)
        return pd.read_csv(self.folder / run / "result-guest.csv").drop_duplicates("id", keep=False).set_index("id")


def test_from_one_file_to_a_week_of_scores(tmp_path):
    people = draw(0, 500)
    loans = pd.concat([people[:450], people[:60].assign(income=lambda table: table.income + 0.1)])
    companies = Companies(tmp_path)
    with contextlib.chdir(tmp_path), contextlib.ExitStack() as stack:
        stack.callback(companies.stop)
        companies.start({"bank": loans, "telecom": people[20:]})

        loans.to_csv("bank.csv", columns=BANK, index=False)
        (tmp_path / "telecom.csv").write_text("customer,reminders,tariff\n")
        assert "without a dealer" in hansa("init", "--data", "bank.csv", "telecom.csv", "--target", "defaulted")

        _, review = companies.run("submit", "plan.toml", "--data", "rows", "--watch")
        assert "how many rows the guest has" in review

        service, review = companies.run("predict", "defaulted", "--serve")
        assert "90 days, for up to 10,000 rows a day" in review
        assert "reminders, tariff" in review and "account" not in review

        for day, restarted in enumerate([None, "telecom", "bank", "hub"]):
            newcomers = draw(1000 * (day + 1), 40)
            people = pd.concat([people.assign(reminders=(people.reminders + (day > 0)) % 6), newcomers])
            loans = pd.concat([loans, newcomers])
            companies.export("telecom", people[20:])
            companies.export("bank", loans)
            if restarted:
                companies.restart(restarted)

            customers = [*newcomers.customer, "C100", "C101"]
            answer = companies.ask(customers)
            batch = companies.score_batch()
            np.testing.assert_allclose(answer.values.array, batch.prediction_yes[customers], rtol=1e-12)
            np.testing.assert_allclose(answer.points.array, batch.points[customers], rtol=1e-12)
            if not day:
                assert roc_auc_score(people.set_index("customer").defaulted[batch.index], batch.prediction_yes) > 0.8

        assert "several rows" in predict(tmp_path / "bank", "defaulted", ["C30"]).problem
        (view,) = (view for view in json.loads(companies.hansa("hub", "runs", "--json")[0]) if view["run"] == service)
        assert view["status"] == "running"
