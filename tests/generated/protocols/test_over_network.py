"""Every protocol, from ``hansa submit`` to the use of its result, with real processes and a SIGKILL for each role.

The result must equal the simulation's, reach only the members who are entitled to it, and be where ``hansa watch`` and
``hansa fetch`` say.
"""

import contextlib
import csv
import json
import re
from collections import Counter
from importlib import import_module
from unittest import mock

import numpy as np
import pytest
from safetensors.numpy import load_file

import hansa as hs
from hansa.artifacts.saved_run import read_run
from hansa.config import registry, schema
from hansa.core.params import Params
from hansa.deployment.guard.policy import Policy
from hansa.errors import RunError
from hansa.reporting.quality import read_classes
from tests.generated.protocols.cluster import POLICY, Cluster, CommandFailed, until
from tests.generated.protocols.recipes import (
    DEPLOYED_ELSEWHERE,
    NAMES,
    NODES,
    REQUESTS,
    VARIANTS,
    get_recipe,
    load_plan,
    write_plan,
    write_tables,
)
from tests.generated.stable import stable_protocol

pytestmark = pytest.mark.slow

PART_PREDICTS = {"secureboost", "split_learning", "vertical_regression", "mpc_regression"}


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    cluster = Cluster(tmp_path_factory.mktemp("federation"))
    write_tables(cluster.folder)
    try:
        cluster.start()
        yield cluster, {}
    finally:
        cluster.stop()


class Trial:
    """A recipe's simulation, and its run in the federation."""

    def __init__(self, cluster, name, training=None):
        self.cluster, self.name, self.recipe, self.training = cluster, name, get_recipe(name), training
        self.nodes, self.run = NODES[: self.recipe.nodes], ""
        self.plan, self.data = load_plan(cluster.folder, name, training and training.run)
        self.roles = self.plan.protocol.roles(self.plan.learner, self.plan.aggregation)
        with self.check_like_the_nodes():
            self.simulation = hs.simulate(
                self.plan, self.data, folder=cluster.folder / "simulated" / name, replace=True, progress=False,
                record=tuple(self.list_victims()), inputs=training and {self.recipe.input: training.simulation},
                asked={"guest": REQUESTS} if name == "prediction_service" else None,
            )  # fmt: skip

    def check_like_the_nodes(self):
        """Give simulated sites the cluster's output checker, where the result depends on it."""
        if self.recipe.protocol["name"] not in ("boosting", "analysis"):
            return contextlib.nullcontext()

        checker = schema.build(Policy, POLICY, "policy", lambda *error: pytest.fail(str(error))).output_checker
        return mock.patch.object(import_module("hansa.simulation.simulate"), "choose_checker", return_value=checker)

    def list_victims(self):
        """Return one party of each role."""
        return [self.nodes[-1] if role.multi_party else name for name, role in self.roles.items()]

    def get_machine(self, party):
        placed = self.recipe.deployment.get("roles", {}).get(party, {}).get("nodes", [None])[0]
        default = self.nodes[0] if party == "guest" else self.recipe.deployment.get("server", "hub")
        return party if party in NODES else placed or default

    def submit(self):
        """Submit and approve the plan. Each role's machine will be killed after half of that role's messages."""
        self.cluster.wait_until_ready()
        sent = Counter(entry.sender for entry in self.simulation.log.entries)
        for party in self.list_victims():
            (self.cluster.folder / "kills" / party).write_text(str(max(1, sent[party] // 2)))
        self.kills_before = sum(machine.kills for machine in self.cluster.machines.values())
        plan = write_plan(self.cluster.folder, self.name, self.training and self.training.run)
        self.run = self.cluster.hansa("ada", "submit", plan)[0].strip()
        approve(self.cluster, self.run, self.nodes)

    def watch(self):
        self.advice = self.cluster.hansa("ada", "watch", self.run, "-v")[1]
        self.check_kills()

    def check_kills(self):
        assert not [*(self.cluster.folder / "kills").iterdir()], "a role was not killed"
        self.cluster.wait_until_ready()
        kills = sum(machine.kills for machine in self.cluster.machines.values()) - self.kills_before
        assert kills >= len({self.get_machine(party) for party in self.list_victims()})

    def abandon(self):
        """Leave the federation idle after a failure."""
        for countdown in (self.cluster.folder / "kills").iterdir():
            countdown.unlink()
        self.cluster.wait_until_ready()
        for view in json.loads(self.cluster.hansa("ada", "runs", "--json")[0]):
            if view["ended"] is None:
                self.cluster.hansa("ada", "stop", view["run"])

    def list_entitlements(self):
        """Return the result files that each member must get, and the nodes that keep something that the hub lacks."""
        files, keepers = {member: set() for member in ("ada", "olga", *self.nodes)}, set()
        for party, result in self.simulation.results.items():
            names = {name for name in (f"result-{party}.csv", f"part-{party}.safetensors") if self.has_simulated(name)}
            names |= {path.name for path in self.simulation.folder.glob(f"result-{party}.*.csv")}
            names |= {"model.safetensors"} if isinstance(result, Params) else set()
            if not isinstance(result, Params) and self.has_simulated(f"personal-{party}.safetensors"):
                names.add(f"personal-{party}.safetensors")
            if (machine := self.get_machine(party)) != "hub":
                members = [machine]
                keepers |= {machine} if names else set()
            else:
                members = ["ada"] if self.name == "cross_site" else ["ada", *self.nodes]
            for member in members:
                files[member] |= names
        for node in self.nodes:
            if self.get_personal_model(node) is not None:
                files[node].add("personal.safetensors")
                keepers.add(node)
        return files, keepers

    def has_simulated(self, name):
        return (self.simulation.folder / name).exists()

    def get_personal_model(self, node):
        if node in self.simulation.results:
            return None
        try:
            return self.simulation.personal(node)
        except RunError:
            return None

    def compare(self, actual, expected, what):
        assert np.shape(actual) == np.shape(expected), what
        if self.recipe.tolerance is None:
            assert np.isfinite(actual).all(), what
        else:
            np.testing.assert_allclose(actual, expected, rtol=1e-5, atol=self.recipe.tolerance, err_msg=what)


def approve(cluster, run, nodes):
    wait_until_pending(cluster, run, nodes)
    for node in nodes:
        cluster.hansa(node, "approve", run)


def wait_until_pending(cluster, run, nodes):
    def is_pending(node):
        return any(request["run"] == run for request in json.loads(cluster.hansa(node, "pending", "--json")[0]))

    def is_decidable(node):
        view = next(view for view in json.loads(cluster.hansa("ada", "runs", "--json")[0]) if view["run"] == run)
        assert view["ended"] is None, view["cause"]
        return is_pending(node)

    for node in nodes:
        until(lambda node=node: is_pending(node) or is_decidable(node), f"{node} asks for approval")


def fetch(cluster, member, run):
    """Return the fetched folder and the command's output."""
    folder = cluster.folder / "fetched" / f"{run}-{member}"
    return folder, cluster.hansa(member, "fetch", run, "--out", folder)[0]


def list_named_nodes(text):
    return {node for places in re.findall(r" stays? on ([^:\n]*)", text) for node in NODES if node in places}


def read_table(path):
    with path.open(newline="") as file:
        rows = [*csv.DictReader(file)]
    assert rows, path
    return sorted(rows, key=lambda row: int(row["row"])) if [*rows[0]] == ["row"] else rows  # PSI's order is secret


def compare_tables(trial, actual, expected):
    rows, expected_rows = read_table(actual), read_table(expected)
    assert rows[0].keys() == expected_rows[0].keys(), actual
    if trial.recipe.tolerance is None and rows[0].keys() & {"importance", "splits"}:
        return  # the noise decides which features have splits
    for row, expected_row in zip(rows, expected_rows, strict=True):
        for column, cell in row.items():
            if cell != expected_row[column]:
                trial.compare(float(cell), float(expected_row[column]), f"{actual.name}: {column}")


def predict(trial, folder, *options):
    """Return the class probabilities of ``new.csv``, or None if the model does not predict by itself."""
    table = trial.cluster.folder / "new.csv"
    try:
        columns = json.loads(
            trial.cluster.hansa("", "predict", folder, table, "--probabilities", "--json", *options)[0]
        )
    except CommandFailed as error:
        return str(error)
    return [columns[f"probability_{name}"] for name in ("high", "low", "mid")]


def compare_models(trial, member, folder, name):
    """Compare a fetched model's tensors with the simulation's and, on a node, its predictions."""
    is_own = name == "personal.safetensors" or member in trial.simulation.results
    expected = trial.simulation.personal(member) if is_own else trial.simulation.params
    tensors = load_file(folder / name)
    for key, tensor in expected.tensors().items():
        trial.compare(tensors[key], tensor, f"{name} of {member}: {key}")
    if member not in NODES:  # the hub does not know the names of the columns
        return
    options = ("--party", member) if is_own else ()
    has_choice = (folder / "model.safetensors").is_file()
    actual = predict(trial, folder, *(options if has_choice else ()))
    simulated = predict(trial, trial.simulation.folder, *options)
    if isinstance(simulated, str):
        assert not is_own or trial.name == "fedgkt", simulated  # FedGKT's client models use their own learners
    else:
        assert not isinstance(actual, str), actual
        trial.compare(actual, simulated, f"the predictions of {member}")


def compare_metrics(trial, folder):
    actual, expected = read_run(folder), read_run(trial.simulation.folder)
    assert [record.round for record in actual.records] == [record.round for record in expected.records]
    for name, value in expected.metrics.items():
        if name.startswith(("epsilon", "contributors")) or (trial.name == "evaluate" and name == "party_accuracy"):
            assert actual.metrics[name] == pytest.approx(value), name
    if any(record.credits for record in expected.records):
        credits = [
            [entry["credit"] for _, entry in sorted(json.loads(output).items())]
            for path in (folder, trial.simulation.folder)
            for output in trial.cluster.hansa("", "payouts", path, "--budget", "100", "--json")[:1]
        ]
        trial.compare(*credits, "the contribution values")


def check_results(trial):
    entitlements, keepers = trial.list_entitlements()
    # ID sets are only inputs of later runs, and an evaluation has only its figures.
    assert any(entitlements.values()) or trial.name in ("unbalanced_psi", "evaluate")
    assert list_named_nodes(trial.advice) == keepers, trial.advice
    assert ("get the metrics and the report" in trial.advice) == (not entitlements["ada"]), trial.advice
    for member, names in entitlements.items():
        folder, output = fetch(trial.cluster, member, trial.run)
        written = {path.name for path in folder.iterdir() if path.suffix == ".safetensors" or path.match("result-*")}
        assert written - {"best.safetensors"} == names, (member, output)
        assert all(str(folder / name) in output for name in names), output
        assert list_named_nodes(output) == keepers - {member}, output
        assert ("not authorized" in output) == bool(entitlements["ada"] - names), output
        for name in names:
            if name.startswith("result-"):
                compare_tables(trial, folder / name, trial.simulation.folder / name)
            elif name.startswith("personal-"):
                simulated = load_file(trial.simulation.folder / name)
                for key, tensor in load_file(folder / name).items():
                    trial.compare(tensor, simulated[key], f"{name}: {key}")
            elif not name.startswith("part-"):
                compare_models(trial, member, folder, name)
        if answer := read_run(trial.simulation.folder).status.get("answer"):
            assert (answer["text"] in output) == bool(names), output
            mean = answer["text"].splitlines()[1].split()[2]
            assert names or not any(mean in path.read_text() for path in folder.iterdir())
        if member == "ada":
            compare_metrics(trial, folder)


def check_joint_prediction(trial):
    """Predict with the parts that stayed on the nodes, without writing a plan."""
    cluster, expected = trial.cluster, Trial(trial.cluster, "joint_prediction", trial)
    assert f"hansa predict {trial.run[:6]} --data NAME" in trial.advice
    output = cluster.folder / "predict.log"
    process = cluster.spawn(output, "ada", "predict", trial.run, "--data", "applicants")
    try:
        run = until(
            lambda: re.search(r"^run (\w+)\n|^hansa: ", output.read_text(), re.MULTILINE), "the prediction starts"
        )[1]
        assert run, output.read_text()
        approve(cluster, run, trial.nodes)
        until(lambda: process.poll() is not None, "the prediction ends")
    finally:
        process.kill()
        process.wait()
    assert process.returncode == 0, output.read_text()
    assert f"the prediction table stays on north: run hansa fetch {run[:6]} there" in output.read_text()
    folder, _ = fetch(cluster, "north", run)
    compare_tables(trial, folder / "result-guest.csv", expected.simulation.folder / "result-guest.csv")


def check_service(trial):
    def ask(ids):
        options = [word for (key,) in ids for word in ("--id", key)]
        try:
            return json.loads(trial.cluster.hansa("north", "predict", trial.run, "--json", *options)[0])["predictions"]
        except CommandFailed:  # the service is starting, or a machine is down
            return None

    for request, answer in zip(REQUESTS, trial.simulation.answers["guest"], strict=True):
        predictions = until(lambda request=request: ask(request.ids), "the service answers")
        trial.compare([*predictions.values()], answer.values.array, "the service's predictions")
    trial.check_kills()
    trial.cluster.hansa("ada", "stop", trial.run)


def run_trial(shared, name):
    """Run and check a recipe, once: its run may be the input of others."""
    cluster, trials = shared
    if name not in trials:
        model = get_recipe(name).model
        trial = Trial(cluster, name, run_trial(shared, model) if model else None)
        try:
            trial.submit()
            if name == "prediction_service":
                check_service(trial)
            else:
                trial.watch()
                check_results(trial)
            if trial.recipe.protocol["name"] in PART_PREDICTS:
                check_joint_prediction(trial)
        finally:
            trial.abandon()
        trials[name] = trial
    return trials[name]


def test_joint_prediction_needs_a_vertical_model_of_ones_own(shared):
    cluster, horizontal, vertical = shared[0], run_trial(shared, "ditto"), run_trial(shared, "secureboost")
    with pytest.raises(CommandFailed, match="did not train a model that is split across parties"):
        cluster.hansa("ada", "predict", horizontal.run, "--data", "applicants")
    with pytest.raises(CommandFailed, match="only the submitter of run"):
        cluster.hansa("north", "predict", vertical.run, "--data", "applicants")
    part = cluster.folder / "fetched" / f"{vertical.run}-north"
    with pytest.raises(CommandFailed, match=f"cannot predict alone.* hansa predict {vertical.run} --data NAME"):
        cluster.hansa("", "predict", part, cluster.folder / "applicants.csv")


def test_evaluate_finds_the_held_out_rows_and_a_new_site(shared, monkeypatch):
    cluster = shared[0]
    monkeypatch.chdir(cluster.folder)
    plan = cluster.folder / "starter.toml"
    plan.write_text('learner = "softmax"\nprotocol = { name = "fedavg", rounds = 2 }')
    training = cluster.hansa("ada", "submit", plan, "--data", "rows3", "--parties", "north,south")[0].strip()
    approve(cluster, training, ["north", "south"])
    cluster.hansa("ada", "watch", training)

    def evaluate(*sites):
        log = cluster.folder / "evaluate.log"
        process = cluster.spawn(log, "ada", "evaluate", training, "--data", "rows3", "--parties", ",".join(sites))
        try:
            run = until(lambda: re.search(r"^run (\w+)\n|^hansa: ", log.read_text(), re.MULTILINE), "it starts")[1]
            assert run, log.read_text()
            wait_until_pending(cluster, run, sites)
            for site in sites:
                review = " ".join(cluster.hansa(site, "pending", run)[1].split())
                assert (f"model of run {training[:6]}" in review) == (site != "west"), review
            approve(cluster, run, sites)
            until(lambda: process.poll() is not None, "it ends")
        finally:
            process.kill()
            process.wait()

        assert process.returncode == 0, log.read_text()
        assert "optimistic" not in log.read_text()
        assert "mean over sites" not in log.read_text()
        assert read_classes(read_run(fetch(cluster, "ada", run)[0])) == ["high", "low", "mid"]
        return log.read_text()

    assert "on 32 rows of 1 site that did not train" in evaluate("west")
    assert "on 43 rows of 3 sites" in evaluate("north", "south", "west")


def find_message_flow(name):
    """Return what decides the messages of a recipe. Many algorithms only add their rules to the same roles."""
    if name in VARIANTS:
        return name
    return registry.find("protocols", name).roles


@pytest.mark.essential(cover=[stable_protocol])
# The kept algorithms store a state, a part of the model or a history on the machines.
@pytest.mark.grid(cover=[find_message_flow], keep=["scaffold", "fedper", "fedbn", "ifca", "federaser", "one_shot"])
@pytest.mark.parametrize("name", [name for name in NAMES if name not in DEPLOYED_ELSEWHERE])
def test_protocol_delivers_its_result_despite_kills(name, shared):
    run_trial(shared, name)
