"""The hub selects published constructions for a plan that a node would otherwise refuse."""

from dataclasses import replace

import pytest

import hansa as hs
from hansa.deployment.guard.policy import PolicyRule
from hansa.deployment.machine.reloading import Reload
from hansa.deployment.wire.api import RolePlacement
from hansa.deployment.wire.events import PublishedSelected
from hansa.privacy import PrivacyBudget
from tests.deployment.federation import ANYTHING, DATA, drive, federation, iris

pytestmark = pytest.mark.slow

STRICT = replace(ANYTHING, published_constructions_only=True)


def make_plan(aggregation, **settings):
    return hs.Plan(hs.FedAvg(rounds=2, cohort=3, quorum=1.0), hs.learners.Softmax(), aggregation, **settings)


async def submit(fed, text):
    """Return the ended run's view, and the nodes for which the hub changed its plan."""
    run = await fed.submit(text)
    view = await fed.end(run)
    codes = [event.code for event in await fed.events(run)]
    return view, [code.nodes for code in codes if isinstance(code, PublishedSelected)]


async def set_policy(fed, policy):
    node = fed.nodes["node-0"]
    node.reload(Reload(replace(node.settings, policy=policy), ("policy",), ""))
    requirements = fed.hub.runs.requirements
    await fed.until(lambda: requirements["node-0"].published_only == policy.requires_published)


def test_default_dp_plan_runs_in_its_published_variant(tmp_path):
    budget = PrivacyBudget(3.0, population=3)
    default = make_plan(hs.clip(1.0) | hs.secure_sum(), privacy=budget)
    published = make_plan(hs.clip(1.0) | hs.secure_sum(), privacy=budget, published_constructions_only=True)

    async def scenario():
        async with federation(tmp_path, iris(3), start=("node-1", "node-2")) as fed:
            await fed.start_node("node-0", fed.settings("node-0", STRICT))
            await fed.until(lambda: "node-0" in fed.hub.runs.requirements)

            # The noise is calibrated again, so the run has all its rounds.
            view, selected = await submit(fed, default.to_toml())
            assert (view.status, view.digest, selected) == ("completed", published.digest, [("node-0",)])

            # A plan that needs no variant, that has none, or whose submitter has chosen, stays as it is.
            plain = make_plan(hs.mean())
            view, selected = await submit(fed, plain.to_toml())
            assert (view.status, view.digest, selected) == ("completed", plain.digest, [])

            unpublished = make_plan(hs.clip(1.0) | hs.discrete_gaussian(1.0) | hs.secure_sum()).to_toml()
            for text in (unpublished, "published_constructions_only = false\n" + default.to_toml()):
                view, selected = await submit(fed, text)
                assert (view.status, selected) == ("failed", [])
                assert "published_constructions_only does not allow" in view.cause

            # With a rule that makes an exception, the hub cannot know that the node would refuse.
            exception = PolicyRule(submitters=("*",), data=(DATA,), published_constructions_only=False)
            await set_policy(fed, replace(STRICT, rules=(exception,)))
            view, selected = await submit(fed, default.to_toml())
            assert (view.status, view.digest, selected) == ("completed", default.digest, [])

    drive(scenario(), 600.0)


def test_default_quorum_rises_only_if_the_run_could_not_start_with_it(tmp_path):
    # The default quorum of most protocols already needs both parties of two, but Ditto's is a half.
    default = hs.Plan(hs.Ditto(rounds=1, cohort=2), hs.learners.Softmax(), hs.mean())
    both = hs.Plan(hs.Ditto(rounds=1, cohort=2, quorum=1.0), hs.learners.Softmax(), hs.mean())

    async def scenario():
        async with federation(tmp_path, iris(3), start=("node-1", "node-2")) as fed:
            await fed.start_node(
                "node-0", fed.settings("node-0", replace(ANYTHING, min_parties=2, allow_open_sums=True))
            )
            await fed.until(lambda: "node-0" in fed.hub.runs.requirements)

            for options, expected in (
                ({}, both),
                ({"least": 2}, default),
                ({"parties": ("node-1", "node-2")}, default),
            ):
                view = await fed.end(await fed.submit(default.to_toml(), **options))
                assert (view.status, view.digest) == ("completed", expected.digest)

    drive(scenario(), 600.0)


def test_secureboost_gets_okamoto_uchiyama_only_if_every_node_admits_it(tmp_path):
    def make_trees(**settings):
        return hs.Plan(hs.vertical.SecureBoost(**settings))

    default = make_trees()
    fast = make_trees(scheme="okamoto-uchiyama", align=hs.vertical.PSI(method="ecdh"))
    published = replace(default, published_constructions_only=True)
    kkrt = make_trees(align=hs.vertical.PSI(method="kkrt"))

    admitting = replace(STRICT, allow_okamoto_uchiyama=True)
    strict_rule = PolicyRule(submitters=("*",), data=(DATA,), published_constructions_only=True)

    async def scenario():
        async with federation(tmp_path, iris(6), start=()) as fed:
            for index, policy in enumerate(
                [admitting, admitting, ANYTHING, STRICT, replace(ANYTHING, rules=(strict_rule,))]
            ):
                await fed.start_node(f"node-{index}", fed.settings(f"node-{index}", policy))
            await fed.until(lambda: {"node-0", "node-1", "node-3", "node-4"} <= set(fed.hub.runs.requirements))

            async def find_digest(text, host="node-1"):
                run = await fed.submit(
                    text, roles={"guest": RolePlacement(("node-0",)), "host": RolePlacement((host,))}
                )
                return (await fed.view(run)).digest

            for text, expected in (
                (default.to_toml(), fast),
                (make_trees(scheme="okamoto-uchiyama").to_toml(), fast),
                (fast.to_toml(), fast),
                (make_trees(scheme="textbook-paillier").to_toml(), published),
                (published.to_toml(), published),
                (kkrt.to_toml(), kkrt),
                ("published_constructions_only = false\n" + default.to_toml(), default),
            ):
                assert await find_digest(text) == expected.digest, text

            assert await find_digest(default.to_toml(), "node-2") == fast.digest

            for host in ("node-3", "node-4", "node-5"):  # the last has never connected
                assert await find_digest(default.to_toml(), host) == published.digest, host

    drive(scenario(), 600.0)
