"""Runs a shortest plan in a rehearsal or on new nodes, and scores its result against training alone."""

import contextlib
import io
import json
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import hansa as hs
from hansa.config.stability import find_evidence
from hansa.plan import DataSpec
from tests.generated.protocols.cluster import CommandFailed, until
from tests.generated.protocols.recipes import get_family
from tests.generated.usefulness import tasks
from tests.generated.usefulness.new_nodes import NewNodes, list_consents
from tests.generated.usefulness.plans import get_choices, list_sites, write_plan
from tests.generated.usefulness.tasks import GUEST, HOST, SITES

MARGIN = 0.02
"""By how much a model must beat training alone. It is about two standard errors of an accuracy on the new rows."""
SPLIT_MODELS = {"secureboost", "vertical_regression", "mpc_regression", "split_learning"}
PREDICTIONS = {"joint_prediction", "online_prediction"}
TABLES = {"psi", "information_value", "joint_correlation", "feature_selection", "analysis"}


@dataclass(frozen=True)
class Rehearsal:
    """A simulated run, whose folder holds every party's result."""

    nodes: NewNodes
    name: str
    consents: tuple

    def get_folder(self, member):
        return self.nodes.folder / "runs" / self.name

    def predict_jointly(self):
        plan = write_plan(self.nodes.folder, "joint_prediction", self.name)
        folder = self.nodes.folder / "runs" / f"{self.name}-applicants"
        self.nodes.hansa("", "simulate", plan, "--out", folder)
        return folder


@dataclass(frozen=True)
class NodeRun:
    """A run on the nodes, of which each member fetches its own result."""

    nodes: NewNodes
    name: str
    run: str

    def get_folder(self, member):
        return fetch(self.nodes, member, self.run)

    def predict_jointly(self):
        output = self.nodes.folder / f"{self.run}.log"
        process = self.nodes.spawn(output, "ada", "predict", self.run, "--data", "applicants")
        try:
            first_line = until(lambda: output.read_text().partition("\n")[0], "the prediction starts")
            assert first_line.startswith("run "), output.read_text()
            run = first_line.split()[1]
            self.nodes.approve(run, [GUEST, HOST])
            until(lambda: process.poll() is not None, "the prediction ends")
        finally:
            process.kill()
            process.wait()

        assert process.returncode == 0, output.read_text()
        return fetch(self.nodes, GUEST, run)


@cache
def fetch(nodes, member, run):
    folder = nodes.folder / "fetched" / f"{run}-{member}"
    nodes.hansa(member, "fetch", run, "--out", folder)
    return folder


@cache
def rehearse(nodes, name):
    model = get_choices(name).model
    if model:
        rehearse(nodes, model)

    plan = write_plan(nodes.folder, name, model)
    output = "".join(nodes.hansa("", "simulate", plan, "--out", nodes.folder / "runs" / name))
    return Rehearsal(nodes, name, tuple(list_consents(output)))


@cache
def run_on_nodes(nodes, name):
    if not nodes.machines:
        nodes.start()

    model = get_choices(name).model
    model_run = run_on_nodes(nodes, model).run if model else ""
    nodes.consent(rehearse(nodes, name).consents)

    plan = write_plan(nodes.folder, name, model_run)
    run = nodes.hansa("ada", "submit", plan)[0].strip()
    nodes.approve(run, list_sites(name))
    if name != "prediction_service":
        nodes.hansa("ada", "watch", run)
    return NodeRun(nodes, name, run)


def predict(result, site, table, *options):
    """Return what ``hansa predict`` gives a site: with its own model if it has one, and else with the common one."""
    folder = result.get_folder(site)
    party = (
        () if result.name in ("one_shot", "feddf") else ("--party", site)
    )  # there a site's own model is only a teacher
    try:
        output, _ = result.nodes.hansa("", "predict", folder, table, *party, *options)
    except CommandFailed:
        output, _ = result.nodes.hansa("", "predict", folder, table, *options)
    return pd.read_csv(io.StringIO(output))


def score_digits(result):
    """Return the mean accuracy of the sites' models on the new digits."""
    _, _, new = tasks.split_digits()
    predictions = [predict(result, site, "new.csv", "--trust-code")["prediction"] for site in SITES]
    return np.mean(np.array(predictions) == new["digit"].to_numpy())


def score_adapters_alone(nodes, name):
    """Return the mean accuracy of a LoRA model that each site trains by itself, for which scikit-learn has no equal."""
    _, _, new = tasks.split_digits()
    learner = hs.Plan.load(write_plan(nodes.folder, name)).learner

    accuracies = []
    for site in SITES:
        data = DataSpec(f"csv:sites/{site}.csv", partition=hs.data.IID(), parties=1)
        plan = hs.Plan(hs.FedAvg(), learner, data=data, target="digit")
        run = hs.simulate(plan, progress=False)
        accuracies.append(np.mean(run.predict(new) == new["digit"]))
    return np.mean(accuracies)


def score_prediction_table(folder):
    table = pd.read_csv(folder / "result-guest.csv")
    return tasks.score_applicants(table["id"], table["prediction"])


def score_service(result):
    _, _, applicants = tasks.split_customers()
    options = [word for customer in applicants["customer"] for word in ("--id", customer)]

    def ask():
        with contextlib.suppress(CommandFailed):  # the service is still starting
            return json.loads(result.nodes.hansa(GUEST, "predict", result.run, "--json", *options)[0])["predictions"]
        return None

    try:
        predictions = until(ask, "the service answers")
    finally:
        result.nodes.hansa("ada", "stop", result.run)
    return tasks.score_applicants(predictions, list(predictions.values()))


def measure(result):
    """Return the score of a run's result, and that of training alone."""
    name = result.name
    if name in SPLIT_MODELS:
        return score_prediction_table(result.predict_jointly()), tasks.score_guest_alone()
    if name in PREDICTIONS:
        return score_prediction_table(result.get_folder(GUEST)), tasks.score_guest_alone()
    if name == "prediction_service":
        return score_service(result), tasks.score_guest_alone()
    if name == "transfer_learning":  # the host has no labels, so even the guest's own model is more than it has
        _, _, applicants = tasks.split_customers()
        risks = predict(result, HOST, "subscribers.csv", "--probabilities")["probability_1"]
        return tasks.score_applicants(applicants["customer"], risks), tasks.score_guest_alone()
    if "lora" in name:
        return score_digits(result), score_adapters_alone(result.nodes, name)
    return score_digits(result), tasks.score_sites_alone()


def read_table(result):
    """Return the numbers in the result table of the server or the guest, in an order that no secret decides."""
    is_vertical = get_family(result.name) == "vertical"
    file = Path(result.get_folder(GUEST), "result-guest.csv" if is_vertical else "result-server.csv")
    numbers = pd.read_csv(file).select_dtypes("number")
    return numbers.sort_values(list(numbers.columns))


def check_cross_site(result):
    """Check that the sites' models are about as good as those that they would train with scikit-learn."""
    table = pd.read_csv(result.get_folder("ada") / "result-server.csv")
    assert table["accuracy"].mean() > tasks.score_sites_alone() - 0.1


def check_usefulness(result):
    if result.name == "cross_site":
        check_cross_site(result)
        return

    if result.name == "fedgkt":
        assert find_evidence("protocols", "fedgkt").shortfall
        with pytest.raises(CommandFailed):
            score_digits(result)
        return

    together, alone = measure(result)
    print(f"{result.name}: {together:.3f} together, {alone:.3f} alone")  # noqa: T201 - shown by pytest -s
    has_shortfall = bool(find_evidence("protocols", result.name).shortfall)
    assert (together < alone + MARGIN) == has_shortfall, f"{together:.3f} together, and {alone:.3f} alone"
