"""For each stable protocol, "What leaves this site" agrees with what the nodes then send, according to their audit logs.

A log names the class and the receiver of each message, but not what a sum carries. For that, the test notes the request
that a site was answering. A new stable protocol joins through its recipe.
"""

import contextlib
import re
import warnings
from collections import defaultdict
from copy import copy
from typing import NamedTuple
from unittest import mock

import pytest

import hansa as hs
from hansa import plan as plans
from hansa.config import registry
from hansa.core.message import CONTROL, encode
from hansa.core.protocol import OBSERVER
from hansa.deployment.audit_log.reader import records
from hansa.deployment.machine.settings import load_node
from hansa.deployment.node.review import flows
from hansa.deployment.node.review.overview import split_review
from hansa.deployment.wire import api
from hansa.deployment.worker.data.loading import load_serialized
from hansa.deployment.worker.inline import InlineWorkers
from hansa.deployment.worker.party import DeployedParty
from hansa.vertical.psi.shared_split import HELD_OUT
from tests.cli.submission import load_submission
from tests.deployment.federation import drive, federation, iris, rename_parties
from tests.generated.protocols.cluster import POLICY
from tests.generated.protocols.recipes import NODES, REQUESTS, get_bindings, get_recipe, write_plan, write_tables
from tests.generated.stable import stable_protocol

pytestmark = pytest.mark.slow

STABLE = [name for name in registry.names("protocols") if stable_protocol(name)]
SETTINGS = (
    "secure_sum", "two_server_sum", "gaussian", "server_on_node", "boosting_proposed", "boosting_evaluated_in_sum",
    "boosting_bagging", "boosting_noise", "analysis_noise", "driver_sums", "psi_ecdh", "secureboost_he", "mpc_ridge",
)  # fmt: skip
"""The recipes in which a stable protocol sends other messages than at its defaults."""
COORDINATOR = "office"
CHECKING = POLICY | {"allowed_imports": ["*"], "disclosure": POLICY["disclosure"] | {"check_training": True}}

MASKED_TAGS = ("hansa.secure-sum.masked/2", "hansa.secure-sum.remasked/1", "hansa.two-server-sum.share/1")
SUM_TAGS = (*MASKED_TAGS, "hansa.contribution/1")
ANSWERS = {
    "TrainTask": ("model update", "training (rows|metrics)"),
    "MomentsTask": ("count, sum and sum of squares",),
    "EvaluateTask": ("metrics on its test rows|scores by class",),
    "SumMetrics": ("metrics on its test rows",),
    "NoisedScoresTask": ("test scores by class.*noise",),
    "Question": ("query's counts and sums",),
    "BinTask": ("rows below thresholds",),
    "RangeTask": ("range",),
    "LeafTask": ("gradients.* for each leaf",),
    "ProposalTask": ("gradients in bands",),
}
"""For each request, the words for what a site then adds to a sum. The list must have the first, and may have the others."""
CONDITIONAL = (CONTROL, HELD_OUT)
"""What a site sends only after a failure, or if its table has dates, groups or persons. No plan can rule these out."""
NOT_CAUSED = {
    "joint_prediction": ("curves",),  # the guest's new rows have no labels
    # The guest asks for no new ID, and the hub stops the run.
    "prediction_service": ("receiver's rows", "looked-up", "counts of rows", "has ended"),
    "transfer_learning": ("features of the same name",),  # the tables share no feature
    "boosting_evaluated_in_sum": ("splits",),  # its three rounds end before a site is asked for a tree
}
"""Words of the further points that a plan allows, but that its run here does not cause."""


class Trial(NamedTuple):
    """What one node showed its owner, and then sent.

    Args:
        listed: the points of the first screen, by their label.
        declared: the messages behind these points, by their tag and their receiving role.
        sent: the tag, and the receiving role and machine, of each message in the audit log.
        summed: the request, the tag and the receiving role of each contribution to a sum.
    """

    listed: dict
    declared: dict
    sent: set
    summed: set
    facts: object

    def get_label(self, tag, role):
        return flows.label_disclosure(self.declared[tag, role], self.facts)


@contextlib.contextmanager
def record_sums(summed):
    """Add to ``summed``, by party, the request to which each of its contributions to a sum responds."""
    last_requests = {}
    recv, send = DeployedParty.recv, DeployedParty.send

    async def note_request(party, *arguments, **options):
        sender, message = await recv(party, *arguments, **options)
        if not type(message).__module__.startswith(("hansa.aggregation.secure", "hansa.core")):
            last_requests[party.name] = type(message).__name__
        return sender, message

    def note_contribution(party, to, message):
        if message.tag in SUM_TAGS:
            summed[party.name].add((last_requests[party.name], message.tag, to))
        return send(party, to, message)

    with mock.patch.multiple(DeployedParty, recv=note_request, send=note_contribution):
        yield


def make_submission(folder, name, model):
    """Return a recipe's plan and placement. Flower has no recipe, because it needs a whole app."""
    if name == "flower":
        apps = "tests.driver.flower.apps"
        plan = hs.Plan(
            hs.driver.FlowerServer(app=f"{apps}:actions", rounds=9), hs.learners.Flower(app=f"{apps}:client")
        )
        return plan.to_toml(), {"data": "files", "parties": NODES, "server": COORDINATOR}

    overrides = ["protocol.test=0.3"] if "test" in get_recipe(name).protocol else []  # so that it has metrics
    text, _, placed, _ = load_submission(write_plan(folder, name, model), overrides)
    plan = plans.parse(text, {})[0].for_parties(get_recipe(name).nodes)
    roles = {role: api.RolePlacement(tuple(each.nodes), each.data) for role, each in placed.roles.items()}
    server = COORDINATOR if plan.protocol.driver else placed.server
    return plan.to_toml(), {"data": placed.data, "parties": placed.parties, "roles": roles, "server": server}


async def run_recipe(fed, name):
    """Run a recipe, after the one that makes its input. Return the run, and the trial of each node with data."""
    earlier = "" if name == "flower" else get_recipe(name).model
    model = (await run_recipe(fed, earlier))[0] if earlier else ""
    text, placement = make_submission(fed.folder, name, model)
    run = await fed.submit(text, **placement)
    requests = {}

    def approve_until_running():
        for node in fed.nodes.values():
            for request in node.offers.pending():
                if request.facts.data is None or node.runs.review(run) is not None:
                    requests[node.name] = request
                    node.offers.approve(run)
        return fed.hub.runs.table.get(run).status in ("running", "completed", "failed")

    summed = defaultdict(set)
    with record_sums(summed):
        await fed.until(approve_until_running)
        if name == "prediction_service":
            await ask_and_stop(fed, run)
        view = await fed.end(run)
    assert view.status == "completed" or name == "prediction_service", view.cause

    with_data = {node: request for node, request in requests.items() if request.facts.data}
    return run, {node: read_trial(fed, view, request, summed[node]) for node, request in with_data.items()}


async def ask_and_stop(fed, run):
    guest = fed.nodes[NODES[0]]
    await fed.until(lambda: run in guest.active)
    for request in REQUESTS:
        await guest.owner_requests.ask(run, request.tag, encode(request))
    await fed.caller.ask(api.StopRun(run), api.Done)


def read_trial(fed, view, request, summed):
    facts = request.facts
    machines = {OBSERVER: "hub"} | {each.party: each.host for each in view.participants}
    site_role = next(role for role in ("client", "host", "peer") if role in facts.roles)

    def get_role(party):
        return party if party in (*facts.roles, OBSERVER) else site_role

    log = [each.fields for each in records(fed.folder / facts.node / "audit.log") if each.kind == "sent"]
    overview, _ = split_review(request)
    (section,) = [section for section in overview if section.key == "leaves"]

    # One sentence covers the control signals of all messages to the hub.
    assert any(item.label.startswith("To the hub") and "control signals" in item.text for item in section.items)
    return Trial(
        listed={item.label: item.points for item in section.items if item.points},
        declared={(each.tag, each.receiver): each for each in flows.list_outgoing(request.statement, facts)},
        sent={
            (each["tag"], get_role(each["receiver"]), machines[each["receiver"]])
            for each in log
            if each["run"] == view.run
        },
        summed={
            (asked, tag, get_role(receiver)) for asked, tag, receiver in summed if machines[receiver] != facts.node
        },
        facts=facts,
    )


async def run_on_new_nodes(folder, name):
    write_tables(folder)
    async with federation(folder, rename_parties(copy(iris(4)), (*NODES, COORDINATOR)), start=()) as fed:
        for node in fed.names:
            data = get_bindings(folder, node) | {"files": {"source": f"site:{folder}"}}
            file = folder / node / "node.toml"
            file.write_text(plans.to_toml({"data": data, "policy": CHECKING}))
            fed.workers[node] = InlineWorkers(load_serialized)
            await fed.start_node(node, load_node(file))

        _, trials = await run_recipe(fed, name)
    return trials


def find_unlisted(trial):
    """Return what a node sent, although its list lacks it, or has it under another receiver or protection."""
    unlisted = set()
    for tag, role, machine in trial.sent:
        label = trial.get_label(tag, role) if (tag, role) in trial.declared else ""
        is_true = machine in label and label.endswith(", in a secure sum") == (tag in MASKED_TAGS)
        listed = {*trial.listed.get(label, ()), *([CONTROL] if machine == "hub" else [])}
        if not (is_true and list_points(trial.declared[tag, role]) <= listed):
            unlisted.add(f"{tag} to {machine}")

    for asked, tag, role in trial.summed:
        points = trial.listed.get(trial.get_label(tag, role), ())
        if not any(re.search(ANSWERS[asked][0], point) for point in points):
            unlisted.add(f"the answer to {asked}")
    return unlisted


def find_unsent(trial):
    """Return the points of a node's list for which it sent no message."""
    unsent = {(label, point) for label, points in trial.listed.items() for point in points if point not in CONDITIONAL}
    for tag, role, _ in trial.sent:
        if tag not in SUM_TAGS:
            unsent -= {(trial.get_label(tag, role), point) for point in list_points(trial.declared[tag, role])}

    for asked, tag, role in trial.summed:
        label = trial.get_label(tag, role)
        unsent -= {(label, point) for point in trial.listed[label] if re.search("|".join(ANSWERS[asked]), point)}
    return unsent


def list_points(disclosure):
    return set(disclosure.contents or (disclosure.discloses,))


def run_trials(folder, name):
    with contextlib.chdir(folder), warnings.catch_warnings(action="ignore"):  # they are for the owners
        return drive(run_on_new_nodes(folder, name))


@pytest.mark.essential(keep=["fedbuff", "secure_sum", "boosting_proposed", "secureboost"])
@pytest.mark.parametrize("name", [*STABLE, *SETTINGS])
def test_list_has_all_that_a_node_sends_and_nothing_else(name, tmp_path):
    trials = run_trials(tmp_path, name)

    assert len(trials) >= 2
    for node, trial in trials.items():
        assert trial.sent, node
        assert not find_unlisted(trial), node

    # The roster decides which of a role's sites does what, such as the peer that collects the others' metrics.
    unsent_by_role = defaultdict(list)
    for trial in trials.values():
        roles = tuple(role for role, placed in trial.facts.roles.items() if placed.here)
        unsent_by_role[roles].append({point for _, point in find_unsent(trial)})

    unsent = {point for at_sites in unsent_by_role.values() for point in set.intersection(*at_sites)}
    assert not [point for point in unsent if not any(words in point for words in NOT_CAUSED.get(name, ()))]


def test_a_false_list_is_noticed(tmp_path):
    trial = run_trials(tmp_path, "secure_sum")[NODES[0]]
    masked, readable = "To the hub, in a secure sum", "To the hub, not in a secure sum"

    def with_points(label, points):
        return trial._replace(listed=trial.listed | {label: tuple(points)})

    without_moments = [point for point in trial.listed[masked] if "squares" not in point]
    assert "the answer to MomentsTask" in find_unlisted(with_points(masked, without_moments))
    assert find_unlisted(with_points(readable, [])) == {"hansa.site-evaluation/1 to hub"}
    assert find_unsent(with_points(masked, [*trial.listed[masked], "its rows"])) == {(masked, "its rows")}
