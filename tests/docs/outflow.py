"""Records what the sites send, in the simulator and on nodes, with the functions that were running at that moment."""

import contextlib
import inspect
import traceback
from typing import NamedTuple
from unittest import mock

import numpy as np

import hansa as hs
from hansa.core.message import Message, decode
from hansa.core.table.run_schema import SHAREABLE
from hansa.deployment.guard.offers import Offers
from hansa.deployment.guard.policy import Policy
from hansa.deployment.identity.names import HUB
from hansa.deployment.machine.settings import NodeSettings
from hansa.deployment.store import Mailbox
from hansa.deployment.transport.hub_client import Caller
from hansa.deployment.wire import packets
from hansa.deployment.wire.api import RolePlacement
from hansa.deployment.wire.catalogue import Catalogue
from hansa.deployment.worker.data.binding import Binding
from hansa.deployment.worker.data.loading import load_serialized
from hansa.deployment.worker.inline import InlineWorkers
from hansa.deployment.worker.party import DeployedParty
from hansa.simulation.engine.message_log import MessageLog
from hansa.simulation.engine.scheduler import Scheduler
from tests.deployment.federation import federation, rename_parties
from tests.docs.planted_sites import SITES
from tests.docs.stable_jobs import VERTICAL, locate_columns

POLICY = Policy(submitters=("*",), data=("*",), protocols=("*",), learners=("*",), min_key_level="toy")
PUBLISHED = ("name", "age", "diagnosis", "ferritin", "died")
CARRIERS = (
    "core.",
    "simulation.",
    "aggregation.secure.",
    "aggregation.contributions:",
    "aggregation.weighted_mean:",
    "aggregation.statistics.exact_sum:",
    "aggregation.statistics.word_sum:",
    "aggregation.dp.further_sum:",
    "deployment.store.",
    "deployment.guard.egress:NodeEgress.send_to_hub",
)
"""The code that masks or delivers whatever its caller gives it."""


class Sent(NamedTuple):
    """A message, the role of its receiver, and the call stack from the innermost function outwards."""

    message: Message
    receiver: str
    functions: tuple


def list_callers():
    """Return the running functions of Hansa, up to the first that decides what is sent, as the manual names them."""
    frames = [frame for frame, _ in traceback.walk_stack(inspect.currentframe())]
    names = [f"{frame.f_globals.get('__name__')}:{frame.f_code.co_qualname}" for frame in frames]

    callers = []
    for name in names:
        if name.startswith("hansa."):
            callers.append(name.removeprefix("hansa.").partition(".<locals>")[0])
            if not callers[-1].startswith(CARRIERS):
                break
    return tuple(callers)


def spy_on(owner, method, observe):
    """Return a patch under which ``observe`` gets the arguments of each call of a method."""
    original = getattr(owner, method)

    def observed(*arguments, **keywords):
        observe(*arguments, **keywords)
        return original(*arguments, **keywords)

    return mock.patch.object(owner, method, observed)


def simulate(plan, **options):
    """Return a simulated run of a plan from ``make_plan``, what its parties with data sent, and all other messages."""
    roles = plan.protocol.roles(plan.learner, plan.aggregation)
    site_role = next(name for name, role in roles.items() if role.owns_data and role.multi_party)
    logged = []

    def get_role(party):
        return party if party in (*roles, "observer", "owner") else site_role

    def note(log, entry, message):
        logged.append((get_role(entry.sender), Sent(message, get_role(entry.to), list_callers())))

    # The simulator may answer for a whole cohort at once, without the programs that a node runs.
    with spy_on(MessageLog, "_write", note), mock.patch.object(Scheduler, "_run_cohort", return_value=False):
        run = hs.simulate(f"{plan.name}.toml", emulate_secure_sums=False, progress=False, **options)

    assert len(logged) == sum(count for count, _ in run.log.counts.values())
    leaving = [(sender, sent) for sender, sent in logged if sent.receiver != "owner"]
    by_sites = [sent for sender, sent in leaving if roles[sender].owns_data]
    return run, by_sites, [sent.message for sender, sent in leaving if not roles[sender].owns_data]


@contextlib.contextmanager
def record_nodes():
    """Yield a list that gets all that nodes send, and the hub's control messages, whose receiver is ``"node"``."""
    recorded = []
    program_tags = set()
    control = {kind.tag: kind for kind in (*packets.TO_HUB, *packets.IN_RUN, *packets.TO_NODE)}
    queued_tags = set()

    def note_program(party, to, message):
        if party.name not in ("server", "dealer"):
            program_tags.add(message.tag)
            recorded.append(Sent(message, "host" if to in SITES else to, list_callers()))

    def note_queued(mailbox, peer, run, sender, receiver, body, sealed=False):
        if body.tag in control:
            message = decode(mailbox.frame(body), control[body.tag])
            recorded.append(Sent(message, "hub" if peer == HUB else "node", list_callers()))
        elif peer == HUB:
            queued_tags.add(body.tag)

    def note_request(caller, request, *_):
        if functions := list_callers():  # the submitter's requests come straight from the test
            recorded.append(Sent(request, "hub", functions))

    with (
        spy_on(DeployedParty, "send", note_program),
        spy_on(Mailbox, "put", note_queued),
        spy_on(Caller, "ask", note_request),
    ):
        yield recorded

    assert queued_tags <= program_tags, "a node sent a message that was not recorded"


async def run_on_nodes(homes, folders, plans):
    """Run plans on one federation of new nodes whose owners approve everything.

    Args:
        homes: a folder for the machines.
        folders: the folders of the tables, by the name of their data.
        plans: each plan, by its job and the name of its data.

    Returns:
        The end of each run and what was sent during it, by the same keys. The first run also has what was sent before.
    """
    # These rows only name the parties, since each node reads its own files.
    placeholder = hs.data.arrays(np.zeros((30, 1)), np.arange(30) % 2).partition(hs.data.IID(), parties=len(SITES))
    outcomes = {}

    with record_nodes() as recorded:
        async with federation(homes, rename_parties(placeholder, SITES), start=[]) as fed:
            for site in SITES:
                bindings = {}
                for name, folder in folders.items():
                    bindings |= _bind_tables(site, name, folder)
                fed.workers[site] = InlineWorkers(load_serialized)
                await fed.start_node(site, NodeSettings(data=bindings, policy=POLICY))

            await fed.until(lambda: sum(isinstance(sent.message, Catalogue) for sent in recorded) >= len(SITES))
            for (job, data), plan in plans.items():
                is_first = not outcomes
                with _load_data_slowly(fed) if is_first else contextlib.nullcontext():
                    view = await _approve_and_wait(fed, await fed.submit(plan.to_toml(), **_place(job, data)))
                outcomes[job, data] = (view, recorded.copy())
                recorded.clear()
    return outcomes


def _load_data_slowly(fed):
    """Return a patch under which the data is still loading when an owner approves, so that the node tells the hub."""
    review = Offers._review

    async def review_after_approval(offers, offer, is_approved):
        await fed.until(lambda: offers._runs.state(offer.run) != "pending")
        await review(offers, offer, is_approved)

    return mock.patch.object(Offers, "_review", review_after_approval)


def _bind_tables(site, name, folder):
    """Return a site's bindings of the tables in a folder. That for training names no person, as ``hansa node --data``."""
    source = f"csv:{folder}/sites/{site}.csv"
    return {
        name: Binding(source),
        f"{name}-people": Binding(source, person="patient_id", publish=PUBLISHED, share=SHAREABLE),
        f"{name}-columns": Binding(locate_columns("guest" if site == "north" else "host", folder)),
    }


def _place(job, data):
    """Return the fields of a submission that say where a job runs."""
    if job in VERTICAL:
        roles = {"guest": RolePlacement(("north",)), "host": RolePlacement(("south",))}
        return {"data": f"{data}-columns", "roles": roles}
    return {"data": f"{data}-people" if job == "study" else data}


async def _approve_and_wait(fed, run):
    def approve_until_ended():
        for node in fed.nodes.values():
            if node.runs.state(run) == "pending":
                node.offers.approve(run)
        return fed.hub.runs.table.get(run).status in ("completed", "failed", "stopped")

    await fed.until(approve_until_ended)
    return await fed.view(run)
